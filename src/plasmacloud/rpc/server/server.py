"""The gRPC server: listeners, connection tracking and graceful shutdown."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Coroutine
from functools import partial
from operator import itemgetter
from typing import Any, Protocol

import msgspec

from plasmacloud.base.logging import get_logger
from plasmacloud.base.tls import ServerTls
from plasmacloud.base.waiting import until_tick_s
from plasmacloud.rpc.deadlines import DeadlineWheel
from plasmacloud.rpc.limits import Limits
from plasmacloud.rpc.peer.log_filter import OncePerReason
from plasmacloud.rpc.rate_limited_log import RateLimitedLog
from plasmacloud.rpc.segment_size import avoid_jumbo_frames
from plasmacloud.rpc.server.connection import ServerConnection
from plasmacloud.rpc.server.read_scheduler import ReadScheduler
from plasmacloud.rpc.server.service import ServiceTable
from plasmacloud.rpc.server.tls_plaintext import answer_plaintext
from plasmacloud.rpc.tls_listener import TlsListener, bind
from plasmacloud.rpc.web import WebTable

log = get_logger("rpc")

_BACKLOG = 1024
_CHECK_INTERVAL_S = 1.0
_FAST_CHECK_INTERVAL_S = 0.1
_FULL_WARNING_INTERVAL_S = 10.0
_PAUSED_S = 3.0  # this much time between two checks means that the process did not run


class ServedConnection(Protocol):
    """An HTTP/1.1 or HTTP/2 connection, as the server sees it."""

    peer: str
    requests: int
    bytes_received: int
    bytes_sent: int
    streams: Any

    def check(self, now_s: float) -> None:
        """Close the connection if one of its timeouts has expired."""

    @property
    def held_bytes(self) -> int:
        """The memory used by incomplete requests and unread responses."""

    def close_to_free_memory(self, reason: str) -> None:
        """Close the connection because the server is over its memory limit."""

    def drain(self) -> None:
        """Finish the requests in flight, accept no new ones, and close."""

    def abort(self) -> None:
        """Close at once."""


class Counters(msgspec.Struct):
    """Server-wide counters. `Server.totals` adds the counts of connections that are still open."""

    connections: int = 0
    connections_refused: int = 0
    requests: int = 0
    bytes_received: int = 0
    bytes_sent: int = 0
    refused: int = 0
    """Calls refused with REFUSED_STREAM: overload, or too many unread answers."""
    shed: int = 0
    """Calls refused with RESOURCE_EXHAUSTED under load, without reading their bodies."""
    closed_for_memory: int = 0
    """Connections closed as the largest consumers when the server exceeded its memory limit."""
    throttled: int = 0
    """The number of times that a connection was queued by the `read_scheduler`."""

    def add(self, connection: ServedConnection) -> None:
        self.requests += connection.requests
        self.bytes_received += connection.bytes_received
        self.bytes_sent += connection.bytes_sent


class Server:
    """Serves one ServiceTable on one or more addresses, within ``limits`` per connection."""

    def __init__(self, services: ServiceTable, *, limits: Limits | None = None, web: WebTable | None = None) -> None:
        """``web`` serves plain HTTP/1.1 and HTTP/2 requests on the same port. Without it, only gRPC is served."""
        self.services = services
        self.web = web
        self.counters = Counters()
        self.limits = limits if limits is not None else Limits()
        self.closing = False
        self.overloaded = False
        """While set, new calls are refused with REFUSED_STREAM: clients know they were not executed."""
        self._next_full_warning_s = 0.0
        self.noted = RateLimitedLog(time.monotonic)
        self.held_bytes = 0
        """The memory held by all connections at the last check; see `Limits.max_held_bytes`."""
        self.connections: set[ServedConnection] = set()
        self.local_ends = 0
        """Client ends of in-process connections (`rpc.gateway.local_channel`), which count as connections too.

        Each uses a file descriptor of its own.
        """
        self.wheel: DeadlineWheel
        self.turns: ReadScheduler
        self._listeners: list[asyncio.Server | TlsListener] = []
        self._tasks: set[asyncio.Task[None]] = set()
        self._idle: asyncio.Event = asyncio.Event()
        self._check_timer: asyncio.TimerHandle | None = None
        self._checked_s = float("inf")
        self._logged = OncePerReason()

    async def start(self, host: str, port: int, *, tls: ServerTls | None = None) -> tuple[str, int]:
        """Listen on an address and return it; port 0 picks a free port. May be called for several addresses.

        With ``tls``, this address accepts only TLS connections. Raises OSError if the address cannot be bound.
        """
        loop = asyncio.get_running_loop()
        if not self._listeners:
            self.wheel = DeadlineWheel(loop)
            self.turns = ReadScheduler(loop.call_soon, loop.time)
            self._check_timer = loop.call_later(_CHECK_INTERVAL_S, self._check_connections)
        if tls is not None:
            sockets = await bind(host, port, backlog=_BACKLOG)
            secured = TlsListener(
                sockets, tls, partial(ServerConnection, self), on_refused=self._refused, to_plaintext=answer_plaintext
            )
            self._listeners.append(secured)
            return secured.address
        listener = await loop.create_server(partial(ServerConnection, self), host, port, backlog=_BACKLOG)
        self._listeners.append(listener)
        avoid_jumbo_frames(listener.sockets)
        address = listener.sockets[0].getsockname()
        return address[0], address[1]

    def _refused(self, address: str, reason: str) -> None:
        if self._logged.is_new(address.rpartition(":")[0], reason):
            log.warning("TLS handshake with a client failed", address=address, reason=reason)

    async def close(self, grace: float) -> None:
        """Stop accepting connections, and let calls in flight finish for up to ``grace`` seconds.

        Calls that are still running then are cancelled, and their connections closed.
        """
        if self.closing:
            return
        self.closing = True
        for listener in self._listeners:
            listener.close()
            if isinstance(listener, TlsListener):
                await listener.wait_closed()
        if self._check_timer is not None:
            self._check_timer.cancel()
        self._note_idle()
        for connection in list(self.connections):
            connection.drain()
        try:
            async with asyncio.timeout(grace):
                await self._idle.wait()
        except TimeoutError:
            log.info("closing with calls in flight", connections=len(self.connections))
        for connection in list(self.connections):
            connection.abort()
        for task in list(self._tasks):
            task.cancel()
        if self._tasks:
            await asyncio.wait(list(self._tasks), timeout=1.0)
        try:
            async with asyncio.timeout(1.0):
                await self._idle.wait()
        except TimeoutError:
            log.warning("connections did not close", connections=len(self.connections))
        if self._listeners:
            self.wheel.close()

    def _check_connections(self) -> None:
        loop = asyncio.get_running_loop()
        closely = self.held_bytes > self.limits.max_held_bytes // 2
        self._check_timer = loop.call_later(
            _FAST_CHECK_INTERVAL_S if closely else until_tick_s(_CHECK_INTERVAL_S), self._check_connections
        )
        now_s = loop.time()
        paused = now_s - self._checked_s > _PAUSED_S
        self._checked_s = float("inf") if paused else now_s
        if paused:
            return  # what the clients have sent meanwhile is read first, and the next check is never skipped
        for connection in list(self.connections):
            try:
                connection.check(now_s)
            except Exception:  # one failing connection must not prevent checking the others
                log.error("connection timeout check failed", exc_info=True)
                connection.abort()
        self._close_largest()

    def _close_largest(self) -> None:
        """Close the connections that hold the most memory until the total is within the limit."""
        held = [(connection.held_bytes, connection) for connection in self.connections]
        self.held_bytes = sum([size for size, _ in held])
        excess = self.held_bytes - self.limits.max_held_bytes
        if excess <= 0:
            return
        for size, connection in sorted(held, key=itemgetter(0), reverse=True):
            self.counters.closed_for_memory += 1
            reason = f"server memory limit exceeded: clients hold {self.held_bytes} bytes, this connection {size}"
            log.warning(
                "closing connection: client buffers exceed the memory limit", bytes=size, all_bytes=self.held_bytes
            )
            connection.close_to_free_memory(reason)
            excess -= size
            if excess <= 0:
                break

    def totals(self) -> Counters:
        """Return the counters of all connections so far, including open ones."""
        totals = msgspec.structs.replace(self.counters, throttled=self.turns.throttled)
        totals.shed += self.web.shed if self.web is not None else 0
        for connection in self.connections:
            totals.add(connection)
        return totals

    def admit(self, connection: ServedConnection) -> bool:
        """Register a new connection. Return False if there are too many or the server is closing."""
        full = len(self.connections) + self.local_ends >= self.limits.max_connections
        if full and (now_s := asyncio.get_running_loop().time()) >= self._next_full_warning_s:
            log.warning(
                "too many connections: new ones are refused", peer=connection.peer, limit=self.limits.max_connections
            )
            self._next_full_warning_s = now_s + _FULL_WARNING_INTERVAL_S
        admitted = not full and not self.closing
        self.counters.connections += 1
        self.counters.connections_refused += not admitted
        self.connections.add(connection)
        self._idle.clear()
        return admitted

    def succeed(self, connection: ServedConnection, successor: ServedConnection) -> None:
        """Replace a connection object when another protocol takes over its socket."""
        self.connections.add(successor)
        self.connections.discard(connection)

    def dismiss(self, connection: ServedConnection) -> None:
        if connection in self.connections:
            self.counters.add(connection)
            self.connections.discard(connection)
        self._note_idle()

    def _note_idle(self) -> None:
        if not self.connections:
            self._idle.set()

    def spawn(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        """Run a handler's coroutine; the server keeps it alive and cancels it when it closes."""
        task = asyncio.get_running_loop().create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task
