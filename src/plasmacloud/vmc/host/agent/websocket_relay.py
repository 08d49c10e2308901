"""A bidirectional relay between a WebSocket and a stream."""

import asyncio
from typing import Final

from websockets.asyncio.connection import Connection

from plasmacloud.base.tasks import cancel_all

_READ_BYTES: Final = 1 << 16


async def relay(viewer: Connection, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    """Relay bytes until either side closes. Then close the stream, but not the WebSocket."""

    async def to_viewer() -> None:
        while data := await reader.read(_READ_BYTES):
            await viewer.send(data)

    async def from_viewer() -> None:
        async for data in viewer:
            writer.write(data if isinstance(data, bytes) else data.encode())
            await writer.drain()

    tasks = [asyncio.create_task(to_viewer()), asyncio.create_task(from_viewer())]
    try:
        await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
    finally:
        await cancel_all(*tasks)
        writer.close()
