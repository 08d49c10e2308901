"""Probes against a real NBD listener, through a path that misbehaves."""

import asyncio
import contextlib

import pytest

from plasmacloud.base.address import Address
from plasmacloud.base.process import free_ports
from plasmacloud.base.tasks import cancel_all, run_until_first_ends
from plasmacloud.vmc.storage.builtin.engine.listener import NbdListener
from plasmacloud.vmc.storage.shared.nbd import peer_probe
from plasmacloud.vmc.storage.shared.nbd.peer_probe import PeerProbes, Response
from plasmacloud.vmc.storage.shared.tls import PoolTls
from support.wait import wait_until_async


class AnsweringStore:
    async def get(self, *_, **__):
        pass


@pytest.mark.parametrize("direction", ["out", "in"])
def test_a_path_that_drops_large_packets_in_one_direction_is_down_until_it_is_repaired(direction, monkeypatch):
    monkeypatch.setattr(peer_probe, "CONFIRM_S", 0.25)
    address, black_holes, relays = Address("127.0.0.1", free_ports(1)[0]), set(), []

    async def forward(reader, writer, towards):
        with contextlib.closing(writer), contextlib.suppress(ConnectionError):
            while data := await reader.read(1 << 16):
                if towards not in black_holes or len(data) <= 1500:
                    writer.write(data)

    async def relay(reader, writer):
        with contextlib.closing(writer):
            far_reader, far_writer = await asyncio.open_connection(address.host, address.port)
            with contextlib.closing(far_writer):
                await run_until_first_ends(forward(reader, far_writer, "out"), forward(far_reader, writer, "in"))

    async def observe(probes, port):
        probes.follow({"peer": f"127.0.0.1:{port}"})
        seen = probes.observations["peer"]

        async def answers():
            return seen.response is Response.ANSWERS

        async def is_down():
            return seen.response is Response.SILENT and seen.is_confirmed_down

        await wait_until_async(answers)
        black_holes.add(direction)
        await wait_until_async(is_down)
        black_holes.clear()
        await wait_until_async(answers)
        assert seen.interrupted_at

    async def main():
        probes = PeerProbes(AnsweringStore(), lambda: None, PoolTls())
        proxy = await asyncio.start_server(
            lambda *ends: relays.append(asyncio.create_task(relay(*ends))), "127.0.0.1", 0
        )
        with contextlib.closing(proxy):
            await run_until_first_ends(probes.run(), observe(probes, proxy.sockets[0].getsockname()[1]))
        await cancel_all(*relays)

    with contextlib.closing(NbdListener(address)):
        asyncio.run(main())
