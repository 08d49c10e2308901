"""Retention and rollups: min, max, sum, count and last of every series and interval, as series with the label
``rollup`` in another tenant.

With a short retention here and a long one there, that is downsampling.
"""

import asyncio
from typing import Final

import numpy as np

from plasmacloud.base.logging import get_logger
from plasmacloud.client import Client
from plasmacloud.control.duties import agreed_ms
from plasmacloud.flaredb.labels import make_key
from plasmacloud.flaredb.node.router import PAGE_SAMPLES, RegionRouter
from plasmacloud.flaredb.node.sample_writer import SampleWriter
from plasmacloud.flaredb.records import CURSORS, Rollup
from plasmacloud.flaredb.storage.commands import ExpireSamples, Selection
from plasmacloud.flaredb.storage.samples import SampleBatch, SampleRun, SeriesSet

_LATE_MS: Final = 2 * 3_600_000
"""So long a Prometheus keeps what it could not send. What comes later still is in no rollup."""

log = get_logger("flaredb")


class SampleAging:
    """For one leadership."""

    def __init__(self, client: Client, router: RegionRouter, writer: SampleWriter) -> None:
        self._client = client
        self._router = router
        self._writer = writer
        self._floors: dict[int, int] = {}

    async def step(self) -> None:
        """Rollups first: nothing expires before it is in them."""
        now = self._router.links.map
        now_ms = agreed_ms(each.hour for each in now.stores.values())
        for tenant in now.tenants.values():
            if tenant.regions and len(now.stores) > tenant.copies // 2:
                rolled = [await self._roll_up(tenant.name, rollup, now_ms) for rollup in tenant.rollups]
                floor_ms = min([now_ms - tenant.retention_ms, *rolled])
                for region in tenant.regions if tenant.retention_ms else ():
                    if self._floors.get(region.id, 0) < floor_ms and self._router.tenant(tenant.name) == tenant:
                        await self._router.propose(tenant.name, region, ExpireSamples(floor_ms))
                        self._floors[region.id] = floor_ms

    async def _roll_up(self, name: str, rollup: Rollup, now_ms: int) -> int:
        """All intervals that are over and not done. Returns up to when it is done."""
        key = f"{CURSORS}{rollup.into}/rollup/{name}/{rollup.every_ms}"
        done = (await self._client.get(key)).first
        start, end = 0 if done is None else int(done.value), (now_ms - _LATE_MS) // rollup.every_ms * rollup.every_ms
        if start >= end or not await self._router.refresh(name):
            return start
        async for page in self._router.scan(
            name, Selection([[]], start, end - 1, PAGE_SAMPLES), unit_ms=rollup.every_ms
        ):
            for batch in await asyncio.to_thread(summarize, page, rollup.every_ms):
                if refusal := (await self._writer.write(rollup.into, batch, limited=False)).refusal:
                    log.warning("a rollup is not complete", tenant=rollup.into, problem=refusal)
        await self._client.put(key, str(end))
        return end


def summarize(page: SeriesSet, every_ms: int) -> list[SampleBatch]:
    """Each at the end of its interval, which is not part of it."""
    keys, (ids, times, values) = page.without_stale().as_batch()
    ends = (times // every_ms + 1) * every_ms
    firsts = np.flatnonzero(np.diff(ids, prepend=-1) | np.diff(ends, prepend=-1))
    counts = np.diff(firsts, append=len(ids))
    with np.errstate(all="ignore"):
        found = {
            name: op.reduceat(values, firsts) for name, op in (("min", np.fmin), ("max", np.fmax), ("sum", np.add))
        }
    found |= {"count": counts.astype(float), "last": values[firsts + counts - 1]}
    return [
        SampleBatch([key + make_key({"rollup": name}) for key in keys], SampleRun(ids[firsts], ends[firsts], each))
        for name, each in found.items()
    ]
