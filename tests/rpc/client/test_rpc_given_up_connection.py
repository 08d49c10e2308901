"""A connection whose only caller was cancelled while it was being made is nobody's error when it ends."""

import asyncio
import gc
from typing import Any

from plasmacloud.rpc.client.channel import Channel
from plasmacloud.rpc.client.connection import ClientConnection
from plasmacloud.rpc.deadlines import DeadlineWheel


def test_a_connection_that_nobody_waits_for_is_not_reported_when_it_is_lost() -> None:
    reported: list[dict[str, Any]] = []

    async def life() -> None:
        loop = asyncio.get_running_loop()
        loop.set_exception_handler(lambda _, context: reported.append(context))
        server = await asyncio.start_server(lambda _, writer: writer.transport.abort(), "127.0.0.1", 0)
        port = server.sockets[0].getsockname()[1]
        channel = Channel("127.0.0.1", port)
        transport, connection = await loop.create_connection(
            lambda: ClientConnection(channel, channel.limits, channel.options, DeadlineWheel(loop)), "127.0.0.1", port
        )
        transport.abort()
        await connection.gone
        del connection, transport
        await channel.close()
        server.close()
        gc.collect()
        await asyncio.sleep(0)

    asyncio.run(life())
    assert reported == []
