"""One stream of watches: requests in, answers out, at the pace of its client.

As etcd has it (``api/v3rpc/watch.go``): ids are unique on a stream, a watch is confirmed before its first event, and a
watch that ends says why. https://etcd.io/docs/v3.5/learning/api/#watch-api
"""

import asyncio
from collections import deque
from collections.abc import Callable, Iterable

import msgspec

from plasmacloud.base.logging import get_logger
from plasmacloud.chainfire.mvcc.encoding import signed
from plasmacloud.chainfire.mvcc.errors import COMPACTED
from plasmacloud.chainfire.mvcc.events import Selection
from plasmacloud.chainfire.mvcc.feed import EventBatch
from plasmacloud.chainfire.mvcc.range_query import range_end
from plasmacloud.chainfire.mvcc.store import MvccStore
from plasmacloud.chainfire.mvcc.watch_hub import Watch
from plasmacloud.chainfire.services.auth_watch import WatchRights
from plasmacloud.rpc.grpc_framing import PREFIX, PREFIX_BYTES
from plasmacloud.rpc.h2.errors import ErrorCode
from plasmacloud.rpc.proto import rpc_pb2
from plasmacloud.rpc.proto.rpc_pb2 import WatchCreateRequest, WatchResponse
from plasmacloud.rpc.server.service import StreamCall
from plasmacloud.rpc.status import RpcError

_FRAGMENT = b"\x38\x01"  # WatchResponse.fragment

NO_WATCH = -1
"""The id in answers that are about no watch, or about all of a stream."""
EMPTY_RANGE = "mvcc: watcher range is empty"
ID_IN_USE = "mvcc: duplicate watch ID provided on the WatchStream"

log = get_logger("chainfire")


class WatchLimits(msgspec.Struct, frozen=True):
    """What clients may."""

    per_connection: int = 10_000
    """Watches on all streams of a connection."""
    per_member: int = 200_000
    """Of all clients: some 200 MB."""
    stall_s: float = 600.0
    """How long a client may read nothing while there is something for it."""


class Allowance:
    """How many watches there are, by connection."""

    def __init__(self, limits: WatchLimits) -> None:
        self.limits = limits
        self.total = 0
        self._by_connection: dict[object, int] = {}

    def refusal(self, connection: object) -> str:
        """Why this connection may have no more; empty: it may."""
        if self._by_connection.get(connection, 0) >= self.limits.per_connection:
            return f"chainfire: too many watches on this connection, {self.limits.per_connection} are allowed"
        if self.total >= self.limits.per_member:
            return f"chainfire: too many watches on this member, {self.limits.per_member} are allowed"
        return ""

    def count(self, connection: object, change: int) -> None:
        """There are more, or less."""
        self.total += change
        left = self._by_connection.get(connection, 0) + change
        if left:
            self._by_connection[connection] = left
        else:
            self._by_connection.pop(connection, None)


class ClientWatch(Watch):
    """A watch of a client."""

    __slots__ = ("fragment", "id", "progress_notify", "start_revision", "stream", "told")

    def __init__(self, stream: "WatchStream", watch_id: int, selection: Selection, request: WatchCreateRequest) -> None:
        super().__init__(selection, request.start_revision)
        self.stream = stream
        self.id = watch_id
        self.start_revision = request.start_revision
        self.fragment = request.fragment
        self.progress_notify = request.progress_notify
        self.told = False  # of an event, since the last progress notification was due


def frame(pieces: Iterable[bytes]) -> bytes:
    """A message in pieces as it travels."""
    body = b"".join(pieces)
    return PREFIX.pack(0, len(body)) + body


class Outlet:
    """Messages to one client, in order. While it takes no more they wait, and ``on_room`` is called when it does."""

    def __init__(self, call: StreamCall, stall_s: float, on_room: Callable[[], None]) -> None:
        self._call = call
        self._stall_s = stall_s
        self._on_room = on_room
        self._waiting: deque[bytes] = deque()
        self._task: asyncio.Task[None] | None = None

    @property
    def is_full(self) -> bool:
        """Whether it is better to send nothing more for now."""
        return self._task is not None

    def send(self, framed: bytes) -> None:
        """Send a message that is framed."""
        call = self._call
        if self._must_wait():
            self._waiting.append(framed[PREFIX_BYTES:])
        elif not call.done:
            as_it_is = call.head.answer_encoding is None
            call.connection.send_data(call, framed if as_it_is else call.pack(framed[PREFIX_BYTES:]))

    def send_large(self, pieces: list[bytes]) -> None:
        """Send a message that is not put together: that would take as long as it is large."""
        call = self._call
        if self._must_wait():
            self._waiting.append(b"".join(pieces))
        elif not call.done:
            size = sum(map(len, pieces))
            call.connection.send_pieces(call, [PREFIX.pack(0, size), *pieces], PREFIX_BYTES + size)

    def _must_wait(self) -> bool:
        if self._task is None and self._call.queued_bytes > self._call.connection.send_buffer_bytes:
            self._task = asyncio.get_running_loop().create_task(self._send_waiting())
        return self._task is not None

    async def room(self) -> None:
        """Wait until the client has taken what waits."""
        while self._task is not None:
            await asyncio.wait([self._task])

    async def _send_waiting(self) -> None:
        call = self._call
        try:
            while self._waiting:
                async with asyncio.timeout(self._stall_s):
                    await call.send(self._waiting.popleft())
        except TimeoutError:
            log.warning("watches ended: the client does not read", peer=call.peer, seconds=self._stall_s)
            call.connection.send_reset(call, ErrorCode.ENHANCE_YOUR_CALM)
            call.on_reset(ErrorCode.ENHANCE_YOUR_CALM)
        except RpcError:
            return  # the call has ended, and its handler knows
        finally:
            self._task = None
        self._on_room()

    def close(self) -> None:
        """Nothing more is sent."""
        if self._task is not None:
            self._task.cancel()
        self._waiting.clear()


class WatchStream:
    """The watches of one call. ``held``: those that are ready and wait for room."""

    def __init__(
        self,
        call: StreamCall,
        store: MvccStore,
        allowance: Allowance,
        rights: WatchRights,
        wake: Callable[[], None],
        *,
        needs_leader: bool,
    ) -> None:
        self.call = call
        self.needs_leader = needs_leader
        self.watches: dict[int, ClientWatch] = {}
        self.held: list[ClientWatch] = []
        self.outlet = Outlet(call, allowance.limits.stall_s, self._on_room)
        self._store = store
        self._hub = store.watches
        self._allowance = allowance
        self._rights = rights
        self._wake = wake
        self._next_id = 0
        self._asked: deque[int] = deque()  # revisions as of which progress was asked for
        self.ended: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    # -- requests --------------------------------------------------------------------------------------------------

    def handle(self, request: rpc_pb2.WatchRequest) -> None:
        """One request of the client; what is none of them is ignored, as etcd does."""
        kind = request.WhichOneof("request_union")
        if kind == "create_request":
            self._create(request.create_request)
        elif kind == "cancel_request":
            watch = self.watches.get(request.cancel_request.watch_id)
            if watch is not None:
                self._remove(watch)
                self._answer(WatchResponse(watch_id=watch.id, canceled=True))
        elif kind == "progress_request":
            self._asked.append(self._store.revision)
            self._wake()

    def _create(self, request: WatchCreateRequest) -> None:
        filters = set(request.filters)
        selection = Selection(
            request.key or b"\0",
            range_end(request.range_end),
            puts=WatchCreateRequest.NOPUT not in filters,
            deletes=WatchCreateRequest.NODELETE not in filters,
            prev_kv=request.prev_kv,
        )
        reason = self._rights.refusal(selection) or self._refusal(request, selection)
        reason = reason or self._allowance.refusal(self.call.connection)
        if reason:
            self._answer(WatchResponse(watch_id=NO_WATCH, created=True, canceled=True, cancel_reason=reason))
            return
        watch = ClientWatch(self, request.watch_id or self._free_id(), selection, request)
        self.watches[watch.id] = watch
        self._allowance.count(self.call.connection, 1)
        self._answer(WatchResponse(watch_id=watch.id, created=True))
        self._hub.open(watch)
        self._wake()

    def _refusal(self, request: WatchCreateRequest, selection: Selection) -> str:
        if request.start_revision < 0:
            return COMPACTED.message
        if selection.end and selection.key >= selection.end:
            return EMPTY_RANGE
        return ID_IN_USE if request.watch_id in self.watches and request.watch_id else ""

    def end_forbidden(self) -> None:
        """The users have changed: end the watches of keys that the client may not read any more."""
        for watch in list(self.watches.values()):
            if reason := self._rights.loss(watch.selection):
                self._remove(watch)
                self._answer(WatchResponse(watch_id=watch.id, canceled=True, cancel_reason=reason))

    def _free_id(self) -> int:
        while self._next_id in self.watches:
            self._next_id += 1
        self._next_id += 1
        return self._next_id - 1

    def _remove(self, watch: ClientWatch) -> None:
        del self.watches[watch.id]
        self._hub.close(watch)
        self._allowance.count(self.call.connection, -1)

    # -- answers ---------------------------------------------------------------------------------------------------

    def _answer(self, response: WatchResponse, revision: int | None = None) -> None:
        header = self._store.header.field(self._store.revision if revision is None else revision)
        self.outlet.send(frame((header, response.SerializeToString())))

    def deliver(self, watch: ClientWatch, batch: EventBatch) -> None:
        """Tell the client what its watch has got."""
        if batch.compacted:
            self._remove(watch)
            self._answer(WatchResponse(watch_id=watch.id, canceled=True, compact_revision=batch.compacted), revision=0)
            return
        watch.told = True
        parts = batch.parts
        if len(parts) == 1:
            if batch.message is None or batch.message[0] != watch.id:  # most have the same: the first of their stream
                batch.message = watch.id, frame((self._front(watch, batch), *parts))
            self.outlet.send(batch.message[1])
        elif watch.fragment:
            for part in parts[:-1]:
                self.outlet.send(frame((self._front(watch, batch), _FRAGMENT, part)))
            self.outlet.send(frame((self._front(watch, batch), parts[-1])))
        else:
            self.outlet.send_large([self._front(watch, batch), *parts])

    def _front(self, watch: ClientWatch, batch: EventBatch) -> bytes:
        header = self._store.header.field(batch.last)
        return header + b"\x10" + signed(watch.id) if watch.id else header

    @property
    def asks_progress(self) -> bool:
        """Whether the client waits for word on how far its watches are."""
        return bool(self._asked)

    def answer_progress(self) -> None:
        """Tell how far all watches are, if somebody asked and they are as far as the store was then."""
        while self._asked:
            asked = self._asked[0]
            watches = self.watches.values()
            reached = min(map(self._hub.progress, watches), default=self._store.revision)
            if reached < asked or any(watch.start_revision > reached for watch in watches):
                return
            self._asked.popleft()
            self._answer(WatchResponse(watch_id=NO_WATCH), revision=reached)

    def notify_progress(self) -> None:
        """Tell those watches how far they are that wanted to know, and have heard nothing for a while."""
        for watch in self.watches.values():
            if watch.progress_notify and not watch.told and not self.outlet.is_full:
                reached = self._hub.progress(watch)
                if reached >= max(watch.start_revision, self._hub.revision):
                    self._answer(WatchResponse(watch_id=watch.id), revision=reached)
            watch.told = False

    # -- its end ---------------------------------------------------------------------------------------------------

    def _on_room(self) -> None:
        held, self.held = self.held, []
        for watch in held:
            self._hub.put_back(watch)
        self._wake()

    def end(self, error: RpcError) -> None:
        """End the call with this status, for a reason that is not its client's."""
        self.call.finish(error.code, error.message)
        self.call.end_with(error)
        if not self.ended.done():
            self.ended.set_result(None)

    def close(self) -> None:
        """The call has ended."""
        self.outlet.close()
        for watch in list(self.watches.values()):
            self._remove(watch)
