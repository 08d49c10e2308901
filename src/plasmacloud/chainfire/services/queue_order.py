"""Tracking of the first key in a lock or election queue: the oldest one that still exists.

New keys always queue behind existing ones. So one read of the oldest keys covers a thousand handovers, and only
deletions have to be watched. A queue of ten thousand costs each waiter no more than a queue of two.
"""

import asyncio
from itertools import chain, islice
from typing import NamedTuple

from plasmacloud.base.keys import prefix_end
from plasmacloud.chainfire.mvcc.events import Selection
from plasmacloud.chainfire.mvcc.range_query import RangeQuery, range_end
from plasmacloud.chainfire.mvcc.store import MvccStore
from plasmacloud.chainfire.services.local_watch import LocalWatches
from plasmacloud.rpc.proto.kv_pb2 import KeyValue
from plasmacloud.rpc.proto.rpc_pb2 import RangeRequest, RangeResponse
from plasmacloud.rpc.server.service import status_of
from plasmacloud.rpc.status import RpcError, StatusCode

OLDEST = 1000
"""The number of oldest keys that are cached per queue."""
AGAIN = "chainfire: the history was compacted meanwhile; retry, the position in the queue is kept"


class QueuedCaller(NamedTuple):
    """A caller that waits for the key created at revision ``created`` to become first."""

    created: int
    turn: "asyncio.Future[int | None]"


class QueueOrder:
    """The order of one queue, tracked while it has waiters on this member."""

    def __init__(self, store: MvccStore, watches: LocalWatches, prefix: bytes) -> None:
        self._store = store
        self._watches = watches
        self._prefix = prefix
        self._deletions = Selection(prefix, range_end(prefix_end(prefix)), puts=False)
        self._waiting: dict[bytes, list[QueuedCaller]] = {}  # by their keys
        self._oldest: dict[bytes, int] = {}  # key -> create revision, oldest first
        self._seen = 0  # deletions are processed up to this revision
        self._first_since = 0
        self._following: asyncio.Task[None] | None = None

    @property
    def is_idle(self) -> bool:
        return not self._waiting

    async def wait(self, key: bytes, created: int) -> int | None:
        """Wait until the key, created at revision ``created``, is first in the queue.

        Returns the revision at which it became first (an older one if it already was), or None if the key is deleted.
        Raises `RpcError` if this member can no longer follow the queue.
        """
        record = self._store.newest_record(key)
        if record is None or KeyValue.FromString(record).create_revision != created:
            return None
        loop = asyncio.get_running_loop()
        waiter = QueuedCaller(created, loop.create_future())
        self._waiting.setdefault(key, []).append(waiter)
        if self._following is None:
            self._oldest, self._seen = {}, self._store.revision
            self._following = loop.create_task(self._follow())
        else:
            self._wake_first()
        try:
            return await waiter.turn
        finally:
            self._remove(key, waiter)
            if not self._waiting and self._following is not None:
                self._following.cancel()
                self._following = None

    async def _follow(self) -> None:
        try:
            while True:
                if not self._oldest:
                    self._oldest = await self._read_oldest()
                self._wake_first()
                events = await self._watches.next_events([self._deletions], self._seen)
                if not events:
                    raise RpcError(StatusCode.UNAVAILABLE, AGAIN)
                for event in events:
                    self._deleted(event.kv.key, event.kv.mod_revision)
        except Exception as error:  # noqa: BLE001 - every waiter must get the error
            self._following = None
            self._fail(status_of(error, f"the queue {self._prefix!r}"))

    async def _read_oldest(self) -> dict[bytes, int]:
        """Read the oldest keys, in slices if the queue is long."""
        request = RangeRequest(
            key=self._prefix,
            range_end=prefix_end(self._prefix),
            sort_target=RangeRequest.CREATE,
            sort_order=RangeRequest.ASCEND,
            limit=OLDEST,
            keys_only=True,
        )
        query = RangeQuery(self._store, request, self._store.revision)
        try:
            while not query.step():  # noqa: ASYNC110 - this only yields to other tasks
                await asyncio.sleep(0)
            return {kv.key: kv.create_revision for kv in RangeResponse.FromString(query.body()).kvs}
        finally:
            query.close()

    def _deleted(self, key: bytes, revision: int) -> None:
        self._seen = revision
        if self._oldest.get(key, revision) < revision:  # else it was re-created before the last read
            del self._oldest[key]
            self._first_since = revision
        for waiter in self._waiting.get(key, ()):
            if waiter.created < revision:
                _wake(waiter, None)

    def _wake_first(self) -> None:
        for key, created in islice(self._oldest.items(), 1):
            for waiter in self._waiting.get(key, ()):
                if waiter.created == created:
                    _wake(waiter, self._first_since)

    def _fail(self, error: RpcError) -> None:
        for waiter in chain.from_iterable(self._waiting.values()):
            if not waiter.turn.done():
                waiter.turn.set_exception(error)

    def _remove(self, key: bytes, waiter: QueuedCaller) -> None:
        self._waiting[key].remove(waiter)
        if not self._waiting[key]:
            del self._waiting[key]


def _wake(waiter: QueuedCaller, since: int | None) -> None:
    if not waiter.turn.done():
        waiter.turn.set_result(since)
