"""Switches with real sockets: guests are sockets as QEMU has them, hosts are ports of loopback."""

import asyncio
import socket
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import ExitStack, asynccontextmanager
from pathlib import Path

import pytest

from plasmacloud.base.pki import init_authority, issue
from plasmacloud.base.tls import TlsFiles
from plasmacloud.vmc.network import guest_port
from plasmacloud.vmc.network.control_protocol import NicLink, PeerSwitch, SwitchSpec
from plasmacloud.vmc.network.switch import Switch
from plasmacloud.vmc.network.tunnel import WAITING_BYTES as TUNNEL_BYTES
from support.wait import DEADLINE_S, wait_until_async

EVERYBODY = b"\xff" * 6
_ROOM = guest_port.WAITING_BYTES // 1500  # frames


class Guest:
    """A datagram socket that behaves like QEMU's ``-netdev dgram``."""

    def __init__(self, number: int, network: str, sockets: ExitStack) -> None:
        self.address = b"\x52\x54\0\0\0" + bytes((number,))
        self.cable = NicLink(f"g{number}", network)
        self.socket = sockets.enter_context(socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM))
        self.socket.setblocking(False)
        self.socket.bind(f"{self.cable.path}.nic")

    def send(self, to: bytes, said: bytes) -> bool:
        """Whether the switch took it."""
        try:
            self.socket.sendto(to + self.address + b"\x88\xb5" + said, f"{self.cable.path}.port")
        except OSError:
            return False
        return True

    async def wait_for_frame(self, said: bytes, again: Callable[[], object]) -> None:
        """Wait until this frame arrives, and call ``again`` to resend a lost one."""
        async with asyncio.timeout(DEADLINE_S):
            while True:
                again()
                await asyncio.sleep(0.01)
                if said in self.received_frames():
                    return

    def received_frames(self) -> list[bytes]:
        found = []
        while True:
            try:
                found.append(self.socket.recv(1 << 16)[14:])
            except BlockingIOError:
                return found


@asynccontextmanager
async def serving(switch: Switch, *, tls: bool = False) -> AsyncIterator[PeerSwitch]:
    """Run a switch that other hosts can connect to."""
    server = await switch.listen("127.0.0.1", tls=tls)
    try:
        yield PeerSwitch(f"127.0.0.1:{server.sockets[0].getsockname()[1]}", tls)
    finally:
        server.close()
        switch.apply(SwitchSpec())


class MakeGuest:
    """``guest(1)``, ``guest(3, "dmz")``"""

    def __init__(self, sockets: ExitStack) -> None:
        self._sockets = sockets

    def __call__(self, number: int, network: str = "lan") -> Guest:
        return Guest(number, network, self._sockets)


@pytest.fixture
def guest(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[MakeGuest]:
    """Sockets are in the working directory, since their names must be short."""
    monkeypatch.chdir(tmp_path)
    with ExitStack() as sockets:
        yield MakeGuest(sockets)


def test_guests_of_one_host_reach_each_other_in_their_network_only(guest: MakeGuest) -> None:
    async def test() -> None:
        one, two, other = guest(1), guest(2), guest(3, "dmz")
        switch = Switch("h1")
        switch.apply(SwitchSpec(guests=(one.cable, two.cable, other.cable)))
        await two.wait_for_frame(b"hello", lambda: one.send(EVERYBODY, b"hello"))
        await one.wait_for_frame(b"to you", lambda: two.send(one.address, b"to you"))
        assert other.received_frames() == []
        switch.apply(SwitchSpec(guests=(one.cable, other.cable)))
        assert not two.send(EVERYBODY, b"gone"), "its cable is taken away"
        switch.apply(SwitchSpec())

    asyncio.run(test())


def test_switches_connect_to_each_other_only_while_their_agents_list_the_peer(guest: MakeGuest) -> None:
    async def test() -> None:
        one, two = guest(1), guest(2)
        first, second = Switch("h1"), Switch("h2")
        async with serving(first) as at_first, serving(second) as at_second:
            hosts = {"h1": at_first, "h2": at_second}
            first.apply(SwitchSpec(guests=(one.cable,), hosts=hosts))
            second.apply(SwitchSpec(guests=(two.cable,), hosts=hosts))
            await two.wait_for_frame(b"hello", lambda: one.send(EVERYBODY, b"hello"))
            await one.wait_for_frame(b"to you", lambda: two.send(one.address, b"to you"))

            second.apply(SwitchSpec(guests=(two.cable,)))
            await wait_until_async(lambda: not first.connected)
            two.received_frames()
            for _ in range(5):
                one.send(EVERYBODY, b"to a host without a lease")
                await asyncio.sleep(0.01)
            assert two.received_frames() == []

            second.apply(SwitchSpec(guests=(two.cable,), hosts=hosts))
            await two.wait_for_frame(b"again", lambda: one.send(EVERYBODY, b"again"))

    asyncio.run(test())


def test_a_restarted_switch_reconnects_to_its_guests(guest: MakeGuest) -> None:
    async def test() -> None:
        one, two = guest(1), guest(2)
        spec = SwitchSpec(guests=(one.cable, two.cable))
        for cable in spec.guests:  # the dead one has left its sockets behind
            with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as left:
                left.bind(f"{cable.path}.port")
        assert not one.send(EVERYBODY, b"nobody listens")
        switch = Switch("h1")
        switch.apply(spec)
        await two.wait_for_frame(b"again", lambda: one.send(EVERYBODY, b"again"))
        switch.apply(SwitchSpec())

    asyncio.run(test())


def test_a_port_is_reconnected_when_the_process_at_its_other_end_restarts(guest: MakeGuest) -> None:
    async def test() -> None:
        one, two = guest(1), guest(2)
        switch = Switch("h1")
        switch.apply(SwitchSpec(guests=(one.cable, two.cable)))
        await two.wait_for_frame(b"before", lambda: one.send(EVERYBODY, b"before"))
        one.socket.close()
        Path(f"{one.cable.path}.nic").unlink()
        restarted = guest(1)
        await two.wait_for_frame(b"after", lambda: restarted.send(EVERYBODY, b"after"))
        await restarted.wait_for_frame(b"reply", lambda: two.send(restarted.address, b"reply"))
        switch.apply(SwitchSpec())

    asyncio.run(test())


def test_a_switch_that_speaks_tls_only_takes_hosts_with_certificates(
    guest: MakeGuest, capsys: pytest.CaptureFixture[str]
) -> None:
    """Not clients with one. Who listens decides: so hosts get certificates one after the other."""
    authority = Path("pki")
    init_authority(authority, name="test", days=2)
    for host in ("h2", "h3"):
        issue(authority, host, ["127.0.0.1"], days=1)
    issue(authority, "h1", [], days=1, client_only=True)
    told = ""

    def refused() -> bool:
        nonlocal told
        told += capsys.readouterr().err
        return (
            'to=h3 problem="the remote host requires TLS, but this host has no certificate' in told
            and "not valid for servers" in told
        )

    async def test() -> None:
        two, three = guest(2), guest(3)
        none = Switch("h0")
        client, second, third = (Switch(host, TlsFiles.of(authority, host)) for host in ("h1", "h2", "h3"))
        async with serving(second) as at_second, serving(third, tls=True) as at_third:
            nowhere = PeerSwitch("127.0.0.1:1")
            hosts = {"h0": nowhere, "h1": nowhere, "h2": at_second, "h3": at_third}
            for switch, guests in ((none, ()), (client, ()), (second, (two.cable,)), (third, (three.cable,))):
                switch.apply(SwitchSpec(guests=guests, hosts=hosts))
            await three.wait_for_frame(b"hello", lambda: two.send(EVERYBODY, b"hello"))
            await wait_until_async(refused)
            assert third.connected == ("h2",)
            await wait_until_async(lambda: second.connected == ("h0", "h1", "h3"))
            for switch in (none, client):
                switch.apply(SwitchSpec())

    asyncio.run(test())


def test_a_slow_guest_receives_the_frames_that_fit_its_queue(guest: MakeGuest) -> None:
    async def test() -> None:
        one, two = guest(1), guest(2)
        switch = Switch("h1")
        switch.apply(SwitchSpec(guests=(one.cable, two.cable)))
        await two.wait_for_frame(b"hello", lambda: one.send(EVERYBODY, b"hello"))
        sent = 0
        async with asyncio.timeout(DEADLINE_S):
            while sent < 2000:
                sent += one.send(EVERYBODY, sent.to_bytes(2) + bytes(1400))
                await asyncio.sleep(0)
        found: list[int] = []

        def read() -> bool:
            found.extend(int.from_bytes(said[:2]) for said in two.received_frames())
            return len(found) > _ROOM

        await wait_until_async(read)
        assert found[:_ROOM] == list(range(_ROOM)), "the first ones, in their order"
        assert len(found) < sent, "and not all"
        switch.apply(SwitchSpec())

    asyncio.run(test())


class _Full(asyncio.Transport):
    """A connection whose other side does not read."""

    def __init__(self, connection: socket.socket) -> None:
        super().__init__({"socket": connection})
        self.bytes = 0

    def write(self, data: bytes | bytearray | memoryview) -> None:
        self.bytes += len(data)

    def get_write_buffer_size(self) -> int:
        return self.bytes

    def is_closing(self) -> bool:
        return False


@pytest.mark.parametrize("floods", [1, 20])
def test_a_flood_fills_no_memory_and_leaves_room_for_others(floods: int) -> None:
    async def test(unused: socket.socket) -> None:
        tunnel, connection = Switch("h1").tunnel(), _Full(unused)
        tunnel.connection_made(connection)
        frame = b"\0" * 1500
        for _ in range(2000):
            for flood in range(floods):
                tunnel.send(b"\x03lan", frame, flood)
        await asyncio.sleep(0)
        assert connection.bytes <= TUNNEL_BYTES + 2000
        before = connection.bytes
        tunnel.send(b"\x03lan", frame, "a quiet guest")
        await asyncio.sleep(0)
        assert connection.bytes > before

    with socket.socket() as unused:
        asyncio.run(test(unused))
