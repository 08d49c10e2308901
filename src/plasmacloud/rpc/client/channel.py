"""The gRPC channel: concurrent calls to one server address over one HTTP/2 connection.

Every failure reports what is known about execution (``RpcError.executed``). A channel never retries; that is up to the
caller, who knows the operation. While the server is unreachable, calls fail at once until the next connection attempt
is due, so that a client with several endpoints can move on to the next.
"""

from __future__ import annotations

import asyncio
import contextlib
import random
import ssl
from collections.abc import Sequence
from functools import partial
from types import TracebackType
from typing import Final

from plasmacloud.base.slow_peer import is_delivered
from plasmacloud.base.staggered_race import AllFailed, first_of
from plasmacloud.base.tasks import retrieve_exception
from plasmacloud.base.tls import ClientTls
from plasmacloud.base.tls_errors import describe_tls_error
from plasmacloud.rpc.client.addresses import NumericAddress, resolve
from plasmacloud.rpc.client.call import ClientStreaming, trailing_metadata
from plasmacloud.rpc.client.connection import ClientConnection
from plasmacloud.rpc.client.tcp import connect_monitored, stop_monitoring
from plasmacloud.rpc.deadlines import DeadlineWheel
from plasmacloud.rpc.grpc_framing import decode_metadata, encode_metadata, format_timeout
from plasmacloud.rpc.h2.headers import encode_field, encode_fields
from plasmacloud.rpc.limits import CLIENT_LIMITS, ChannelOptions, Limits
from plasmacloud.rpc.status import Execution, RpcError, StatusCode

_MAX_CACHED_BLOCKS: Final = 1024
_CLOSE_GRACE_S: Final = 0.5
_MAX_KEEPALIVE_FACTOR: Final = 256.0
Headers = Sequence[tuple[str, bytes | str]]


def _unavailable(message: str) -> RpcError:
    return RpcError(StatusCode.UNAVAILABLE, message, executed=Execution.NOT_EXECUTED)


def _deadline_exceeded(message: str) -> RpcError:
    return RpcError(StatusCode.DEADLINE_EXCEEDED, message, executed=Execution.NOT_EXECUTED)


def _describe(error: Exception) -> str:
    """Describe a connection failure for an operator."""
    if isinstance(error, ssl.SSLCertVerificationError):
        return f"the server's certificate is not accepted: {error.verify_message}"
    if isinstance(error, ssl.SSLError):
        return describe_tls_error(error)
    if isinstance(error, ConnectionError) and not error.args:
        return f"{describe_tls_error(error)}; check that the server uses TLS on this port"
    return str(error) or "connection timed out"


_MACHINES_ONLY = "if this is the store of an installed cluster, it admits only its machines, and users need the API"


class Channel:
    """A gRPC client for one ``host:port`` that connects on the first call. Use it on a single event loop."""

    def __init__(
        self,
        host: str,
        port: int,
        *,
        limits: Limits = CLIENT_LIMITS,
        options: ChannelOptions | None = None,
        tls: ClientTls | None = None,
    ) -> None:
        self.host = host
        self.port = port
        self.limits = limits
        self.options = options if options is not None else ChannelOptions()
        self.keepalive_factor = 1.0  # grows when a server asks for fewer pings
        self._tls = tls
        self._connection: ClientConnection | None = None
        self._leaving: set[ClientConnection] = set()
        self._attempt: asyncio.Task[ClientConnection] | None = None
        self._failures = 0
        self._silent_at_s = float("-inf")  # when a ping was last overdue
        self._timed_out = False  # whether the last attempt did
        self._next_attempt_s = 0.0
        self._last_error = ""
        self._closed = False
        self._good_address: NumericAddress | None = None  # the address that worked last; tried first
        self._wheel: DeadlineWheel | None = None
        self._prefixes: dict[str, bytes] = {}
        self._blocks: dict[tuple[str, float], bytes] = {}

    @property
    def connected(self) -> bool:
        return self._connection is not None and self._connection.usable

    @property
    def is_reachable(self) -> bool:
        """Whether the server's machine has received everything that was sent on the current connection."""
        transport = self._connection.transport if self._connection is not None and self.connected else None
        return transport is not None and is_delivered(transport.get_extra_info("socket"))

    @property
    def address(self) -> str:
        return f"{self.host}:{self.port}"

    async def connect(self, timeout: float) -> None:
        """Make one connection attempt regardless of the backoff, or join the attempt in progress.

        Raises RpcError(UNAVAILABLE, NOT_EXECUTED).
        """
        self._next_attempt_s = 0.0
        await self._ready(asyncio.get_running_loop().time() + timeout)

    async def close(self) -> None:
        """Close the connection; calls in flight fail with UNAVAILABLE."""
        self._closed = True
        if self._attempt is not None:
            self._attempt.cancel()
            await asyncio.wait([self._attempt], timeout=1.0)
        connections = [c for c in (self._connection, *self._leaving) if c is not None]
        for connection in connections:
            connection.shut_down(f"the channel to {self.address} was closed")
        self._connection = None
        if self._wheel is not None:
            self._wheel.close()
        await _wait_gone(connections)  # a TLS shutdown waits for the peer
        for connection in connections:
            connection.abort()
        await _wait_gone(connections)
        await asyncio.sleep(0)  # lets the transport of an attempt finish closing

    async def unary(self, path: str, body: bytes, *, timeout: float, metadata: Headers = ()) -> bytes:
        """Call ``path`` with one serialised message and return the serialised reply.

        ``timeout`` is in seconds, includes connecting, and is sent to the server. Raises RpcError, whose ``executed``
        field tells whether the call may be retried.
        """
        connection = self._connection
        deadline_s = asyncio.get_running_loop().time() + timeout
        if timeout <= 0:
            raise _deadline_exceeded(f"the deadline passed before {path} was called")
        while connection is None or not connection.usable or not connection.has_slot:
            connection = await self._ready(deadline_s)
        call = connection.start_unary(self._block(path, timeout, metadata), body, deadline_s)
        try:
            return await call.future
        except asyncio.CancelledError:
            call.cancel()
            raise

    def stream(self, path: str, *, timeout: float | None = None, metadata: Headers = ()) -> ClientStream:
        """Return a streaming call to open with ``async with``. ``timeout`` limits the whole call, in seconds."""
        return ClientStream(self, path, timeout, metadata)

    async def open_stream(self, path: str, timeout: float | None, metadata: Headers) -> ClientStreaming:
        """Open a streaming call. Most callers should use `stream` instead."""
        now_s = asyncio.get_running_loop().time()
        deadline_s = None if timeout is None else now_s + timeout
        connection = self._connection
        while connection is None or not connection.usable or not connection.has_slot:
            connection = await self._ready(now_s + self.options.connect_timeout_s if deadline_s is None else deadline_s)
        return connection.start_stream(self._block(path, timeout, metadata), deadline_s)

    def _block(self, path: str, timeout: float | None, metadata: Headers) -> bytes:
        block = self._blocks.get((path, timeout or 0.0))
        if block is None:
            prefix = self._prefixes.get(path)
            if prefix is None:
                prefix = self._prefixes[path] = encode_fields(
                    [
                        (b":method", b"POST"),
                        (b":scheme", b"http" if self._tls is None else b"https"),
                        (b":path", path.encode("ascii")),
                        (b":authority", self.address.encode("ascii")),
                        (b"te", b"trailers"),
                        (b"content-type", b"application/grpc"),
                        (b"user-agent", b"plasmacloud"),
                    ]
                )
            block = prefix
            if timeout is not None:
                block += encode_field(b"grpc-timeout", format_timeout(timeout))
            if len(self._blocks) >= _MAX_CACHED_BLOCKS:
                self._blocks.clear()
            self._blocks[path, timeout or 0.0] = block
        if metadata:
            block += encode_fields(encode_metadata(metadata))
        return block

    # Connecting

    async def _ready(self, deadline_s: float) -> ClientConnection:
        """Return a usable connection, which very likely has a free stream. Raises RpcError(NOT_EXECUTED)."""
        if self._closed:
            raise _unavailable(f"the channel to {self.address} is closed")
        loop = asyncio.get_running_loop()
        try:
            async with asyncio.timeout_at(deadline_s):
                connection = self._connection
                if connection is not None and connection.usable:
                    await self._wait_for_slot(connection)
                    return connection
                if self._attempt is None:
                    if loop.time() < self._next_attempt_s:
                        raise _unavailable(f"{self.address} is unreachable: {self._last_error}")
                    self._attempt = loop.create_task(self._connect())
                    self._attempt.add_done_callback(retrieve_exception)
                attempt = self._attempt
                await asyncio.wait([attempt])
                if attempt.cancelled():
                    raise _unavailable(f"the channel to {self.address} is closed")
                error = attempt.exception()
                if error is not None:
                    raise _unavailable(f"{self.address} is unreachable: {error}")
                return attempt.result()
        except TimeoutError:
            raise _deadline_exceeded(f"timed out connecting to {self.address}") from None

    async def _wait_for_slot(self, connection: ClientConnection) -> None:
        if connection.has_slot:
            return
        waiter = connection.loop.create_future()
        connection.slots.append(waiter)
        try:
            await waiter
        except asyncio.CancelledError:
            if waiter.done() and not waiter.cancelled():
                connection.wake_slots()  # pass our stream slot to the next waiter
            raise

    async def _connect(self) -> ClientConnection:
        loop = asyncio.get_running_loop()
        if self._wheel is None:
            self._wheel = DeadlineWheel(loop)
        # A starved server's kernel accepts connections that the server does not read, and each abandoned attempt stays
        # in its queue. Waiting longer makes fewer of them, and unlike a pause it connects as soon as the server runs.
        patience_s = self.options.connect_timeout_s * (2 if self._timed_out else 1)
        self._timed_out = False
        try:
            async with asyncio.timeout(patience_s) as limit:
                addresses = await resolve(self.host, self.port)
                addresses.sort(key=lambda address: address != self._good_address)
                attempts = [partial(self._dial, address, self._wheel, limit) for address in addresses]
                connection = await first_of(attempts, ClientConnection.abort)
        except (OSError, TimeoutError, AllFailed) as error:
            self._last_error = "; ".join(dict.fromkeys(map(_describe, getattr(error, "errors", [error]))))
            self._failures += 1
            self._timed_out = isinstance(error, TimeoutError)
            wait_s = self.options.backoff_initial_s * self.options.backoff_factor ** min(self._failures - 1, 16)
            self._next_attempt_s = loop.time() + min(wait_s, self.options.backoff_max_s) * random.uniform(0.8, 1.2)
            raise ConnectionError(self._last_error) from error
        finally:
            self._attempt = None
        self._failures = 0
        self._connection = connection
        return connection

    async def _dial(self, address: NumericAddress, wheel: DeadlineWheel, limit: asyncio.Timeout) -> ClientConnection:
        """Open an HTTP/2 connection to one address. No socket is leaked on failure or cancellation."""
        connection: ClientConnection | None = None
        loop, monitored = asyncio.get_running_loop(), None
        protocol = partial(ClientConnection, self, self.limits, self.options, wheel)
        context, name = (None, None) if self._tls is None else (self._tls.context, self.host)
        try:
            if context is None or self.options.tls_handshake_timeout_s is None:
                _, connection = await loop.create_connection(protocol, *address, ssl=context, server_hostname=name)
            else:
                from plasmacloud.base.loop_socket import for_loop  # Commands without TLS need not load it.

                async with asyncio.timeout(self.options.connect_timeout_s):  # Later SYNs would come seconds apart.
                    monitored = for_loop(await connect_monitored(address, self.options.connect_timeout_s))
                with contextlib.suppress(RuntimeError):  # The attempt has just ended, and this task will be cancelled.
                    limit.reschedule(loop.time() + self.options.tls_handshake_timeout_s)
                _, connection = await loop.create_connection(
                    protocol, sock=monitored, ssl=context, server_hostname=name
                )
            await connection.established
            if not connection.usable:  # closed right after the handshake: count it as a failure, with backoff
                raise ConnectionError(connection.lost_reason or "the server is going away")
            if monitored is not None:
                stop_monitoring(monitored)
        except BaseException as error:
            if connection is not None:
                connection.abort()
            if self._tls is not None and _is_silent_refusal(error, connection) and self._tls.is_for_clients_only():
                raise ConnectionError(f"{describe_tls_error(error)}; {_MACHINES_ONLY}") from error
            raise
        self._good_address = address
        return connection

    def connection_leaving(self, connection: ClientConnection) -> None:
        """Stop using ``connection`` for new calls; the next call reconnects."""
        if self._connection is connection:
            self._connection = None
        self._leaving.add(connection)

    def connection_gone(self, connection: ClientConnection) -> None:
        if self._connection is connection:
            self._connection = None
        self._leaving.discard(connection)

    def tolerates_silence(self, silent_s: float) -> bool:
        """Return whether to keep a connection whose ping is overdue.

        Closing it frees the calls that wait for a frozen server. If that has just been done, and the server's machine
        is reachable, the server is probably overloaded, and another TLS handshake would add to its load.
        """
        now_s, longest_s = asyncio.get_running_loop().time(), self.options.tls_handshake_timeout_s or 0.0
        is_repeated, self._silent_at_s = now_s < self._silent_at_s + longest_s, now_s
        return is_repeated and self._tls is not None and silent_s < longest_s and self.is_reachable

    def slow_down_pings(self) -> None:
        """Double the keepalive interval after the server complained about too many pings."""
        self.keepalive_factor = min(self.keepalive_factor * 2, _MAX_KEEPALIVE_FACTOR)


async def _wait_gone(connections: Sequence[ClientConnection]) -> None:
    staying = [connection.gone for connection in connections if not connection.gone.done()]
    if staying:
        await asyncio.wait(staying, timeout=_CLOSE_GRACE_S)


class ClientStream:
    """A streaming call: ``async with channel.stream(path) as call``, then ``send``, ``done_sending``, ``async for``.

    Leaving the ``async with`` block before the server has ended the call cancels it.
    """

    def __init__(self, channel: Channel, path: str, timeout: float | None, metadata: Headers) -> None:
        self._channel = channel
        self._path = path
        self._timeout = timeout
        self._metadata = metadata
        self._call: ClientStreaming | None = None

    async def __aenter__(self) -> ClientStream:
        self._call = await self._channel.open_stream(self._path, self._timeout, self._metadata)
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if not self.call.finished:
            self.call.cancel()

    @property
    def call(self) -> ClientStreaming:
        assert self._call is not None, "use `async with channel.stream(...)`"
        return self._call

    async def send(self, body: bytes) -> None:
        """Send one message, waiting for flow control if necessary. Raises RpcError."""
        await self.call.send(body)

    def done_sending(self) -> None:
        """Half-close the stream."""
        self.call.done_sending()

    def cancel(self) -> None:
        """Cancel the call if it has not ended."""
        if not self.call.finished:
            self.call.cancel()

    def __aiter__(self) -> ClientStream:
        return self

    async def __anext__(self) -> bytes:
        """Return the next message. Raises RpcError if the call fails, and StopAsyncIteration at status OK."""
        return await self.call.__anext__()

    async def initial_metadata(self) -> list[tuple[str, bytes | str]]:
        """Wait for the server's initial metadata and return it. It is empty if the call ended without any."""
        call = self.call
        if call.initial is None and not call.finished:
            if call.headers is None:
                call.headers = call.connection.loop.create_future()
            await asyncio.shield(call.headers)
        return decode_metadata(call.initial.fields) if call.initial is not None else []

    @property
    def trailing_metadata(self) -> list[tuple[str, bytes | str]]:
        """The metadata that came with the status; empty before the end."""
        trailers = self.call.trailers
        return trailing_metadata(trailers.fields) if trailers is not None else []


def _is_silent_refusal(error: BaseException, connection: ClientConnection | None) -> bool:
    """Return whether a server accepted the connection, and then closed or reset it without a TLS alert."""
    if connection is None:  # The TLS handshake did not finish.
        return isinstance(error, ConnectionResetError | BrokenPipeError)
    return isinstance(error, ConnectionError) and connection.dropped_unanswered
