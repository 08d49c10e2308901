"""The connection to one endpoint: opened when needed, and replaced when it went silent.

A frozen server keeps its connections open and never answers. A call that finds out costs its whole time, and for a
write the knowledge of its outcome; so once a call timed out on a connection that gave no sign of life since the call
began, the connection is *retired*: calls on it may finish, new ones open another. Opening one includes the server's
half of the HTTP/2 handshake, which a frozen server does not send, so the next call learns within the time limit for
connecting that nobody is there, and that it was not executed.
"""

import asyncio
from collections.abc import AsyncIterator

from plasmacloud.base.tls import ClientTls
from plasmacloud.client.endpoints import Endpoint
from plasmacloud.rpc.client.channel import Channel, ClientStream
from plasmacloud.rpc.limits import ChannelOptions
from plasmacloud.rpc.status import Execution, Metadata, RpcError, StatusCode


class _Wire:
    """One channel and who is using it."""

    def __init__(self, channel: Channel) -> None:
        self.channel = channel
        self.calls = 0
        self.retired = False
        self.heard_at = float("-inf")  # loop time of the last answer


class Link:
    """Calls to one endpoint."""

    def __init__(self, endpoint: Endpoint, *, connect_timeout: float, tls: ClientTls | None = None) -> None:
        self.endpoint = endpoint
        self._tls = tls
        self._options = ChannelOptions(connect_timeout_s=connect_timeout)
        self._wire = self._new_wire()
        self._closing: set[asyncio.Task[None]] = set()

    @property
    def connected(self) -> bool:
        """Whether a call would leave at once."""
        return self._wire.channel.connected

    async def call(self, path: str, body: bytes, *, connect_within: float, timeout: float, metadata: Metadata) -> bytes:
        """One unary call. Times in seconds from now; ``timeout`` includes connecting. Raises `RpcError`."""
        loop = asyncio.get_running_loop()
        began = loop.time()
        wire = self._wire
        wire.calls += 1
        try:
            if not wire.channel.connected:
                await wire.channel.connect(min(connect_within, timeout))
                timeout = began + timeout - loop.time()
                if timeout <= 0:
                    raise RpcError(
                        StatusCode.DEADLINE_EXCEEDED,
                        f"no connection to {self.endpoint} in time",
                        executed=Execution.NOT_EXECUTED,
                    )
            answer = await wire.channel.unary(path, body, timeout=timeout, metadata=metadata)
            wire.heard_at = loop.time()
            return answer
        except RpcError as error:
            if error.executed is Execution.ANSWERED:
                wire.heard_at = loop.time()
            elif error.executed is Execution.UNKNOWN and wire.heard_at < began:
                self._retire(wire)
            raise
        finally:
            self._release(wire)

    async def stream(self, path: str, body: bytes, *, timeout: float, metadata: Metadata = ()) -> AsyncIterator[bytes]:
        """One call that is answered by many messages; ``timeout`` seconds for each. Raises `RpcError`."""
        call = await self.open(path, connect_within=timeout, metadata=metadata)
        try:
            await call.send(body)
            call.done_sending()
            while (message := await call.receive(timeout)) is not None:
                yield message
        finally:
            call.close()

    async def open(self, path: str, *, connect_within: float, metadata: Metadata = ()) -> "LinkStream":
        """A call of many messages in both directions; close it. Raises `RpcError`."""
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
        """Close the connection; calls under way fail."""
        await asyncio.gather(self._wire.channel.close(), *self._closing)

    def _new_wire(self) -> _Wire:
        return _Wire(Channel(self.endpoint.host, self.endpoint.port, options=self._options, tls=self._tls))

    def _retire(self, wire: _Wire) -> None:
        if not wire.retired:
            wire.retired = True
            self._wire = self._new_wire()

    def _release(self, wire: _Wire) -> None:
        """One call less uses it."""
        wire.calls -= 1
        if wire.retired and wire.calls == 0:
            self._close_soon(wire)

    def _close_soon(self, wire: _Wire) -> None:
        task = asyncio.create_task(wire.channel.close())
        self._closing.add(task)
        task.add_done_callback(self._closing.discard)


class LinkStream:
    """A call of many messages in both directions, until `close`. All of it raises `RpcError`."""

    def __init__(self, link: Link, wire: _Wire, call: ClientStream) -> None:
        self._link = link
        self._wire = wire
        self._call = call
        self._closed = False

    async def send(self, body: bytes) -> None:
        """One message; waits while the server is slower than we are."""
        await self._call.send(body)

    def done_sending(self) -> None:
        """No further message follows."""
        self._call.done_sending()

    async def receive(self, within: float) -> bytes | None:
        """The next message; None when the server has ended the call well. Silence raises DEADLINE_EXCEEDED."""
        try:
            async with asyncio.timeout(within):
                message = await anext(self._call)
            self._wire.heard_at = asyncio.get_running_loop().time()
            return message
        except StopAsyncIteration:
            return None
        except TimeoutError:
            raise RpcError(
                StatusCode.DEADLINE_EXCEEDED, "silent in the middle of an answer", executed=Execution.UNKNOWN
            ) from None

    async def ask(self, path: str, body: bytes, *, within: float, metadata: Metadata = ()) -> bytes:
        """A unary call on the same connection: an answer proves that it lives."""
        answer = await self._wire.channel.unary(path, body, timeout=within, metadata=metadata)
        self._wire.heard_at = asyncio.get_running_loop().time()
        return answer

    @property
    def heard_at(self) -> float:
        """Loop time of the last answer on this connection, to whichever call."""
        return self._wire.heard_at

    def close(self, *, silent: bool = False) -> None:
        """End the call. ``silent``: the connection gave no sign of life; new calls open another."""
        if self._closed:
            return
        self._closed = True
        self._call.cancel()
        if silent:
            self._link._retire(self._wire)
        self._link._release(self._wire)
