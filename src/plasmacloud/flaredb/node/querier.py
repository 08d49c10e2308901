"""Query execution on a small thread pool, which bounds memory use and keeps Raft heartbeats running."""

import asyncio
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Final, TypeVar

from plasmacloud.flaredb.errors import RegionUnavailable
from plasmacloud.flaredb.node.router import RegionRouter
from plasmacloud.flaredb.storage.commands import Selection
from plasmacloud.flaredb.storage.samples import SeriesSet

T = TypeVar("T")
Select = Callable[[Selection], SeriesSet]
QUERY_S: Final = 120.0
_AT_ONCE: Final = 3
_WAITING: Final = 200


class Querier:
    """The query thread pool, with a limit on the number of queued queries."""

    def __init__(self, router: RegionRouter) -> None:
        self._router = router
        self._threads = ThreadPoolExecutor(_AT_ONCE)
        self._waiting = 0

    async def run(self, tenant: str, work: Callable[[Select], T]) -> T:
        """Run ``work`` on a pool thread, where it may block and select the tenant's samples.

        May raise `MetricsError`.
        """
        loop = asyncio.get_running_loop()

        def select(selection: Selection) -> SeriesSet:
            try:
                return asyncio.run_coroutine_threadsafe(self._router.select(tenant, selection), loop).result(QUERY_S)
            except TimeoutError:
                raise RegionUnavailable("timed out reading samples from the regions") from None

        if self._waiting >= _WAITING:
            raise RegionUnavailable(f"the store is overloaded: {_WAITING} queries are already queued")
        self._waiting += 1
        try:
            return await loop.run_in_executor(self._threads, work, select)
        finally:
            self._waiting -= 1
