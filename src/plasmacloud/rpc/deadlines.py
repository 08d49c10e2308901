"""Deadlines of very many calls without a timer or a task per call.

Calls that expire within the same tick share one bucket; a finished call leaves its bucket with one dict operation.
A call expires up to one tick late, never early. One timer serves all buckets, and skips those that have become empty.
"""

from __future__ import annotations

import asyncio
import heapq
from typing import Final, Protocol

from plasmacloud.base.logging import get_logger

log = get_logger("rpc")

TICK_S: Final = 0.005


class Expiring(Protocol):
    """An object that `DeadlineWheel` can expire."""

    def on_deadline(self) -> None:
        """Handle the deadline. Called at most once, on the event loop."""


Bucket = dict[Expiring, None]


class DeadlineWheel:
    """Calls grouped in buckets by expiry tick. A call that finishes must remove itself from its bucket."""

    __slots__ = ("_buckets", "_loop", "_ticks", "_timer")

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._buckets: dict[int, Bucket] = {}
        self._ticks: list[int] = []  # a heap of the keys of `_buckets`
        self._timer: asyncio.TimerHandle | None = None

    def add(self, call: Expiring, deadline_s: float) -> Bucket:
        """Schedule ``call`` to expire at loop time ``deadline_s``, and return its bucket."""
        tick = int(deadline_s / TICK_S) + 1
        bucket = self._buckets.get(tick)
        if bucket is None:
            bucket = self._buckets[tick] = {}
            heapq.heappush(self._ticks, tick)
            if self._ticks[0] == tick:
                self._set_timer()
        bucket[call] = None
        return bucket

    def _set_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        ticks = self._ticks
        self._timer = self._loop.call_at(ticks[0] * TICK_S, self._expire, ticks[0]) if ticks else None

    def _expire(self, tick: int) -> None:
        ticks, last_due = self._ticks, max(tick, int(self._loop.time() / TICK_S))
        while ticks and (ticks[0] <= last_due or not self._buckets[ticks[0]]):
            bucket = self._buckets.pop(heapq.heappop(ticks))
            while bucket:
                call, _ = bucket.popitem()
                try:
                    call.on_deadline()
                except Exception:  # otherwise the rest of the bucket would never expire
                    log.error("deadline handler failed", exc_info=True)
        self._set_timer()

    def close(self) -> None:
        self._buckets.clear()
        self._ticks.clear()
        self._set_timer()
