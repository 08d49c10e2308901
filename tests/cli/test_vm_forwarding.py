"""The port forwarding behind `plasma vm forward` and `plasma vm screen`."""

import asyncio
import socket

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
