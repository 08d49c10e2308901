"""One step of copying a tenant's samples: the next log entries of all regions, and the next part of a backfill.

A backfill reads the stored samples of all regions together in time order. Meanwhile the logs are still followed, but
only samples behind the backfill are sent from them, because the backfill will reach the others. The destination thus
sees no recent sample before it has the history. A backfill also covers log entries that were discarded before they
were sent, so an outage of any length needs no buffer.
"""

import asyncio
import time
from typing import Final

from msgspec.structs import replace

from plasmacloud.flaredb.errors import TooManySamples
from plasmacloud.flaredb.labels import slot_of
from plasmacloud.flaredb.node.router import RegionRouter
from plasmacloud.flaredb.records import Tenant
from plasmacloud.flaredb.sites.delivery import Delivery
from plasmacloud.flaredb.sites.sample_sets import WINDOW_MS, take
from plasmacloud.flaredb.sites.state import ForwardState
from plasmacloud.flaredb.storage.commands import Selection
from plasmacloud.flaredb.storage.samples import FOREVER, union

_PAGE_SAMPLES: Final = 500_000
_MAX_SPAN_MS: Final = 86_400_000


class Transfer:
    """The reader of one tenant. It adapts the time span of a backfill step to the density of the samples."""

    def __init__(self, router: RegionRouter) -> None:
        self._router = router
        self._span_ms = WINDOW_MS

    async def step(self, tenant: Tenant, state: ForwardState, delivery: Delivery) -> tuple[ForwardState, bool]:
        """Return the new state, and whether everything that was acknowledged before the step has been sent."""
        began_s, is_new = time.time(), not state.positions
        state, more = await self._follow_logs(tenant, state, delivery)
        if state.backfill_ms is not None and is_new:
            return replace(state, complete_s=min(began_s, state.backfill_ms / 1000)), False  # Show the lag at once.
        if more:
            return state, False
        if state.backfill_ms is not None:
            # Samples outlive the retention by up to an hour, and a destination with the same retention refuses them.
            expired_ms = int(began_s * 1000) - tenant.retention_ms + WINDOW_MS if tenant.retention_ms else 0
            start = max(state.backfill_ms, expired_ms)
            state = replace(state, backfill_ms=await self._backfill(tenant.name, start, delivery))
        if state.backfill_ms is None:
            return replace(state, complete_s=began_s), True
        return replace(state, complete_s=max(state.complete_s, min(began_s, state.backfill_ms / 1000))), False

    async def _follow_logs(self, tenant: Tenant, state: ForwardState, delivery: Delivery) -> tuple[ForwardState, bool]:
        last_wins, several = tenant.last_wins, len(tenant.regions) > 1
        positions, batches, more, rescans = {}, [], False, [state.backfill_ms]
        for region in tenant.regions:
            # No log has entry 1, so index 0 asks for a backfill, and index 1 for the whole log of a new region.
            since = state.positions.get(region.id, 1) if state.positions else 0
            changes = await self._router.changes(tenant.name, region, since)
            positions[region.id], more, samples = changes.index, more or changes.more, changes.samples.unpack()
            rescans.append(changes.rescan_ms)
            if len(samples.times):
                batches.append(samples.as_batch())
            if several and not all(region.first <= slot_of(key) < region.end for key in samples.keys if key):
                # Another region receives these series now, and may have corrected their samples.
                rescans.append(int(samples.times.min()))
        if more and several:  # Otherwise a quiet region could get hours ahead of a busy one.
            rescans.append(state.newest_ms + 1)
        backfill_ms = min((each for each in rescans if each is not None), default=None)
        if batches:
            samples = await asyncio.to_thread(union, batches, last_wins=last_wins)
            await delivery.send(samples if backfill_ms is None else take(samples, samples.times < backfill_ms))
        return replace(state, positions=positions, backfill_ms=backfill_ms), more

    async def _backfill(self, name: str, start: int, delivery: Delivery) -> int | None:
        """Send the next samples from ``start`` on. Return where to continue, or None after the last ones."""
        while True:
            end = start + self._span_ms
            is_last = not await self._router.has_samples(name, [[]], end, FOREVER)
            selection = Selection([[]], start, end - 1, _PAGE_SAMPLES)
            try:
                page = await self._router.select(name, selection)
            except TooManySamples:
                if self._span_ms > WINDOW_MS:
                    self._span_ms //= 2
                    continue
                async for page in self._router.scan(name, selection, unit_ms=FOREVER):
                    await delivery.send(page)
                return None if is_last else end
            if not page.keys and not is_last:
                start, self._span_ms = end, 2 * self._span_ms
                continue
            if page.keys and page.times.max() >= (limit := int(page.times.min()) + _MAX_SPAN_MS):
                page, end, is_last = take(page, page.times < limit), limit, False  # Save the progress regularly.
            await delivery.send(page)
            growth = 2 if len(page.times) < _PAGE_SAMPLES // 3 else 1
            self._span_ms = min(growth * self._span_ms, _MAX_SPAN_MS)
            return None if is_last else end
