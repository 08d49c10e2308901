"""The port forwarding behind `plasma vm forward` and `plasma vm screen`."""

import asyncio
import os
import socket
from unittest.mock import AsyncMock

import pytest

from plasmacloud.cli.vm.local_peer import peer_user
from plasmacloud.cli.vm.port_forwarder import forward_connections
from support.wait import DEADLINE_S


def test_forwarding_stops_while_a_client_is_connected():
    async def test(listener):
        asked = asyncio.Event()

        async def reach():
            asked.set()
            await asyncio.Event().wait()

        leading = asyncio.create_task(forward_connections(listener, reach))
        await asyncio.wait_for(asked.wait(), DEADLINE_S)
        leading.cancel()
        ended, _ = await asyncio.wait([leading], timeout=DEADLINE_S)
        return ended == {leading}

    with socket.create_server(("127.0.0.1", 0)) as listener, socket.create_connection(listener.getsockname(), 30):
        assert asyncio.run(test(listener))


@pytest.mark.parametrize("host", ["127.0.0.1", "::ffff:127.0.0.1"])
def test_the_user_of_a_connection_is_known_until_it_is_closed(host):
    with socket.create_server(("127.0.0.1", 0)) as listener:
        client = socket.create_connection((host, listener.getsockname()[1]), DEADLINE_S)
        accepted, peer = listener.accept()
        with accepted:
            with client:
                assert peer_user(accepted.getsockname(), peer) == os.geteuid()
            assert peer_user(accepted.getsockname(), peer) is None


def test_the_connection_of_another_user_never_reaches_the_vm(monkeypatch):
    async def test(listener):
        leading = asyncio.create_task(forward_connections(listener, reach))
        reader, writer = await asyncio.open_connection(*listener.getsockname())
        assert await asyncio.wait_for(reader.read(), DEADLINE_S) == b""
        writer.close()
        leading.cancel()

    reach = AsyncMock()
    monkeypatch.setattr("plasmacloud.cli.vm.port_forwarder.own_users", lambda: {os.geteuid() + 1})
    with socket.create_server(("127.0.0.1", 0)) as listener:
        asyncio.run(test(listener))
    assert not reach.called
