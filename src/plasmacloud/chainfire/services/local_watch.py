"""In-process watches, used by the lock and election services to wait for a key.

A call that waits for a lock costs only an entry in the hub (`mvcc.watch_hub`): no stream, no timer, and no request to
the leader.
"""

import asyncio
from collections.abc import Callable, Iterable

from plasmacloud.chainfire.mvcc.events import Selection
from plasmacloud.chainfire.mvcc.watch_hub import Watch, WatchHub
from plasmacloud.rpc.proto import rpc_pb2
from plasmacloud.rpc.proto.kv_pb2 import Event
from plasmacloud.rpc.status import RpcError


class LocalWatch(Watch):
    """A one-shot watch that completes the future ``heard``, which several watches may share."""

    __slots__ = ("heard",)

    def __init__(self, selection: Selection, start_revision: int, heard: "asyncio.Future[list[Event]]") -> None:
        super().__init__(selection, start_revision)
        self.heard = heard


class LocalWatches:
    """A member's in-process watches, scheduled by `WatchService`."""

    def __init__(self, hub: WatchHub, wake: Callable[[], None]) -> None:
        self._hub = hub
        self._wake = wake
        self._waiting: set[asyncio.Future[list[Event]]] = set()
        self._ended: RpcError | None = None

    async def next_events(self, selections: Iterable[Selection], after: int) -> list[Event]:
        """Return the next events of any selection after revision ``after``, in whole revisions.

        An empty list means that the history was compacted, so the caller must reread the keys. Raises `RpcError` if
        this member has stopped serving watches.
        """
        if self._ended is not None:
            raise self._ended
        heard: asyncio.Future[list[Event]] = asyncio.get_running_loop().create_future()
        watches = [LocalWatch(selection, after + 1, heard) for selection in selections]
        self._waiting.add(heard)
        try:
            for watch in watches:
                self._hub.open(watch)
            self._wake()
            return await heard
        finally:
            self._waiting.discard(heard)
            for watch in watches:
                self._hub.close(watch)

    def serve(self, watch: LocalWatch) -> None:
        """Deliver the next batch to a ready watch."""
        batch = self._hub.read(watch)
        if batch is not None and not watch.heard.done():
            watch.heard.set_result(list(rpc_pb2.WatchResponse.FromString(b"".join(batch.parts)).events))

    def fail(self, error: RpcError, *, for_good: bool) -> None:
        """Fail all current waiters and, with ``for_good``, all future ones."""
        if for_good:
            self._ended = error
        for heard in self._waiting:
            if not heard.done():
                heard.set_exception(error)
