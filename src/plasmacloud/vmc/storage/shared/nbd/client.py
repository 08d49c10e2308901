"""A minimal NBD client that checks that a server responds.

https://github.com/NetworkBlockDevice/nbd/blob/master/doc/proto.md
"""

import asyncio
import socket
import struct
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from typing import Final

from plasmacloud.base.slow_peer import timeout_unless_slow
from plasmacloud.vmc.storage.shared.nbd import handshake, wire
from plasmacloud.vmc.storage.shared.tls import PoolTls, parse_server

ANSWER_S: Final = 1.0
"""The timeout for a server's response."""
SLOW_S: Final = 8.0
"""The timeout of a handshake with a server that is reachable but slow."""
PULSE: Final = "pulse"
"""The name of an export without a disk, which peers and hosts read as a health check."""
_SECTOR: Final = 512
_LARGE_BYTES: Final = 10 << 10
"""This fills a jumbo frame."""
_RESET_ON_CLOSE: Final = struct.pack("ii", 1, 0)


class NbdReader:
    """A connection to an export."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.socket: socket.socket = writer.get_extra_info("socket")
        self._reader = reader
        self._writer = writer

    async def exchange(self, *, large: bool) -> None:
        """Probe `PULSE`, without a timeout. Raises ``OSError`` or ``EOFError``.

        A ``large`` probe needs full packets in both directions.
        """
        length = _LARGE_BYTES if large else _SECTOR
        write = wire.REQUEST.pack(wire.REQUEST_MAGIC, 0, wire.WRITE, 1, 0, length) + bytes(length) if large else b""
        self._writer.write(write + wire.REQUEST.pack(wire.REQUEST_MAGIC, 0, wire.READ, 2, 0, length))
        await self._reader.readexactly(wire.REPLY.size * (2 if large else 1) + length)


@asynccontextmanager
async def connect(address: str, export: str, tls: PoolTls) -> AsyncIterator[NbdReader]:
    """Connect to an export. Raises ``OSError``, ``EOFError`` or ``TimeoutError`` if it is missing or unreachable."""
    async with greeted(address, tls) as (reader, writer):
        async with timeout_unless_slow(writer.get_extra_info("socket"), ANSWER_S, SLOW_S):
            await handshake.run_async(handshake.open_export(export), reader.readexactly, writer.write)
        connection = NbdReader(reader, writer)
        try:
            yield connection
        finally:
            # An orderly close would queue behind a large packet that never arrives, and leave a thread on the server.
            if not writer.is_closing():
                with suppress(OSError):
                    connection.socket.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _RESET_ON_CLOSE)
                writer.transport.abort()


@asynccontextmanager
async def greeted(address: str, tls: PoolTls) -> AsyncIterator[tuple[asyncio.StreamReader, asyncio.StreamWriter]]:
    """Yield a connection in the option phase. TLS is started if the address requires it."""
    place, secure = parse_server(address)
    context = tls.context() if secure else None
    async with asyncio.timeout(ANSWER_S):
        reader, writer = await asyncio.open_connection(place.host, place.port)
    tcp = writer.transport
    try:
        async with timeout_unless_slow(writer.get_extra_info("socket"), ANSWER_S, SLOW_S):
            # Routing to no export keeps the session in the server's main process, which answers probes and keepers.
            await handshake.run_async(handshake.greet("", tls=context is not None), reader.readexactly, writer.write)
            if context is not None:
                await writer.start_tls(context, server_hostname=place.host)
        yield reader, writer
    finally:
        writer.close()
        if not tcp.is_closing():  # A TLS shutdown waits for the server, and leaks the socket if the event loop ends.
            tcp.abort()
