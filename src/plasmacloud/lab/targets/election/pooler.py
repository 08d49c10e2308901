"""A minimal transaction-mode connection pooler, used to test that an election server refuses to run behind one.

It speaks version 3 of the PostgreSQL protocol (https://www.postgresql.org/docs/current/protocol.html) and supports only
roles that need no password. A client keeps a server session from the first message of a transaction until the server
reports that it is idle. The next transaction gets the session that has been idle the longest.
"""

import asyncio
import struct
from collections import deque

from plasmacloud.base.process import free_ports
from plasmacloud.postgres.sessions import open_session

_SSL_REQUEST = 80_877_103
_GSS_REQUEST = 80_877_104
_CANCEL_REQUEST = 80_877_102
_HEAD = struct.Struct("!II")
_READY_IDLE = b"ZI"
HOST = "127.0.0.1"
_LOOKS = 6


class _Session:
    """A server session. ``greeting`` holds the server's startup messages, which are replayed to each client."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.reader = reader
        self.writer = writer
        self.greeting = b""


class SharingPooler:
    """Listens on ``port`` and forwards statements to the server at ``server_port``. Use as an async context manager."""

    def __init__(self, server_port: int) -> None:
        self._server_port = server_port
        self._free: deque[_Session] = deque()
        self._writers: set[asyncio.StreamWriter] = set()
        (self.port,) = free_ports(1)

    async def __aenter__(self) -> "SharingPooler":
        self._server = await asyncio.start_server(self._serve, HOST, self.port)
        return self

    async def __aexit__(self, *_: object) -> None:
        self._server.close()
        for writer in self._writers:
            writer.transport.abort()

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._writers.add(writer)
        try:
            startup = await self._startup(reader, writer)
            session = await self._take(startup)
            writer.write(session.greeting)
            self._free.append(session)
            while (message := await _message(reader))[:1] != b"X":
                await self._transaction(message, startup, reader, writer)
        except (asyncio.IncompleteReadError, OSError):
            pass
        except asyncio.CancelledError:
            pass  # the event loop is shutting down
        finally:
            self._writers.discard(writer)
            writer.transport.abort()

    async def _startup(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> bytes:
        """Return the client's startup message. Encryption requests are declined and cancel requests are ignored."""
        while True:
            head = await reader.readexactly(_HEAD.size)
            length, code = _HEAD.unpack(head)
            if code in (_SSL_REQUEST, _GSS_REQUEST):
                writer.write(b"N")
            elif code == _CANCEL_REQUEST:
                raise asyncio.IncompleteReadError(b"", None)
            else:
                return head + await reader.readexactly(length - _HEAD.size)

    async def _take(self, startup: bytes) -> _Session:
        """Return the longest-idle session, or open a new one if fewer than two are idle."""
        if len(self._free) > 1:
            return self._free.popleft()
        reader, writer = await asyncio.open_connection(HOST, self._server_port)
        self._writers.add(writer)
        session = _Session(reader, writer)
        writer.write(startup)
        while True:
            message = await _message(reader)
            session.greeting += message
            if message[:1] == b"E":
                raise ConnectionRefusedError(f"PostgreSQL rejected the pooler's connection: {message[5:]!r}")
            if message[:1] == b"Z":
                return session

    async def _transaction(
        self, first: bytes, startup: bytes, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        """Relay messages between the client and one session, from ``first`` until no transaction is open."""
        session = await self._take(startup)
        session.writer.write(first)
        forward = asyncio.create_task(_forward(reader, session.writer))
        try:
            while (answer := await _message(session.reader))[:1] + answer[5:] != _READY_IDLE:
                writer.write(answer)
        finally:
            forward.cancel()
            await asyncio.wait({forward})
        self._free.append(session)
        writer.write(answer)


async def shares_sessions(url: str) -> bool:
    """Return whether one connection's statements run in several server sessions, which reveals a pooler.

    Only the simple query protocol passes reliably through such a pooler, so the backend PID is returned in a notice.
    """
    first, second = await open_session(url, timeout=5.0), await open_session(url, timeout=5.0)
    seen: set[str] = set()
    first.add_log_listener(lambda _connection, message: seen.add(message.message))
    try:
        await first.execute("BEGIN", timeout=5.0)
        await second.execute("SELECT 1", timeout=5.0)  # while the first connection holds its session
        await first.execute("COMMIT", timeout=5.0)
        for _ in range(_LOOKS):
            await first.execute("DO $$ BEGIN RAISE NOTICE 'session %', pg_backend_pid(); END $$", timeout=5.0)
            await asyncio.sleep(0)
        return len(seen) > 1
    finally:
        first.terminate()
        second.terminate()


async def _forward(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    while True:
        writer.write(await _message(reader))


async def _message(reader: asyncio.StreamReader) -> bytes:
    head = await reader.readexactly(5)
    return head + await reader.readexactly(struct.unpack("!I", head[1:])[0] - 4)
