"""Whose turn it is in a queue of keys: who was created first, of those that are left.

Keys that are put later come behind the others. So one look at the oldest keys will do for a thousand turns, and of all
that happens only deletions count: a queue of ten thousand costs nobody more than one of two.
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
"""So many are known of a queue."""
AGAIN = "chainfire: the history was compacted meanwhile; ask again, the place in the queue is kept"


class QueuedCaller(NamedTuple):
    """Waits for the turn of one life of a key: that which began with this revision."""

    created: int
    turn: "asyncio.Future[int | None]"


class QueueTurns:
    """Of one queue, while somebody waits at this member."""

    def __init__(self, store: MvccStore, watches: LocalWatches, prefix: bytes) -> None:
        self._store = store
        self._watches = watches
        self._prefix = prefix
        self._deletions = Selection(prefix, range_end(prefix_end(prefix)), puts=False)
        self._waiting: dict[bytes, list[QueuedCaller]] = {}  # by their keys
        self._oldest: dict[bytes, int] = {}  # key -> the revision that created it, the first at the head
        self._seen = 0  # all deletions up to here
        self._first_since = 0
        self._following: asyncio.Task[None] | None = None

    @property
    def is_idle(self) -> bool:
        """Whether nobody waits."""
        return not self._waiting

    async def wait(self, key: bytes, created: int) -> int | None:
        """Wait until this key, which was created in that revision, is the first.

        Returns the revision that made it that, or an older one if it was at once; None when it is deleted, or was.
        Raises `RpcError` when this member cannot tell any more.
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
            self._tell_first()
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
                    self._oldest = await self._look()
                self._tell_first()
                events = await self._watches.next_events([self._deletions], self._seen)
                if not events:
                    raise RpcError(StatusCode.UNAVAILABLE, AGAIN)
                for event in events:
                    self._deleted(event.kv.key, event.kv.mod_revision)
        except Exception as error:  # noqa: BLE001 - whoever waits has to hear of it
            self._following = None
            self._fail(status_of(error, f"the queue {self._prefix!r}"))

    async def _look(self) -> dict[bytes, int]:
        """The oldest keys, in slices where there are many in all."""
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
            while not query.step():  # noqa: ASYNC110 - it waits for nobody, others have their turns
                await asyncio.sleep(0)
            return {kv.key: kv.create_revision for kv in RangeResponse.FromString(query.body()).kvs}
        finally:
            query.close()

    def _deleted(self, key: bytes, revision: int) -> None:
        self._seen = revision
        if self._oldest.get(key, revision) < revision:  # else it was put again before the last look
            del self._oldest[key]
            self._first_since = revision
        for waiter in self._waiting.get(key, ()):
            if waiter.created < revision:
                _tell(waiter, None)

    def _tell_first(self) -> None:
        for key, created in islice(self._oldest.items(), 1):
            for waiter in self._waiting.get(key, ()):
                if waiter.created == created:
                    _tell(waiter, self._first_since)

    def _fail(self, error: RpcError) -> None:
        for waiter in chain.from_iterable(self._waiting.values()):
            if not waiter.turn.done():
                waiter.turn.set_exception(error)

    def _remove(self, key: bytes, waiter: QueuedCaller) -> None:
        self._waiting[key].remove(waiter)
        if not self._waiting[key]:
            del self._waiting[key]


def _tell(waiter: QueuedCaller, since: int | None) -> None:
    if not waiter.turn.done():
        waiter.turn.set_result(since)
