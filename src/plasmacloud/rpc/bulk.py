"""Bulk RPC between the servers of a service: large calls, multiplexed on one connection and copied only once.

::

    frame = call (u32), length of the head (u32), length of the body (u32), kind (u8), head, body

The kind of a request is its method; the kind of a response is `_OK` or `_FAILED`. The first frame carries the service's
shared secret as its head, and large frames are refused until then. A request with call ID 0 gets no response.
"""

import asyncio
import contextlib
import hmac
import socket
import struct
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from typing import Final, cast

from plasmacloud.base.address import Address
from plasmacloud.base.errors import ExitCode, PlasmaError
from plasmacloud.base.logging import get_logger
from plasmacloud.base.memory.aligned import AlignedMemory
from plasmacloud.base.tasks import cancel_all
from plasmacloud.base.tls import ClientTls, ServerTls

Bytes = bytes | memoryview
Message = tuple[Bytes, Bytes]
"""The head and body of a request or response."""
BulkHandler = Callable[[int, Bytes, Bytes], Awaitable[Message]]

MAX_FRAME_BYTES: Final = 512 << 20
_HEADER: Final = struct.Struct("!IIIB")
_OK, _FAILED = 0, 1
_BUFFER_BYTES: Final = 32 << 10
_HELLO_BYTES: Final = 256
_HELLO_S: Final = 10.0
_CONNECT_S: Final = 2.0
_UNANSWERED_BYTES: Final = 256 << 20

log = get_logger("rpc")


class BulkFailed(PlasmaError):
    """A bulk call failed or got no response. It may have been executed."""

    exit_code = ExitCode.UNAVAILABLE


class _Framed(asyncio.BufferedProtocol):
    """Frame reader and writer. A frame larger than the shared buffer is received directly into its own buffer."""

    transport: asyncio.Transport

    def __init__(self, max_bytes: int, memory: AlignedMemory | None = None) -> None:
        self.max_bytes = max_bytes
        self.heard = 0
        self._memory = memory
        self._buffer = self._usual = memoryview(bytearray(_BUFFER_BYTES))
        self._filled = 0
        self._unsent: list[Bytes] = []

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.Transport, transport)

    def get_buffer(self, sizehint: int) -> memoryview:
        return self._buffer[self._filled :]

    def buffer_updated(self, nbytes: int) -> None:
        self.heard += 1
        self._filled += nbytes
        if self._buffer is self._usual:
            rest = memoryview(bytes(self._usual[: self._filled]))
        elif self._filled == len(self._buffer):
            rest = self._buffer
        else:
            return
        self._buffer, self._filled, middle = self._usual, 0, 0
        while len(rest) >= (needed := _HEADER.size):
            call, head_bytes, body_bytes, kind = _HEADER.unpack_from(rest)
            if head_bytes + body_bytes > self.max_bytes or self.transport.is_closing():
                self.transport.abort()
                return
            middle = _HEADER.size + head_bytes
            if len(rest) < (needed := middle + body_bytes):
                break
            self.frame_received(call, kind, rest[_HEADER.size : middle], rest[middle:needed])
            rest = rest[needed:]
        if needed > _BUFFER_BYTES:
            memory = self._memory
            self._buffer = memoryview(bytearray(needed)) if memory is None else memory.take(needed, lead=middle)
        self._buffer[: len(rest)], self._filled = rest, len(rest)

    def frame_received(self, call: int, kind: int, head: Bytes, body: Bytes) -> None:
        raise NotImplementedError

    def send(self, call: int, kind: int, head: Bytes, *body: Bytes) -> None:
        if not self._unsent:
            asyncio.get_running_loop().call_soon(self._flush)
        self._unsent.append(_HEADER.pack(call, len(head), sum(map(len, body)), kind) + head)
        self._unsent += filter(None, body)

    def _flush(self) -> None:
        unsent, self._unsent = self._unsent, []
        if not self.transport.is_closing():
            self.transport.writelines(unsent)


class _ServerProtocol(_Framed):
    def __init__(
        self, handler: BulkHandler, secret: bytes, connections: set["_ServerProtocol"], memory: AlignedMemory | None
    ) -> None:
        super().__init__(_HELLO_BYTES, memory)
        self.tasks: set[asyncio.Task[None]] = set()
        self._handler = handler
        self._secret = secret
        self._connections = connections

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        self._connections.add(self)
        self._hello = asyncio.get_running_loop().call_later(_HELLO_S, self.transport.abort)

    def connection_lost(self, exc: Exception | None) -> None:
        self._connections.discard(self)
        self._hello.cancel()

    def frame_received(self, call: int, kind: int, head: Bytes, body: Bytes) -> None:
        if self.max_bytes == MAX_FRAME_BYTES:
            task = asyncio.create_task(self._answer(call, kind, head, body))
            self.tasks.add(task)
            task.add_done_callback(self.tasks.discard)
        elif hmac.compare_digest(head, self._secret):
            self._hello.cancel()
            self.max_bytes = MAX_FRAME_BYTES
        else:
            self.transport.abort()

    async def _answer(self, call: int, method: int, head: Bytes, body: Bytes) -> None:
        try:
            answer = await self._handler(method, head, body)
            if call:
                self.send(call, _OK, *answer)
        except PlasmaError as error:
            self.send(call, _FAILED, str(error).encode(), b"")
        except Exception:
            log.error("bulk call handler failed", method=method, exc_info=True)
            self.send(call, _FAILED, b"internal error; see that server's log", b"")


@contextlib.asynccontextmanager
async def serve_bulk(
    sock: socket.socket, handler: BulkHandler, secret: bytes, tls: ServerTls | None, memory: AlignedMemory | None = None
) -> AsyncIterator[None]:
    """Serve bulk calls from clients that present ``secret``. A handler's `PlasmaError` reaches them as `BulkFailed`.

    ``memory`` provides aligned buffers for large bodies that the handler writes to disk and then releases.
    """
    connections: set[_ServerProtocol] = set()
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    server = await asyncio.get_running_loop().create_server(
        lambda: _ServerProtocol(handler, secret, connections, memory),
        sock=sock,
        ssl=None if tls is None else tls.context,
    )
    try:
        yield
    finally:
        server.close()
        for connection in list(connections):
            connection.transport.abort()
            await cancel_all(*connection.tasks)


class _ClientProtocol(_Framed):
    def __init__(self, address: Address, on_lost: Callable[[], None]) -> None:
        super().__init__(MAX_FRAME_BYTES)
        self.calls: dict[int, asyncio.Future[Message]] = {}
        self._address = address
        self._on_lost = on_lost

    def frame_received(self, call: int, kind: int, head: Bytes, body: Bytes) -> None:
        if kind != _OK:
            self.fail(call, bytes(head).decode(errors="replace"))
        elif (future := self.calls.get(call)) is not None and not future.done():
            future.set_result((head, body))

    def connection_lost(self, exc: Exception | None) -> None:
        for call in self.calls:
            self.fail(call, "connection lost")
        self._on_lost()

    def fail(self, call: int, why: str) -> None:
        if (future := self.calls.get(call)) is not None and not future.done():
            future.set_exception(BulkFailed(f"{self._address}: {why}"))

    def give_up(self, call: int, heard_before: int) -> None:
        self.fail(call, "timed out waiting for a response")
        if self.heard == heard_before:  # after a partition, reconnecting is faster than TCP retransmission
            self.transport.abort()


class BulkChannel:
    """A bulk RPC client for one server that connects on demand."""

    def __init__(self, address: Address, secret: bytes, tls: ClientTls | None) -> None:
        self.address = address
        self.on_lost: Callable[[], None] = lambda: None
        self._secret = secret
        self._tls = tls
        self._connection: _ClientProtocol | None = None
        self._connecting: asyncio.Task[str] | None = None
        self._calls = 0
        self._unanswered_bytes = 0

    async def call(self, method: int, head: Bytes, *body: Bytes, timeout_s: float) -> Message:
        """Call ``method`` with the concatenated ``body`` parts and return the response.

        Raises `BulkFailed`. The call fails at once if too much data is unanswered, which bounds the memory that a
        frozen server can tie up.
        """
        if self._unanswered_bytes > _UNANSWERED_BYTES:
            raise BulkFailed(f"{self.address}: the server is not keeping up; too much data is unanswered")
        self._unanswered_bytes += (length := sum(map(len, body)))
        try:
            return await self._call(await self._connected(), method, head, body, timeout_s)
        finally:
            self._unanswered_bytes -= length

    def post(self, method: int, head: Bytes) -> None:
        """Send a one-way request. It is dropped if no `call` has opened a connection or the send buffer is full."""
        connection = self._connection
        if connection is None or connection.transport.is_closing():
            return
        if connection.transport.get_write_buffer_size() < _UNANSWERED_BYTES:
            connection.send(0, method, head, b"")

    def close(self) -> None:
        """Close the connection. In-flight calls fail."""
        if self._connection is not None:
            self._connection.transport.abort()

    async def _call(
        self, connection: _ClientProtocol, method: int, head: Bytes, body: Sequence[Bytes], timeout_s: float
    ) -> Message:
        loop = asyncio.get_running_loop()
        call = self._calls = self._calls % 0xFFFFFFFF + 1
        future: asyncio.Future[Message] = loop.create_future()
        connection.calls[call] = future
        timer = loop.call_later(timeout_s, connection.give_up, call, connection.heard)
        connection.send(call, method, head, *body)
        try:
            return await future
        finally:
            timer.cancel()
            del connection.calls[call]

    async def _connected(self) -> _ClientProtocol:
        problem = ""
        if self._connection is None or self._connection.transport.is_closing():
            if self._connecting is None or self._connecting.done():
                self._connecting = asyncio.create_task(self._connect())
            problem = await asyncio.shield(self._connecting)
        if self._connection is None or self._connection.transport.is_closing():
            raise BulkFailed(f"{self.address}: {problem or 'connection lost'}")
        return self._connection

    async def _connect(self) -> str:
        """Connect, and return an error text, or an empty string on success."""
        tls = None if self._tls is None else self._tls.context
        try:
            async with asyncio.timeout(_CONNECT_S):
                _, connection = await asyncio.get_running_loop().create_connection(
                    lambda: _ClientProtocol(self.address, self.on_lost), self.address.host, self.address.port, ssl=tls
                )
        except OSError as error:
            return error.strerror or str(error) or "connection timed out"
        connection.send(0, 0, self._secret, b"")
        self._connection = connection
        return ""
