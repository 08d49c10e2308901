"""Losing a connection whose only caller was cancelled during the handshake is not an unhandled error."""

import asyncio
import gc
from typing import Any

from plasmacloud.rpc.client.channel import Channel
from plasmacloud.rpc.client.connection import ClientConnection
from plasmacloud.rpc.deadlines import DeadlineWheel


def test_losing_an_abandoned_connection_reports_no_unhandled_error() -> None:
    reported: list[dict[str, Any]] = []

    async def scenario() -> None:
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

    asyncio.run(scenario())
    assert reported == []
