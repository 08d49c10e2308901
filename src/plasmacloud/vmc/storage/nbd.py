"""A minimal NBD client that can look up an export and check that its server responds.

https://github.com/NetworkBlockDevice/nbd/blob/master/doc/proto.md
"""

import asyncio
import struct
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Final

from plasmacloud.base.tasks import cancel_all
from plasmacloud.vmc.storage.tls import PoolTls, parse_server

ANSWER_S: Final = 1.0
"""The timeout for a server's response."""
PULSE: Final = "pulse"
"""The name of an export without a disk, which peers and hosts read as a health check."""
_GRACE_S: Final = 0.05
_SECTOR: Final = 512
_REQUEST_MAGIC: Final = 0x25609513
_OPTION: Final = b"IHAVEOPT"
_EXPORT_NAME: Final = 1
_START_TLS: Final = 5
_INFO: Final = 6
_DESCRIPTION: Final = 2
_ACK: Final = 1
_REP_INFO: Final = 3
_NO_ZEROES: Final = 2
_GREETING: Final = struct.Struct(">8s8sH")
_OPTION_REPLY: Final = struct.Struct(">QIII")
_REQUEST: Final = struct.Struct(">IHHQQI")
_REPLY: Final = struct.Struct(">IIQ")


class NbdReader:
    """A connection to an export."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader = reader
        self._writer = writer

    async def read(self) -> None:
        """Read the first sector as a health check. Raises ``OSError``, ``EOFError`` or ``TimeoutError``."""
        self._writer.write(_REQUEST.pack(_REQUEST_MAGIC, 0, 0, 1, 0, _SECTOR))
        waiting = asyncio.ensure_future(self._reader.readexactly(_REPLY.size + _SECTOR))
        try:
            done, _ = await asyncio.wait({waiting}, timeout=ANSWER_S)
            if not done:  # If this process itself was stalled, the response is already waiting.
                done, _ = await asyncio.wait({waiting}, timeout=_GRACE_S)
            if not done:
                raise TimeoutError(f"no answer for {ANSWER_S:g} s")
            waiting.result()
        finally:
            await cancel_all(waiting)


@asynccontextmanager
async def connect(address: str, export: str, tls: PoolTls) -> AsyncIterator[NbdReader]:
    """Connect to an export. Raises ``OSError``, ``EOFError`` or ``TimeoutError`` if it is missing or unreachable."""
    async with greeted(address, tls) as (reader, writer, flags):
        async with asyncio.timeout(ANSWER_S):
            name = export.encode()
            writer.write(_OPTION + struct.pack(">II", _EXPORT_NAME, len(name)) + name)
            await reader.readexactly(10 if flags & _NO_ZEROES else 134)
        yield NbdReader(reader, writer)


async def describe(address: str, export: str, tls: PoolTls) -> str | None:
    """Return the description of an export, or None if it does not exist or the server does not respond."""
    name = export.encode()
    question = struct.pack(">I", len(name)) + name + struct.pack(">HH", 1, _DESCRIPTION)
    about = ""
    try:
        async with asyncio.timeout(ANSWER_S), greeted(address, tls) as (reader, writer, _):
            writer.write(_OPTION + struct.pack(">II", _INFO, len(question)) + question)
            while True:
                kind, data = await option_reply(reader)
                if kind == _ACK:
                    return about
                if kind != _REP_INFO:
                    return None
                if data.startswith(_DESCRIPTION.to_bytes(2)):
                    about = data[2:].decode(errors="replace")
    except (OSError, EOFError, TimeoutError):
        return None


@asynccontextmanager
async def greeted(address: str, tls: PoolTls) -> AsyncIterator[tuple[asyncio.StreamReader, asyncio.StreamWriter, int]]:
    """Yield a connection in the option phase, with the server's flags. TLS is started if the address requires it."""
    place, secure = parse_server(address)
    context = tls.context() if secure else None
    async with asyncio.timeout(ANSWER_S):
        reader, writer = await asyncio.open_connection(place.host, place.port)
    try:
        async with asyncio.timeout(ANSWER_S):
            _, _, flags = _GREETING.unpack(await reader.readexactly(_GREETING.size))
            writer.write(struct.pack(">I", 1 | (flags & _NO_ZEROES)))
            if context is not None:
                writer.write(_OPTION + struct.pack(">II", _START_TLS, 0))
                kind, _ = await option_reply(reader)
                if kind != _ACK:
                    raise ConnectionError("the NBD server does not support TLS")
                await writer.start_tls(context, server_hostname=place.host)
        yield reader, writer, flags
    finally:
        writer.close()


async def option_reply(reader: asyncio.StreamReader) -> tuple[int, bytes]:
    """Read the reply to an option, and return its type and data."""
    _, _, kind, length = _OPTION_REPLY.unpack(await reader.readexactly(_OPTION_REPLY.size))
    return kind, await reader.readexactly(length)
