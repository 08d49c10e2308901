"""asyncio's streams, without the copies that they make of megabytes of data."""

import asyncio
import ssl
from collections.abc import Awaitable, Callable
from typing import Final

from plasmacloud.vmc.storage.shared.images.protocol import LINE_BYTES

_PIECE_BYTES: Final = 256 << 10
"""The socket usually takes this much at once, so that the transport need not copy it."""


class BulkReader(asyncio.StreamReader):
    """A reader whose `readexactly` joins the received data once. A cancelled call loses what it has received."""

    def __init__(self) -> None:
        super().__init__(LINE_BYTES)
        self._parts: list[bytes] = []
        self._missing_bytes = 0
        self._has_ended = asyncio.Event()

    async def readexactly(self, n: int) -> bytes:
        head = await self.read(n)  # Unless this is enough, it empties the buffer.
        if len(head) == n:
            return head
        self._parts, self._missing_bytes = (parts := [head]), n - len(head)
        try:
            if not self.at_eof() and self.exception() is None:
                self._has_ended.clear()
                await self._has_ended.wait()
            if self._missing_bytes:
                raise self.exception() or asyncio.IncompleteReadError(b"", n)
            return b"".join(parts)
        finally:
            self._parts, self._missing_bytes = [], 0

    def feed_data(self, data: bytes) -> None:  # type: ignore[override]
        if count := min(len(data), self._missing_bytes):
            self._parts.append(data[:count])
            self._missing_bytes -= count
            if not self._missing_bytes:
                self._has_ended.set()
        super().feed_data(data[count:])

    def feed_eof(self) -> None:
        super().feed_eof()
        self._has_ended.set()

    def set_exception(self, exc: Exception) -> None:
        super().set_exception(exc)
        self._has_ended.set()


async def write_bulk(writer: asyncio.StreamWriter, data: bytes) -> None:
    """Write data in pieces, each once the transport has passed on the previous ones."""
    for start in range(0, len(data), _PIECE_BYTES):
        await writer.drain()
        writer.write(memoryview(data)[start : start + _PIECE_BYTES])


async def connect(host: str, port: int, context: ssl.SSLContext | None) -> tuple[BulkReader, asyncio.StreamWriter]:
    loop, reader = asyncio.get_running_loop(), BulkReader()
    transport, protocol = await loop.create_connection(
        lambda: asyncio.StreamReaderProtocol(reader), host, port, ssl=context
    )
    return reader, asyncio.StreamWriter(transport, protocol, reader, loop)


async def connect_unix(path: str) -> tuple[BulkReader, asyncio.StreamWriter]:
    loop, reader = asyncio.get_running_loop(), BulkReader()
    transport, protocol = await loop.create_unix_connection(lambda: asyncio.StreamReaderProtocol(reader), path)
    return reader, asyncio.StreamWriter(transport, protocol, reader, loop)


async def listen(
    serve: Callable[[asyncio.StreamReader, asyncio.StreamWriter], Awaitable[None]],
    host: str,
    port: int,
    context: ssl.SSLContext | None,
) -> asyncio.Server:
    loop = asyncio.get_running_loop()
    return await loop.create_server(lambda: asyncio.StreamReaderProtocol(BulkReader(), serve), host, port, ssl=context)
