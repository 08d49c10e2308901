"""The times for which a query can rely on a tenant's raw samples and on each of its rollups."""

import asyncio
import contextlib
import functools
import time
from collections.abc import Callable
from typing import Final

from plasmacloud.client import ClientError
from plasmacloud.flaredb.errors import MetricsError
from plasmacloud.flaredb.node.late_samples import joined
from plasmacloud.flaredb.node.router import RegionRouter
from plasmacloud.flaredb.promql.reader import SampleSource
from plasmacloud.flaredb.promql.rollups import RollupTier
from plasmacloud.flaredb.records import Rollup, Tenant, floor_key
from plasmacloud.flaredb.rollup_state import RollupState, read_state, read_time
from plasmacloud.flaredb.storage.commands import Selection
from plasmacloud.flaredb.storage.region_data import Extent
from plasmacloud.flaredb.storage.samples import FOREVER, SeriesSet

_EXTENT_S: Final = 5.0


class RollupCoverage:
    """Asks the regions what they cover every few seconds. ChainFire announces each expiry in between, and lists gaps.

    While ChainFire is unreachable nothing expires, so its last records are used.
    """

    def __init__(self, router: RegionRouter) -> None:
        self._router = router
        self._floors: dict[str, int] = {}
        self._states: dict[Rollup, RollupState] = {}
        self._extents: dict[str, tuple[float, Extent]] = {}

    async def source(self, name: str, select: Callable[[str, Selection], SeriesSet]) -> SampleSource:
        """Return a tenant's data as a query sees it. ``select`` reads from the tenant that it is given."""
        router, tenant = self._router, self._router.tenant(name)
        source = SampleSource(functools.partial(select, name), tenant.replica_labels)
        targets = {each: router.tenant(each.into) for each in tenant.rollups if router.has_regions(each.into)}
        if not targets:
            return source
        floor_ms = self._floors.get(name, _due_ms(tenant))
        with contextlib.suppress(ClientError):
            floor_ms = self._floors[name] = await read_time(router.client, floor_key(name), 1.0)
            for rollup in targets:
                self._states[rollup] = await read_state(router.client, name, rollup, 1.0)
        states = {each: self._states.get(each) or RollupState(_due_ms(target)) for each, target in targets.items()}
        raw, extents = await self._extent(name), {each: await self._rollup_extent(each.into) for each in targets}
        oldest_ms, tiers = min(each.oldest_ms or FOREVER for each in extents.values()), []
        # A tenant that was refilled from a backup has expired nothing, and yet begins later than its rollups.
        begins = [min(raw.oldest_ms, each.newest_ms) for each in extents.values() if each.oldest_ms <= raw.oldest_ms]
        for rollup in sorted(states, key=lambda each: each.every_ms):
            state, extent, every = states[rollup], extents[rollup], rollup.every_ms
            # A rollup started late if another one has a whole interval before its first.
            since_ms = extent.oldest_ms - every if extent.oldest_ms - every >= oldest_ms else 0
            since_ms = max(since_ms, extent.expired_ms, state.floor_ms)
            pending = [(state.done_ms, FOREVER), *(each.intervals(every) for each in state.deletions.values())]
            read = functools.partial(select, rollup.into)
            tiers.append(RollupTier(every, since_ms, read, joined([*state.gaps, *pending])))
        source = source._replace(floor_ms=max(floor_ms, raw.expired_ms), begins_ms=max(begins, default=0))
        return source._replace(tiers=tiers, latest_floor_ms=lambda: self._floors.get(name, 0))

    async def _extent(self, name: str) -> Extent:
        if name not in self._extents or time.monotonic() - self._extents[name][0] > _EXTENT_S:
            self._extents[name] = time.monotonic(), await self._router.extent(name)
        return self._extents[name][1]

    async def _rollup_extent(self, name: str) -> Extent:
        try:
            return await asyncio.wait_for(self._extent(name), 1.0)
        except (MetricsError, TimeoutError):  # Only the queries that read this rollup should fail.
            self._extents[name] = time.monotonic(), self._extents.get(name, (0, Extent()))[1]
            return self._extents[name][1]

    async def recheck(self, name: str, start: int) -> None:
        """Read the expiry floor again after a read from ``start`` on, if samples of that age may have just expired."""
        if (tenant := self._router.tenant(name)).rollups and start < _due_ms(tenant):
            with contextlib.suppress(ClientError):
                self._floors[name] = await read_time(self._router.client, floor_key(name), 0.25)


def _due_ms(tenant: Tenant) -> int:
    return tenant.retention_ms and time.time_ns() // 1_000_000 - tenant.retention_ms
