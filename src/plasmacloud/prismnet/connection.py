"""A stream connection to an OVN program, whose TLS handshake may outlast the call that started it."""

import asyncio
import os
import ssl
from pathlib import Path
from typing import Final, cast

from plasmacloud.base.address import Address

_HANDSHAKE_S: Final = 5.0


class Connection(asyncio.Protocol):
    """A connection whose methods raise only `OSError`.

    asyncio's streams would pass on whatever ended the transport, which can be a `RuntimeError` of uvloop's TLS layer.
    """

    def __init__(self) -> None:
        self._transport: asyncio.Transport
        self._received = asyncio.StreamReader()
        self._handshake: asyncio.Task[None] | None = None
        self._problem = ""

    @classmethod
    async def open(cls, where: Path | Address, context: ssl.SSLContext | None) -> "Connection":
        """Connect, and start the TLS handshake if there is a ``context``. Wait for `ready` before the first write."""
        loop, connection = asyncio.get_running_loop(), cls()
        if isinstance(where, Address):
            await loop.create_connection(lambda: connection, *where)
            if context is not None:
                connection._handshake = asyncio.create_task(connection._start_tls(context))
            return connection
        directory = os.open(where.parent, os.O_PATH)  # socket paths are limited to 107 bytes
        try:
            await loop.create_unix_connection(lambda: connection, f"/proc/self/fd/{directory}/{where.name}")
        finally:
            os.close(directory)
        return connection

    @property
    def is_open(self) -> bool:
        return not self._problem and not self._transport.is_closing()

    async def ready(self) -> None:
        """Wait for the TLS handshake, which continues if the caller is cancelled.

        On a busy host, a handshake takes longer than a probe may. If each probe began a new one, none would succeed.
        """
        if self._handshake is not None:
            await asyncio.shield(self._handshake)

    def write(self, data: bytes) -> None:
        """Send data, unless the connection has ended. In that case, `read` raises the reason."""
        if self.is_open:
            self._transport.write(data)

    async def read(self) -> bytes:
        """Return the next bytes that arrive."""
        if data := await self._received.read(1 << 20):
            return data
        raise ConnectionError(self._problem)

    def close(self) -> None:
        self._transport.abort()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)

    def data_received(self, data: bytes) -> None:
        self._received.feed_data(data)

    def connection_lost(self, exc: Exception | None) -> None:
        reason = (exc.strerror or str(exc)) if isinstance(exc, OSError) else ""
        self._problem = self._problem or reason or "connection closed"
        self._received.feed_eof()

    async def _start_tls(self, context: ssl.SSLContext) -> None:
        if not self.is_open:
            return
        loop = asyncio.get_running_loop()
        try:
            secured = await loop.start_tls(self._transport, self, context, ssl_handshake_timeout=_HANDSHAKE_S)
        except OSError as error:
            self.connection_lost(error)
            return
        if secured is not None:  # asyncio returns None if the peer closed the connection right after the handshake.
            self._transport = secured
