"""Connects the real store client to a `MemoryStore`, over a route that can be slow or cut.

Only the HTTP/2 channel is replaced. Retries, deadlines, leases, watches, mirrors and elections are production code.
As with TCP, a cut route delays messages, so a request can take effect after its caller has given up.
"""

import asyncio
import random
from collections import deque
from collections.abc import Callable
from typing import NamedTuple, Self, cast

from plasmacloud.chainfire.mvcc.errors import RpcRefusal
from plasmacloud.chainfire.mvcc.watch_hub import Watch
from plasmacloud.client.client import DEFAULT_TIMEOUT_S, Client
from plasmacloud.client.endpoints import Endpoint
from plasmacloud.client.link import Link, _Wire
from plasmacloud.client.watch import SILENCE_S
from plasmacloud.rpc.client.channel import Channel
from plasmacloud.rpc.proto import rpc_pb2
from plasmacloud.rpc.status import Execution, Metadata, RpcError, StatusCode
from plasmacloud.sim.cloud.store import MemoryStore

_RETRANSMIT_S = 0.2


class RequestDelay:
    """Holds back the Nth request of a client for a few seconds, so that rivals and faults fall between two requests.

    Most delays count only the writes that follow a read, because what was read may be outdated by then.
    """

    def __init__(self, rng: random.Random) -> None:
        self._counts_all, self._has_read = rng.random() < 0.3, False
        self._count, self._lasts_s = int((40 if self._counts_all else 8) ** rng.random()), rng.uniform(0.5, 3.0)
        self.on_begin: Callable[[], object] = lambda: None

    async def before_request(self, method: str) -> None:
        counts, self._has_read = self._counts_all or (self._has_read and method != "Range"), method == "Range"
        self._count -= counts
        if counts and not self._count:
            self.on_begin()
            await asyncio.sleep(self._lasts_s)


class Route(NamedTuple):
    """The path between one client and the store. Without a delay, a call returns without yielding to the loop."""

    is_open: Callable[[], bool] = lambda: True
    delay_s: Callable[[], float] = float
    request_delay: RequestDelay | None = None


class StoreClient(Client):
    """A client of a store in memory."""

    def __init__(self, store: MemoryStore, route: Route | None = None, *, timeout: float = DEFAULT_TIMEOUT_S) -> None:
        super().__init__("store.invalid:1", timeout=timeout, rng=random.Random(0))
        self.store = store
        endpoint = self._caller.pool.states[0].endpoint
        self._caller._links[endpoint] = _Link(endpoint, store, route or Route())


class _Link(Link):
    def __init__(self, endpoint: Endpoint, store: MemoryStore, route: Route) -> None:
        self._store, self._route = store, route
        super().__init__(endpoint, connect_timeout=2.0)

    def _new_wire(self) -> _Wire:
        return _Wire(cast(Channel, _Channel(self._store, self._route)))


def _connection_lost() -> RpcError:
    return RpcError(StatusCode.UNAVAILABLE, "the connection was lost", executed=Execution.UNKNOWN)


class _Channel:
    def __init__(self, store: MemoryStore, route: Route) -> None:
        self.store, self.route = store, route
        self._boot = 0

    @property
    def connected(self) -> bool:
        return self._boot == self.store.boots

    async def connect(self, within_s: float) -> None:
        while not self.route.is_open():
            if within_s <= 0:
                raise RpcError(StatusCode.DEADLINE_EXCEEDED, "timed out connecting", executed=Execution.NOT_EXECUTED)
            await asyncio.sleep(min(within_s, 1.0))
            within_s -= 1.0
        if not self.store.is_running:
            raise RpcError(StatusCode.UNAVAILABLE, "connection refused", executed=Execution.NOT_EXECUTED)
        self._boot = self.store.boots

    async def close(self) -> None:
        self._boot = 0

    def stream(self, _path: str, *, metadata: Metadata) -> "_WatchStream":
        return _WatchStream(self)

    async def unary(self, path: str, body: bytes, *, timeout: float, metadata: Metadata = ()) -> bytes:
        method = path.rpartition("/")[2]
        if self.route.request_delay is not None:
            await self.route.request_delay.before_request(method)
        loop, boot = asyncio.get_running_loop(), self._boot
        outcome: asyncio.Future[bytes | RpcError] = loop.create_future()

        def finish(result: bytes | RpcError) -> None:
            if not outcome.done():
                outcome.set_result(result)

        def time_out() -> None:
            finish(RpcError(StatusCode.DEADLINE_EXCEEDED, "the call timed out", executed=Execution.UNKNOWN))

        def execute() -> None:
            result: bytes | RpcError
            try:
                is_intact = self.connected and boot == self._boot
                result = self.store.execute(method, body) if is_intact else _connection_lost()
            except RpcRefusal as refusal:
                result = RpcError(refusal.code, refusal.message)
            self._transmit(lambda: finish(result), self.route.delay_s())

        self._transmit(execute, self.route.delay_s())
        timer = loop.call_later(timeout, time_out)
        try:
            if isinstance(reply := await outcome, RpcError):
                raise reply
            return reply
        finally:
            timer.cancel()

    def _transmit(self, arrive: Callable[[], None], delay_s: float = 0.0) -> None:
        if delay_s or (self.connected and not self.route.is_open()):
            asyncio.get_running_loop().call_later(delay_s or _RETRANSMIT_S, self._transmit, arrive)
        else:
            arrive()


class _WatchStream:
    def __init__(self, channel: _Channel) -> None:
        self._channel, self._store, self._route = channel, channel.store, channel.route
        self._loop = asyncio.get_running_loop()
        self._responses: deque[tuple[float, bytes | None]] = deque()  # with their times of arrival
        self._changed = asyncio.Event()
        self._watch: Watch | None = None

    async def __aenter__(self) -> Self:
        return self

    async def send(self, body: bytes) -> None:
        if not self._channel.connected:
            raise _connection_lost()
        if self._watch is None:
            self._watch = self._store.open_watch(rpc_pb2.WatchRequest.FromString(body).create_request, self._deliver)
        else:
            self._store.report_progress(self._watch)

    def cancel(self) -> None:
        if self._watch is not None:
            self._store.close_watch(self._watch)

    def _deliver(self, response: bytes | None) -> None:
        """Queue a response. This runs in the process that changed the store."""
        self._responses.append((self._loop.time() + self._route.delay_s(), response))
        if len(self._responses) == 1 and not self._loop.is_closed():
            self._loop.call_soon_threadsafe(self._changed.set)

    async def __anext__(self) -> bytes:
        while not self._responses:
            self._changed.clear()
            # The client calls again after about `SILENCE_S`, so later expiries need no timer yet.
            if (expiry_in_s := self._store.next_expiry_s - self._store.clock()) <= 2 * SILENCE_S:
                self._loop.call_later(max(0.0, expiry_in_s), self._store.expire_leases)
            await self._changed.wait()
        if (wait_s := self._responses[0][0] - self._loop.time()) > 0:
            await asyncio.sleep(wait_s)
        while not self._route.is_open():  # noqa: ASYNC110 - TCP polls too
            await asyncio.sleep(_RETRANSMIT_S)
        if (response := self._responses.popleft()[1]) is None:
            raise _connection_lost()
        return response
