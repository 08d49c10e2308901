"""The ``etcdserverpb.Watch`` service.

Any member serves watches from its own applied state. The hub (`mvcc.watch_hub`) knows each watch's next events, and a
stream (`watch_stream`) knows how much its client can take. This module schedules them for at most a few milliseconds
per event loop iteration, so that writes and heartbeats never wait for watchers.

Ready watches take turns. A slow client falls behind and receives larger batches, without starving the others.
"""

import asyncio
import random
from functools import partial

from plasmacloud.base.logging import get_logger
from plasmacloud.base.waiting import until_tick_s
from plasmacloud.chainfire.replica.replica import Replica
from plasmacloud.chainfire.replica.waiters import NO_LEADER
from plasmacloud.chainfire.services.auth_check import Access
from plasmacloud.chainfire.services.auth_watch import WatchRights
from plasmacloud.chainfire.services.cluster import parse
from plasmacloud.chainfire.services.local_watch import LocalWatch, LocalWatches
from plasmacloud.chainfire.services.watch_stream import ClientWatch, WatchCounter, WatchLimits, WatchStream
from plasmacloud.rpc.proto import rpc_pb2
from plasmacloud.rpc.server.service import ServiceTable, StreamCall, status_of
from plasmacloud.rpc.status import RpcError, StatusCode

PROGRESS_S = 600.0
"""The idle time after which a watch with ``progress_notify`` gets a notification."""
LEAVING = "chainfire: the member is shutting down or restarting; continue at another member"
UNREADABLE = "chainfire: this member cannot read its history; continue at another member"
_BUDGET_S = 0.002
_POLL_S = 0.1
_IDLE_POLL_S = 0.5
_LEADERLESS_TIMEOUTS = 3

log = get_logger("chainfire")


class WatchService:
    """A member's implementation of ``etcdserverpb.Watch``."""

    def __init__(
        self,
        replica: Replica,
        access: Access | None = None,
        *,
        limits: WatchLimits | None = None,
        progress_s: float = PROGRESS_S,
    ) -> None:
        self._replica = replica
        self._access = access or Access(replica)
        self._users = replica.machine.users
        self._rights_as_of = self._access.as_of
        self._store = replica.machine.store
        self._hub = replica.machine.store.watches
        self._hub.wake = self._wake
        self._loop = asyncio.get_running_loop()
        self.local = LocalWatches(self._hub, self._wake)
        self._allowance = WatchCounter(limits or WatchLimits())
        self._progress_s = progress_s * random.uniform(1.0, 1.1)  # jitter between members
        self._progress_at = 0.0
        self._streams: dict[WatchStream, None] = {}
        self._asking: dict[WatchStream, None] = {}  # streams with a pending progress request
        self._scheduled = False
        self._polling = False
        self._led_at = 0.0
        self._leaving = False

    def register(self, table: ServiceTable) -> None:
        """Register the service's RPCs."""
        table.stream("/etcdserverpb.Watch/Watch", self._watch)

    async def _watch(self, call: StreamCall) -> None:
        needs_leader = dict(call.metadata).get("hasleader") == "true"
        if needs_leader and not self._replica.leader_id and not self._replica.between_leaders:
            raise RpcError(StatusCode.UNAVAILABLE, NO_LEADER)
        if self._leaving:
            raise RpcError(StatusCode.UNAVAILABLE, LEAVING)
        rights = WatchRights(
            self._users, partial(self._access.identify, call), partial(self._access.outlasts_token, call)
        )
        stream = WatchStream(call, self._store, self._allowance, rights, self._wake, needs_leader=needs_leader)
        self._streams[stream] = None
        self._start_polling()
        try:
            call.send_headers()
            async for body in call:
                stream.handle(parse(rpc_pb2.WatchRequest, body))
                if stream.asks_progress:
                    self._asking[stream] = None
                await stream.outlet.room()
            if stream.watches or stream.asks_progress:
                await stream.ended  # a client that half-closes the stream keeps its watches
            await stream.outlet.room()
        finally:
            del self._streams[stream]
            self._asking.pop(stream, None)
            stream.close()

    def end(self) -> None:
        """End all watches at shutdown or for a snapshot. Clients resume elsewhere from the last revision they saw."""
        self._leaving = True
        self.local.fail(RpcError(StatusCode.UNAVAILABLE, LEAVING), for_good=True)
        for stream in list(self._streams):
            stream.end(RpcError(StatusCode.UNAVAILABLE, LEAVING))

    # -- turns -----------------------------------------------------------------------------------------------------

    def _wake(self) -> None:
        if not self._scheduled:
            self._scheduled = True
            self._loop.call_soon(self._turn)

    def _turn(self) -> None:
        self._scheduled = False
        try:
            self._dispatch()
        except Exception:  # end the watches, or they would hang forever
            log.error("cannot read the history; ending all watches", exc_info=True)
            self.local.fail(RpcError(StatusCode.UNAVAILABLE, UNREADABLE), for_good=False)
            for stream in list(self._streams):
                stream.end(RpcError(StatusCode.UNAVAILABLE, UNREADABLE))

    def _dispatch(self) -> None:
        """Deliver applied changes to their watches for a few milliseconds, and reschedule the rest."""
        hub = self._hub
        if self._rights_as_of != (as_of := self._access.as_of):
            self._rights_as_of = as_of
            for stream in list(self._streams):
                stream.end_forbidden()
        until = self._loop.time() + _BUDGET_S
        is_all = hub.advance()
        while self._loop.time() < until:
            if (watch := hub.take()) is not None:
                if isinstance(watch, LocalWatch):
                    self.local.serve(watch)
                else:
                    assert isinstance(watch, ClientWatch)
                    self._serve(watch)
            elif is_all:
                break
            else:
                is_all = hub.advance()
        for stream in list(self._asking):
            stream.answer_progress()
            if not stream.asks_progress:
                del self._asking[stream]
        if hub.has_ready or not is_all:
            self._wake()

    def _serve(self, watch: ClientWatch) -> None:
        stream = watch.stream
        if stream.outlet.is_full:
            stream.held.append(watch)
            return
        try:
            batch = self._hub.read(watch)
            if batch is not None:
                stream.deliver(watch, batch)
        except Exception as error:  # noqa: BLE001 - fail only this stream
            stream.end(status_of(error, stream.call.path))

    # -- time ------------------------------------------------------------------------------------------------------

    def _start_polling(self) -> None:
        if not self._polling:
            self._polling = True
            self._led_at = self._loop.time()
            self._progress_at = self._led_at + self._progress_s
            self._loop.call_later(_POLL_S, self._poll)

    def _poll(self) -> None:
        """End streams that require a leader if there is none, and send due progress notifications."""
        if not self._streams:
            self._polling = False
            return
        now = self._loop.time()
        is_idle = self._replica.leader_id and now + 2 * _IDLE_POLL_S < self._progress_at
        self._loop.call_later(wait_s := until_tick_s(_IDLE_POLL_S) if is_idle else _POLL_S, self._poll)
        if self._replica.leader_id:
            self._led_at = now + max(0.0, wait_s - _POLL_S)  # The leader may last until the next look.
        elif now - self._led_at > _LEADERLESS_TIMEOUTS * self._replica.config.election_timeout_s:
            for stream in [stream for stream in self._streams if stream.needs_leader]:
                stream.end(RpcError(StatusCode.UNAVAILABLE, NO_LEADER))
        if now >= self._progress_at:
            self._progress_at = now + self._progress_s
            for stream in self._streams:
                stream.notify_progress()
