"""Query execution on threads, in two lanes, so that slow queries cannot hold up quick ones or exhaust memory."""

import asyncio
import contextlib
from collections import defaultdict
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Final, TypeVar

from msgspec.structs import replace

from plasmacloud.base.shared_budget import SharedBudget
from plasmacloud.flaredb.errors import MetricsError, RegionUnavailable, TooManySamples
from plasmacloud.flaredb.node.query_memory import SMALL_SAMPLES
from plasmacloud.flaredb.node.rollup_coverage import RollupCoverage
from plasmacloud.flaredb.node.router import RegionRouter
from plasmacloud.flaredb.promql.reader import SampleSource
from plasmacloud.flaredb.storage.commands import Selection
from plasmacloud.flaredb.storage.region_data import HISTOGRAM_AS_SAMPLES, SERIES_AS_SAMPLES
from plasmacloud.flaredb.storage.samples import SeriesSet

T = TypeVar("T")
QUERY_S: Final = 120.0
_QUICK_S: Final = 0.5
_WAITING: Final = 250
_FEW_KEYS: Final = 200
"""The most series keys to process on the event loop, which also runs Raft."""


class Querier:
    """A pool that runs ``quick`` and ``slow`` queries at a time, and accepts ``most`` including the queued ones.

    Every query starts as a quick one. Once it has run for half a second or needs a large share of `QueryMemory`, it
    gives up its place, and waits for one among the slow queries before it reads more samples. Tenants take turns at
    the quick places, and everything else is a `SharedBudget`.
    """

    def __init__(self, router: RegionRouter, *, quick: int = 3, slow: int = 3, most: float = _WAITING) -> None:
        self._router, self._coverage, self._accepted = router, RollupCoverage(router), SharedBudget(most)
        self._quick, self._slow = asyncio.Semaphore(quick), SharedBudget(slow)
        self._threads = ThreadPoolExecutor(_WAITING, "query")
        self._turns = defaultdict[str, asyncio.Lock](asyncio.Lock)

    async def run(
        self, tenant: str, work: Callable[[SampleSource], T], *, slow: bool = False, keys_of: Selection | None = None
    ) -> T:
        """Run ``work`` on a pool thread, where it may block and read the tenant's samples. May raise `MetricsError`.

        If ``work`` reads only the ``keys_of`` one selection and these are few, it runs on the event loop, because the
        handovers to a thread would cost more than the work.
        """
        if not self._accepted.take(tenant):
            raise RegionUnavailable("the store is overloaded: too many queries are already queued")
        try:
            query = _Query(tenant, self._router, self._coverage, self._quick, self._slow)
            source = await self._coverage.source(tenant, query.select)
            async with self._turns[tenant]:
                await self._quick.acquire()
            timer = query.loop.call_later(_QUICK_S, query.demote)
            try:
                if slow:
                    query.demote()
                if keys_of is not None and not source.tiers_for(keys_of):
                    few = await query.few_keys(keys_of)
                    if few is not None:
                        return work(source._replace(select=lambda _: few))
                return await query.loop.run_in_executor(self._threads, query.run, work, source)
            finally:
                timer.cancel()
                query.demote()
                query.abandoned = True
        finally:
            self._accepted.give_back(tenant)


class _Query:
    """The place of one query in the lanes, and its memory."""

    def __init__(
        self, tenant: str, router: RegionRouter, coverage: RollupCoverage, quick: asyncio.Semaphore, slow: SharedBudget
    ) -> None:
        self.loop, self.abandoned = asyncio.get_running_loop(), False
        self._router, self._coverage, self._quick, self._slow = router, coverage, quick, slow
        self._is_quick, self._reserved, self._memory = True, 0, router.query_memory
        self._tenant, self._held, self._reads = tenant, list[SharedBudget](), list[int]()

    def demote(self) -> None:
        """Give up the place among the quick queries. Call this on the event loop."""
        if self._is_quick:
            self._is_quick = False
            self._quick.release()

    def run(self, work: Callable[[SampleSource], T], source: SampleSource) -> T:
        try:
            return work(source._replace(reserve=self.reserve, reads=self._reads))
        finally:
            self._give_back(self._reserved)
            for each in self._held:
                each.give_back(self._tenant)

    def reserve(self, samples: int) -> None:
        """Wait until the query may use memory for this many more samples."""
        if not samples or self._memory.large in self._held:
            return
        if self._reserved + samples <= SMALL_SAMPLES and self._memory.pool.take(self._tenant, samples):
            self._reserved += samples
            return
        self.loop.call_soon_threadsafe(self.demote)
        self._acquire(self._slow)
        self._acquire(self._memory.large)
        self._give_back(self._reserved)

    def select(self, tenant: str, selection: Selection) -> SeriesSet:
        if not self._is_quick:
            self._acquire(self._slow)
        for limit in (SMALL_SAMPLES // 20, SMALL_SAMPLES):  # Most reads need little, and should not drain the pool.
            self.reserve(allowed := min(selection.most, limit, SMALL_SAMPLES - self._reserved))
            if self._memory.large in self._held:
                break
            try:
                samples = self._read(tenant, replace(selection, most=allowed))
            except TooManySamples:
                self._give_back(allowed)
                if allowed == selection.most:
                    raise
            else:
                others = SERIES_AS_SAMPLES * len(samples.keys) + HISTOGRAM_AS_SAMPLES * len(samples.histograms)
                self._give_back(max(0, allowed - len(samples.times) - others))
                return samples
        self.reserve(selection.most)
        return self._read(tenant, selection)

    async def few_keys(self, selection: Selection) -> SeriesSet | None:
        """Return the keys of a selection, or None if they are many. Call this on the event loop."""
        with contextlib.suppress(TooManySamples):
            most = min(selection.most, _FEW_KEYS * SERIES_AS_SAMPLES)
            found = await self._select(self._tenant, replace(selection, most=most, keys_only=True))
            return found if len(found.keys) <= _FEW_KEYS else None
        return None

    def _give_back(self, samples: int) -> None:
        self._reserved -= samples
        self._memory.pool.give_back(self._tenant, samples)

    def _acquire(self, places: SharedBudget) -> None:
        for _ in range(int(QUERY_S)):
            if self.abandoned:
                raise MetricsError("the query was cancelled")
            if places in self._held:
                return
            if places.take(self._tenant, timeout_s=1):
                self._held.append(places)
                return
        raise RegionUnavailable("the store is overloaded: the query timed out behind other slow queries")

    def _read(self, tenant: str, selection: Selection) -> SeriesSet:
        if self.abandoned:
            raise MetricsError("the query was cancelled")
        future = asyncio.run_coroutine_threadsafe(self._select(tenant, selection), self.loop)
        try:
            for _ in range(int(QUERY_S)):
                with contextlib.suppress(TimeoutError):
                    return future.result(1)
                if self.loop.is_closed() or self.abandoned:
                    break
        finally:
            del future  # Its exception refers to this frame, and the cycle would keep a slice of samples in memory.
        raise RegionUnavailable("timed out reading samples from the regions")

    async def _select(self, tenant: str, selection: Selection) -> SeriesSet:
        samples = await self._router.select(tenant, selection)
        self._reads.append(len(samples.times))
        await self._coverage.recheck(tenant, selection.start)
        return samples
