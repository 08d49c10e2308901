"""The connection to one endpoint, opened on demand and replaced when it stops responding.

A frozen server keeps its connections open but never responds. A call on such a connection uses up its timeout, and a
write is left with an unknown outcome. So when a call times out and nothing was received on the connection since the
call began, the connection is *retired*: existing calls may finish, and new calls open another one. Opening waits for
the server's half of the HTTP/2 handshake, which a frozen server does not send. The next call therefore fails within the
connect timeout, and is known not to have been executed.

An overloaded server looks the same, and a TLS handshake costs it as much as dozens of calls. If each timeout caused a
handshake, its clients would keep it overloaded. So a connection that has just replaced another is *probed* instead: new
calls wait until the server has answered a health check on it. Only if that fails is the connection retired too.
A TLS connection to a machine that is still reachable (see `slow_peer`) is always probed, and for longer. For the same
reason, a handshake continues in the background after the call that started it has given up.
"""

import asyncio
from collections.abc import AsyncIterator
from typing import Final

from plasmacloud.base.tls import ClientTls
from plasmacloud.client.endpoints import Endpoint
from plasmacloud.rpc.client.channel import Channel, ClientStream
from plasmacloud.rpc.limits import ChannelOptions
from plasmacloud.rpc.status import Execution, Metadata, RpcError, StatusCode

_HEALTH_CHECK: Final = "/grpc.health.v1.Health/Check"
_TLS_HANDSHAKE_S: Final = 20.0
_RECENT_S: Final = 30.0
"""A connection is probed instead of retired if the endpoint was already silent within this time."""


class _Wire:
    """A channel and the number of calls that use it."""

    def __init__(self, channel: Channel) -> None:
        self.channel = channel
        self.calls = 0
        self.questions = 0  # the pending calls of `LinkStream.ask`
        self.retired = False
        self.probe: asyncio.Task[None] | None = None
        self.heard_at = float("-inf")  # loop time of the last answer


class Link:
    """Makes calls to one endpoint."""

    def __init__(self, endpoint: Endpoint, *, connect_timeout: float, tls: ClientTls | None = None) -> None:
        self.endpoint = endpoint
        self._tls = tls
        self._options = ChannelOptions(
            connect_timeout_s=connect_timeout, tls_handshake_timeout_s=max(connect_timeout, _TLS_HANDSHAKE_S)
        )
        self._wire = self._new_wire()
        self._silent_at = float("-inf")
        self._closing: set[asyncio.Task[None]] = set()

    @property
    def connected(self) -> bool:
        """Whether the connection is open, and not suspected of being unresponsive."""
        return self._wire.channel.connected and self._wire.probe is None

    async def call(self, path: str, body: bytes, *, connect_within: float, timeout: float, metadata: Metadata) -> bytes:
        """Make a unary call. Times are in seconds, and ``timeout`` includes connecting. Raises `RpcError`."""
        loop = asyncio.get_running_loop()
        if self._wire.probe is not None:
            waited_s = await self._wait_for_probe(self._wire.probe, min(connect_within, timeout))
            connect_within, timeout = connect_within - waited_s, timeout - waited_s
        began = loop.time()
        wire = self._wire
        wire.calls += 1
        try:
            if not wire.channel.connected:
                await wire.channel.connect(min(connect_within, timeout))
                timeout = began + timeout - loop.time()
                if timeout <= 0:
                    raise self._connect_timeout()
            answer = await wire.channel.unary(path, body, timeout=timeout, metadata=metadata)
            wire.heard_at = loop.time()
            return answer
        except RpcError as error:
            if error.executed is Execution.ANSWERED:
                wire.heard_at = loop.time()
            elif error.executed is Execution.UNKNOWN and wire.heard_at < began:
                self._suspect(wire)
            raise
        finally:
            self._release(wire)

    async def stream(self, path: str, body: bytes, *, timeout: float, metadata: Metadata = ()) -> AsyncIterator[bytes]:
        """Make a server-streaming call, waiting up to ``timeout`` seconds for each message. Raises `RpcError`."""
        call = await self.open(path, connect_within=timeout, metadata=metadata)
        try:
            await call.send(body)
            call.done_sending()
            while (message := await call.receive(timeout)) is not None:
                yield message
        finally:
            call.close()

    async def open(self, path: str, *, connect_within: float, metadata: Metadata = ()) -> "LinkStream":
        """Open a bidirectional stream, which the caller must close. Raises `RpcError`."""
        if self._wire.probe is not None:
            connect_within -= await self._wait_for_probe(self._wire.probe, connect_within)
        wire = self._wire
        wire.calls += 1
        try:
            if not wire.channel.connected:
                await wire.channel.connect(connect_within)
            call = wire.channel.stream(path, metadata=metadata)
            await call.__aenter__()
            return LinkStream(self, wire, call)
        except BaseException:
            self._release(wire)
            raise

    async def close(self) -> None:
        """Close the connection. In-flight calls fail."""
        if (probe := self._wire.probe) is not None:
            probe.cancel()
            await asyncio.wait([probe])
        await asyncio.gather(self._wire.channel.close(), *self._closing)

    def _new_wire(self) -> _Wire:
        return _Wire(Channel(self.endpoint.host, self.endpoint.port, options=self._options, tls=self._tls))

    def _connect_timeout(self) -> RpcError:
        message = f"timed out connecting to {self.endpoint}"
        return RpcError(StatusCode.DEADLINE_EXCEEDED, message, executed=Execution.NOT_EXECUTED)

    def _suspect(self, wire: _Wire) -> None:
        """Keep new calls off a connection that has not responded."""
        if wire.retired or wire.probe is not None:
            return
        if not wire.channel.connected:
            return
        before, self._silent_at = self._silent_at, asyncio.get_running_loop().time()
        if self._silent_at < before + _RECENT_S or self._is_slow(wire):
            wire.probe = asyncio.create_task(self._probe(wire))
        else:
            self._retire(wire)

    async def _probe(self, wire: _Wire) -> None:
        """Retire the connection unless the server responds on it. An error response also shows that it runs."""
        wire.calls += 1
        loop = asyncio.get_running_loop()
        deadline_s = loop.time() + _TLS_HANDSHAKE_S
        try:
            while not await self._responds(wire):
                if not wire.channel.connected:
                    return  # The channel reconnects by itself, and remembers the silence.
                if loop.time() >= deadline_s or not self._is_slow(wire):
                    self._retire(wire)
                    return
                await asyncio.sleep(self._options.backoff_initial_s)
        finally:
            wire.probe = None
            self._release(wire)

    async def _responds(self, wire: _Wire) -> bool:
        try:
            await wire.channel.unary(_HEALTH_CHECK, b"", timeout=self._options.connect_timeout_s)
        except RpcError as error:
            return error.executed is Execution.ANSWERED
        return True

    def _is_slow(self, wire: _Wire) -> bool:
        return self._tls is not None and wire.channel.is_reachable

    async def _wait_for_probe(self, probe: asyncio.Task[None], within: float) -> float:
        """Return the seconds for which the caller had to wait. Raises `RpcError` after ``within`` seconds."""
        loop = asyncio.get_running_loop()
        began = loop.time()
        await asyncio.wait([probe], timeout=within)
        waited_s = loop.time() - began
        if not probe.done() or probe.cancelled() or waited_s >= within:
            raise self._connect_timeout()
        return waited_s

    def _retire(self, wire: _Wire) -> None:
        if not wire.retired:
            wire.retired = True
            self._wire = self._new_wire()

    def _release(self, wire: _Wire) -> None:
        """Count a call as finished, and close a retired channel after its last call."""
        wire.calls -= 1
        if wire.retired and wire.calls == 0:
            self._close_soon(wire)

    def _close_soon(self, wire: _Wire) -> None:
        task = asyncio.create_task(wire.channel.close())
        self._closing.add(task)
        task.add_done_callback(self._closing.discard)


class LinkStream:
    """A bidirectional stream, open until `close`. Its methods raise `RpcError`."""

    def __init__(self, link: Link, wire: _Wire, call: ClientStream) -> None:
        self._link = link
        self._wire = wire
        self._call = call
        self._closed = False

    async def send(self, body: bytes) -> None:
        """Send one message, waiting for flow control if necessary."""
        await self._call.send(body)

    def done_sending(self) -> None:
        """Half-close the stream."""
        self._call.done_sending()

    async def receive(self, within: float) -> bytes | None:
        """Return the next message, or None if the stream ended normally. A timeout raises DEADLINE_EXCEEDED."""
        try:
            async with asyncio.timeout(within):
                message = await anext(self._call)
            self._wire.heard_at = asyncio.get_running_loop().time()
            return message
        except StopAsyncIteration:
            return None
        except TimeoutError:
            raise RpcError(
                StatusCode.DEADLINE_EXCEEDED, "timed out waiting for the next message", executed=Execution.UNKNOWN
            ) from None

    async def ask(self, path: str, body: bytes, *, within: float, metadata: Metadata = ()) -> bytes:
        """Make a unary call on the stream's connection, to check that the connection is alive."""
        self._wire.questions += 1
        try:
            answer = await self._wire.channel.unary(path, body, timeout=within, metadata=metadata)
        finally:
            self._wire.questions -= 1
        self._wire.heard_at = asyncio.get_running_loop().time()
        return answer

    @property
    def is_being_asked(self) -> bool:
        return self._wire.questions > 0

    @property
    def heard_at(self) -> float:
        """The loop time of the last response to any call on this connection."""
        return self._wire.heard_at

    def close(self, *, silent: bool = False) -> None:
        """End the call. ``silent`` marks the connection as unresponsive, so that new calls avoid it."""
        if self._closed:
            return
        self._closed = True
        self._call.cancel()
        if silent:
            self._link._suspect(self._wire)
        self._link._release(self._wire)
