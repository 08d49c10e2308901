"""The times for which a query can rely on a tenant's raw samples and on each of its rollups."""

import contextlib
import functools
import time
from collections.abc import Callable

from plasmacloud.client import ClientError
from plasmacloud.flaredb.node.late_samples import joined
from plasmacloud.flaredb.node.router import RegionRouter
from plasmacloud.flaredb.promql.reader import SampleSource
from plasmacloud.flaredb.promql.rollups import RollupTier
from plasmacloud.flaredb.records import Rollup, Tenant, floor_key
from plasmacloud.flaredb.rollup_state import RollupState, read_state, read_time
from plasmacloud.flaredb.storage.commands import Selection
from plasmacloud.flaredb.storage.samples import FOREVER, SeriesSet


class RollupCoverage:
    """The reader of the rollups' records. While ChainFire is unreachable nothing expires, so it uses the last ones."""

    def __init__(self, router: RegionRouter) -> None:
        self._router = router
        self._floors: dict[str, int] = {}
        self._states: dict[Rollup, RollupState] = {}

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
        oldest_ms, tiers = min(each.oldest_ms or FOREVER for each in states.values()), []
        for rollup in sorted(states, key=lambda each: each.every_ms):
            state, every = states[rollup], rollup.every_ms
            # A rollup started late if another one has a whole interval before its first.
            since_ms = state.oldest_ms - every if state.oldest_ms - every >= oldest_ms else 0
            pending = [(state.done_ms, FOREVER), *(each.intervals(every) for each in state.deletions.values())]
            read = functools.partial(select, rollup.into)
            tiers.append(RollupTier(every, max(state.floor_ms, since_ms), read, joined([*state.gaps, *pending])))
        return source._replace(floor_ms=floor_ms, tiers=tiers, latest_floor_ms=lambda: self._floors.get(name, 0))

    async def recheck(self, name: str, start: int) -> None:
        """Read the expiry floor again after a read from ``start`` on, if samples of that age may have just expired."""
        if (tenant := self._router.tenant(name)).rollups and start < _due_ms(tenant):
            with contextlib.suppress(ClientError):
                self._floors[name] = await read_time(self._router.client, floor_key(name), 0.25)


def _due_ms(tenant: Tenant) -> int:
    return tenant.retention_ms and time.time_ns() // 1_000_000 - tenant.retention_ms
