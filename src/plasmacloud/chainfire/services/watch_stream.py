"""One gRPC stream of watches, with flow control at the pace of its client.

As in etcd (``api/v3rpc/watch.go``), IDs are unique within a stream, a watch is confirmed before its first event, and a
cancelled watch gives a reason. https://etcd.io/docs/v3.5/learning/api/#watch-api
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
"""The watch ID in responses that concern no watch, or all watches of a stream."""
EMPTY_RANGE = "mvcc: watcher range is empty"
ID_IN_USE = "mvcc: duplicate watch ID provided on the WatchStream"

log = get_logger("chainfire")


class WatchLimits(msgspec.Struct, frozen=True):
    """The limits on clients' watches."""

    per_connection: int = 10_000
    """The maximum number of watches across all streams of a connection."""
    per_member: int = 200_000
    """The maximum number of watches of all clients: about 200 MB."""
    stall_s: float = 600.0
    """How long a client may stop reading while it has pending events."""


class WatchCounter:
    """The watch counts per connection and per member, checked against `WatchLimits`."""

    def __init__(self, limits: WatchLimits) -> None:
        self.limits = limits
        self.total = 0
        self._by_connection: dict[object, int] = {}

    def refusal(self, connection: object) -> str:
        """Return why this connection may open no more watches, or an empty string if it may."""
        if self._by_connection.get(connection, 0) >= self.limits.per_connection:
            return f"chainfire: too many watches on this connection, {self.limits.per_connection} are allowed"
        if self.total >= self.limits.per_member:
            return f"chainfire: too many watches on this member, {self.limits.per_member} are allowed"
        return ""

    def count(self, connection: object, change: int) -> None:
        """Add ``change``, which may be negative, to a connection's watch count."""
        self.total += change
        left = self._by_connection.get(connection, 0) + change
        if left:
            self._by_connection[connection] = left
        else:
            self._by_connection.pop(connection, None)


class ClientWatch(Watch):
    """A watch that a client created on a stream."""

    __slots__ = ("fragment", "id", "progress_notify", "start_revision", "stream", "told")

    def __init__(self, stream: "WatchStream", watch_id: int, selection: Selection, request: WatchCreateRequest) -> None:
        super().__init__(selection, request.start_revision)
        self.stream = stream
        self.id = watch_id
        self.start_revision = request.start_revision
        self.fragment = request.fragment
        self.progress_notify = request.progress_notify
        self.told = False  # got an event since the last progress notification was due


def frame(pieces: Iterable[bytes]) -> bytes:
    """Join the pieces of a message and add the gRPC length prefix."""
    body = b"".join(pieces)
    return PREFIX.pack(0, len(body)) + body


class SendQueue:
    """An ordered send queue to one client. Under backpressure messages wait, and ``on_room`` is called after."""

    def __init__(self, call: StreamCall, stall_s: float, on_room: Callable[[], None]) -> None:
        self._call = call
        self._stall_s = stall_s
        self._on_room = on_room
        self._waiting: deque[bytes] = deque()
        self._task: asyncio.Task[None] | None = None

    @property
    def is_full(self) -> bool:
        """Whether the client is applying backpressure."""
        return self._task is not None

    def send(self, framed: bytes) -> None:
        """Send a message that already has its gRPC length prefix."""
        call = self._call
        if self._must_wait():
            self._waiting.append(framed[PREFIX_BYTES:])
        elif not call.done:
            as_it_is = call.head.answer_encoding is None
            call.connection.send_data(call, framed if as_it_is else call.pack(framed[PREFIX_BYTES:]))

    def send_large(self, pieces: list[bytes]) -> None:
        """Send a message in pieces, because joining a large one would block the event loop."""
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
        """Wait until all queued messages have been sent."""
        while self._task is not None:
            await asyncio.wait([self._task])

    async def _send_waiting(self) -> None:
        call = self._call
        try:
            while self._waiting:
                async with asyncio.timeout(self._stall_s):
                    await call.send(self._waiting.popleft())
        except TimeoutError:
            log.warning(
                "closing a watch stream because its client stopped reading", peer=call.peer, seconds=self._stall_s
            )
            call.connection.send_reset(call, ErrorCode.ENHANCE_YOUR_CALM)
            call.on_reset(ErrorCode.ENHANCE_YOUR_CALM)
        except RpcError:
            return  # the call has ended, and its handler knows
        finally:
            self._task = None
        self._on_room()

    def close(self) -> None:
        """Stop sending and drop the queued messages."""
        if self._task is not None:
            self._task.cancel()
        self._waiting.clear()


class WatchStream:
    """The watches of one call. ``held`` are ready watches that wait for the backpressure to end."""

    def __init__(
        self,
        call: StreamCall,
        store: MvccStore,
        allowance: WatchCounter,
        rights: WatchRights,
        wake: Callable[[], None],
        *,
        needs_leader: bool,
    ) -> None:
        self.call = call
        self.needs_leader = needs_leader
        self.watches: dict[int, ClientWatch] = {}
        self.held: list[ClientWatch] = []
        self.outlet = SendQueue(call, allowance.limits.stall_s, self._on_room)
        self._store = store
        self._hub = store.watches
        self._allowance = allowance
        self._rights = rights
        self._wake = wake
        self._next_id = 0
        self._asked: deque[int] = deque()  # the revision at each pending progress request
        self.ended: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    # -- requests --------------------------------------------------------------------------------------------------

    def handle(self, request: rpc_pb2.WatchRequest) -> None:
        """Handle one client request. As in etcd, unknown request types are ignored."""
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
        """Cancel the watches on keys that the client may no longer read after a change of users or roles."""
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
        """Send a batch of events to the client, or cancel the watch if its revision is compacted."""
        if batch.compacted:
            self._remove(watch)
            self._answer(WatchResponse(watch_id=watch.id, canceled=True, compact_revision=batch.compacted), revision=0)
            return
        watch.told = True
        parts = batch.parts
        if len(parts) == 1:
            if batch.message is None or batch.message[0] != watch.id:  # most share an ID: their stream's first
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
        """Whether a progress request is pending."""
        return bool(self._asked)

    def answer_progress(self) -> None:
        """Answer each progress request once all watches have reached the revision at which it arrived."""
        while self._asked:
            asked = self._asked[0]
            watches = self.watches.values()
            reached = min(map(self._hub.progress, watches), default=self._store.revision)
            if reached < asked or any(watch.start_revision > reached for watch in watches):
                return
            self._asked.popleft()
            self._answer(WatchResponse(watch_id=NO_WATCH), revision=reached)

    def notify_progress(self) -> None:
        """Send a progress notification to each idle watch that has ``progress_notify``."""
        for watch in self.watches.values():
            if watch.progress_notify and not watch.told and not self.outlet.is_full:
                reached = self._hub.progress(watch)
                if reached >= max(watch.start_revision, self._hub.revision):
                    self._answer(WatchResponse(watch_id=watch.id), revision=reached)
            watch.told = False

    # -- shutdown --------------------------------------------------------------------------------------------------

    def _on_room(self) -> None:
        held, self.held = self.held, []
        for watch in held:
            self._hub.put_back(watch)
        self._wake()

    def end(self, error: RpcError) -> None:
        """End the call from the server side with this status."""
        self.call.finish(error.code, error.message)
        self.call.end_with(error)
        if not self.ended.done():
            self.ended.set_result(None)

    def close(self) -> None:
        """Release the stream's watches after the call has ended."""
        self.outlet.close()
        for watch in list(self.watches.values()):
            self._remove(watch)
