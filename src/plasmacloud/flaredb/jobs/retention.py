"""Retention and rollups.

A rollup writes a summary of each series and interval to another tenant; see `plasmacloud.flaredb.promql.rollups`.
A short retention on the source and a long one on the target gives downsampling.
"""

import asyncio
import time
from typing import Final

from plasmacloud.base.errors import PlasmaError
from plasmacloud.base.logging import get_logger
from plasmacloud.client import Client
from plasmacloud.control.duties import agreed_ms
from plasmacloud.flaredb.node import late_samples
from plasmacloud.flaredb.node.router import PAGE_SAMPLES, RegionRouter
from plasmacloud.flaredb.node.sample_writer import SampleWriter
from plasmacloud.flaredb.promql.rollups import summarize
from plasmacloud.flaredb.records import CURSORS, Rollup, Tenant, floor_key
from plasmacloud.flaredb.storage.commands import ExpireSamples, Selection

_REST_S: Final = 300.0
_REST_TIMES: Final = 10
"""After recomputing rollups, pause for this multiple of the time taken, and at least ``_REST_S``.

Otherwise a sender whose clock is hours behind would keep the stores recomputing continuously.
"""

log = get_logger("flaredb")


class RetentionJob:
    """The retention and rollup job. Each term of leadership uses a new instance."""

    def __init__(self, client: Client, router: RegionRouter, writer: SampleWriter) -> None:
        self._client = client
        self._router = router
        self._writer = writer
        self._floors: dict[int, int] = {}
        self._rested_s: dict[str, float] = {}

    async def step(self) -> None:
        """Compute rollups and then expire samples, so that no sample expires before it is rolled up."""
        now = self._router.links.map
        now_ms = agreed_ms(each.hour for each in now.stores.values())
        failures = []
        for tenant in now.tenants.values():
            if tenant.regions and len(now.stores) > tenant.copies // 2:
                due_ms = now_ms - tenant.retention_ms if tenant.retention_ms else 0
                try:
                    waiting = await self._roll_up_late(tenant) if tenant.rollups else []
                    rolled = [await self._roll_up(tenant.name, rollup, now_ms) for rollup in tenant.rollups]
                    await self._expire(tenant, min([due_ms, *waiting, *rolled]))
                except PlasmaError as error:  # The other tenants must not wait for this one.
                    failures.append(error)
        if failures:
            raise failures[0]

    async def _complete_from(self, name: str, rollup: Rollup) -> int:
        """Return the start of the first interval of which nothing has expired.

        The regions are asked, because the records in ChainFire may be missing or come from a backup. Trusting them
        could replace a complete rollup with one of the remaining samples.
        """
        floors = [
            await self._router.propose(name, each, ExpireSamples(0)) for each in self._router.tenant(name).regions
        ]
        floor_ms = max(
            [await self._read(floor_key(name), 0), *(int.from_bytes(each) for each in floors if len(each) == 8)]
        )
        return -(-floor_ms // rollup.every_ms) * rollup.every_ms

    async def _expire(self, tenant: Tenant, floor_ms: int) -> None:
        regions = [region for region in tenant.regions if self._floors.get(region.id, 0) < floor_ms]
        if regions and floor_ms > await self._read(floor_key(tenant.name), 0):
            await self._client.put(floor_key(tenant.name), str(floor_ms))
        for region in regions:
            if self._router.tenant(tenant.name) == tenant:
                await self._router.propose(tenant.name, region, ExpireSamples(floor_ms))
                self._floors[region.id] = floor_ms

    async def _roll_up(self, name: str, rollup: Rollup, now_ms: int) -> int:
        """Roll up all finished intervals that are still pending, and return the time up to which the rollup is done."""
        start = await self._read(_done_key(name, rollup), 0)
        end = (now_ms - late_samples.ROLLED_AFTER_MS) // rollup.every_ms * rollup.every_ms
        if start >= end or not await self._router.refresh(name):
            return start
        await self._summarize(name, rollup, max(start, await self._complete_from(name, rollup)), end, again=False)
        await self._client.put(_done_key(name, rollup), str(end))
        return end

    async def _roll_up_late(self, tenant: Tenant) -> list[int]:
        """Recompute the intervals that received late samples, unless some of their samples have expired.

        Return the start times of the intervals that have to wait.
        """
        name, began_s = tenant.name, time.monotonic()
        if not (notes := await late_samples.read_notes(self._client, name)):
            return []
        spans = [(each, span) for each in tenant.rollups for span in late_samples.intervals(notes, each.every_ms)]
        if began_s < self._rested_s.get(name, 0) or not await self._router.refresh(name):
            return [start for _, (start, _) in spans]
        worked = False
        for rollup, (start, end) in spans:
            start = max(start, await self._complete_from(name, rollup))
            if start < (end := min(end, await self._read(_done_key(name, rollup), 0))):
                await self._summarize(name, rollup, start, end, again=True)
                worked = True
        await late_samples.forget(self._client, notes)
        if worked:
            self._rested_s[name] = time.monotonic() + max(_REST_S, _REST_TIMES * (time.monotonic() - began_s))
        return []

    async def _summarize(self, name: str, rollup: Rollup, start: int, end: int, *, again: bool) -> None:
        everything = Selection([[]], start, end - 1, PAGE_SAMPLES)
        async for page in self._router.scan(name, everything, unit_ms=rollup.every_ms):
            for batch in await asyncio.to_thread(summarize, page, rollup.every_ms):
                if again and len(times := batch.run.times):  # in case the larger value wins
                    await self._router.delete_series(rollup.into, batch.keys, int(times.min()), int(times.max()))
                if refusal := (await self._writer.write(rollup.into, batch, limited=False)).refusal:
                    log.warning("rollup is incomplete: some samples were rejected", tenant=rollup.into, problem=refusal)

    async def _read(self, key: str, default: int) -> int:
        found = (await self._client.get(key)).first
        return default if found is None else int(found.value)


def _done_key(name: str, rollup: Rollup) -> str:
    return f"{CURSORS}{rollup.into}/rollup/{name}/{rollup.every_ms}"
