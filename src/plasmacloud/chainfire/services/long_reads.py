"""A scheduler for reads longer than one slice. Together they get a few milliseconds per event loop iteration.

One callback per read would be fair too, but a hundred clients listing everything, as they do after an outage, would
make each iteration a hundred slices long and delay heartbeats. Only the oldest few advance at a time, because a read
holds its partial result in memory and pins its revision.
"""

import asyncio
from collections import deque

from plasmacloud.chainfire.mvcc.errors import RpcRefusal
from plasmacloud.chainfire.mvcc.range_query import RangeQuery
from plasmacloud.chainfire.mvcc.slices import SLICE_KEYS, Work
from plasmacloud.chainfire.replica.waiters import TOO_MANY_REQUESTS
from plasmacloud.rpc.server.routes import Call
from plasmacloud.rpc.status import StatusCode

BUDGET_S = 0.005
PARK_TIMEOUT_S = 5.0
"""How long a read may wait for its client to consume earlier large replies. It pins its revision meanwhile."""
_POLL_S = 0.01
ADVANCING = 8
MAX_WAITING = 1024

LongRead = Work[bytes] | Work[list[bytes]]
"""Sliced work that returns the reply body, or its pieces if it may be large."""


def query_work(query: RangeQuery) -> Work[list[bytes]]:
    """Wrap a started query as sliced work that returns the reply in pieces. Closing the work closes the query."""
    work = _steps(query)
    next(work)  # an unstarted generator would skip its `finally` when closed
    return work


def _steps(query: RangeQuery) -> Work[list[bytes]]:
    try:
        yield 0
        while not query.step():
            yield SLICE_KEYS
        return query.pieces()
    finally:
        query.close()


class LongReads:
    """A member's queue of long reads."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._reads: deque[tuple[Call, LongRead]] = deque()  # the oldest first
        self._scheduled = False
        # with deadlines; their clients are still reading large replies
        self._parked: list[tuple[float, Call, LongRead]] = []

    def __len__(self) -> int:
        return len(self._reads) + len(self._parked)

    def add(self, call: Call, work: LongRead) -> None:
        """Continue started work one slice at a time, and answer the call with its result."""
        if len(self) >= MAX_WAITING:
            work.close()
            call.fail(StatusCode.RESOURCE_EXHAUSTED, TOO_MANY_REQUESTS)
            return
        call.on_cancel = work.close  # release its memory and its pinned revision at once
        self._reads.append((call, work))
        self._schedule()

    def _schedule(self) -> None:
        if not self._scheduled:
            self._scheduled = True
            self._loop.call_soon(self._turn)

    def _turn(self) -> None:
        """Give each of the oldest reads one slice, round-robin, until the time budget is spent."""
        self._scheduled = False
        reads = self._reads
        until = self._loop.time() + BUDGET_S
        advanced: list[tuple[Call, LongRead]] = []
        for _ in range(min(ADVANCING, len(reads))):
            call, work = reads.popleft()
            if call.occupied:
                self._park(call, work)
            elif not self._advance(call, work):
                advanced.append((call, work))
            if self._loop.time() >= until:
                break
        before = [reads.popleft() for _ in range(min(ADVANCING - len(advanced), len(reads)))]
        reads.extendleft(reversed(before + advanced))
        if reads:
            self._schedule()

    def _park(self, call: Call, work: LongRead) -> None:
        if not self._parked:
            self._loop.call_later(_POLL_S, self._poll_parked)
        self._parked.append((self._loop.time() + PARK_TIMEOUT_S, call, work))

    def _poll_parked(self) -> None:
        """Resume the parked reads that can continue, and fail those that have timed out."""
        now, parked = self._loop.time(), self._parked
        self._parked = []
        for until, call, work in parked:
            if call.done:
                work.close()
            elif not call.occupied:
                self._reads.append((call, work))
            elif now < until:
                self._parked.append((until, call, work))
            else:
                work.close()
                call.on_cancel = None
                call.fail(StatusCode.RESOURCE_EXHAUSTED, TOO_MANY_REQUESTS)
        if self._parked:
            self._loop.call_later(_POLL_S, self._poll_parked)
        if self._reads:
            self._schedule()

    def _advance(self, call: Call, work: LongRead) -> bool:
        """Run one slice of a read and return whether it has finished."""
        if call.done:
            work.close()
            return True
        left = SLICE_KEYS
        try:
            while left > 0:
                left -= next(work)
        except StopIteration as done:
            call.on_cancel = None
            (call.reply if isinstance(done.value, bytes) else call.reply_in_pieces)(done.value)
        except RpcRefusal as refusal:
            call.on_cancel = None
            call.fail(refusal.code, refusal.message)
        except Exception as error:  # noqa: BLE001 - fail only this call, not the replica
            call.on_cancel = None
            call.fail_with(error)
        else:
            return False
        return True
