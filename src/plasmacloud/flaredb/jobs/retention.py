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
from plasmacloud.control.silence import is_silent
from plasmacloud.flaredb.errors import RegionUnavailable
from plasmacloud.flaredb.jobs.rollup_replacement import clear_replaced, only_superseding
from plasmacloud.flaredb.labels import LabelMatcher
from plasmacloud.flaredb.node import late_samples
from plasmacloud.flaredb.node.deletion import divided_intervals
from plasmacloud.flaredb.node.router import PAGE_SAMPLES, RegionRouter
from plasmacloud.flaredb.node.sample_writer import SampleWriter
from plasmacloud.flaredb.promql.rollups import summarize
from plasmacloud.flaredb.records import Rollup, Tenant, floor_key
from plasmacloud.flaredb.rollup_keys import rollup_selectors
from plasmacloud.flaredb.rollup_state import done_key, note_gap, read_state, read_time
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
        self._expired: dict[int, tuple[int, int]] = {}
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
                    for rollup in tenant.rollups:
                        await self._apply_deletions(tenant.name, rollup)
                    waiting = await self._roll_up_late(tenant, due_ms) if tenant.rollups else []
                    rolled = [await self._roll_up(tenant.name, rollup, now_ms) for rollup in tenant.rollups]
                    await self._expire(tenant, min([due_ms, *waiting, *rolled]))
                except PlasmaError as error:  # The other tenants must not wait for this one.
                    failures.append(error)
        if failures:
            raise failures[0]

    async def _complete_from(self, name: str, rollup: Rollup) -> int:
        """Return the start of the first interval of which nothing has expired."""
        return -(-await self._expired_ms(name) // rollup.every_ms) * rollup.every_ms

    async def _expired_ms(self, name: str) -> int:
        """Return the time before which samples may have expired.

        The regions are asked, because the records in ChainFire may be missing or come from a backup. Trusting them
        could replace a complete rollup with one of the remaining samples.
        """
        floors = [
            await self._router.propose(name, each, ExpireSamples(0)) for each in self._router.tenant(name).regions
        ]
        announced_ms = await read_time(self._client, floor_key(name))
        return max([announced_ms, *(int.from_bytes(each) for each in floors if len(each) == 8)])

    async def _expire(self, tenant: Tenant, floor_ms: int) -> None:
        expiry = floor_ms, tenant.changed_ms.get("retention_ms", 0)
        regions = [region for region in tenant.regions if self._expired.get(region.id) != expiry]
        if floor_ms <= 0 or not regions or not await self._router.refresh(tenant.name):
            return
        if await self._router.confirmed(tenant.name) != tenant:
            return  # A restored directory may have a shorter retention.
        if await is_silent(self._client):
            return  # No descriptor records a retention that was lengthened before the tenant's first epoch.
        for rollup in tenant.rollups:
            if (await read_state(self._client, tenant.name, rollup)).deletions:
                return  # The rollups that were just computed may contain deleted samples.
        if floor_ms > await read_time(self._client, floor_key(tenant.name)):
            await self._client.put(floor_key(tenant.name), str(floor_ms))
        for region in regions:
            if self._router.tenant(tenant.name) == tenant:
                await self._router.propose(tenant.name, region, ExpireSamples(floor_ms))
                self._expired[region.id] = expiry

    async def _roll_up(self, name: str, rollup: Rollup, now_ms: int) -> int:
        """Roll up all finished intervals that are still pending, and return the time up to which the rollup is done."""
        start = await read_time(self._client, done_key(name, rollup))
        end = (now_ms - late_samples.ROLLED_AFTER_MS) // rollup.every_ms * rollup.every_ms
        if start >= end or not await self._router.refresh(name):
            return start
        await note_gap(self._client, rollup, start, await self._complete_from(name, rollup))
        await self._summarize(name, rollup, start, end)
        await self._client.put(done_key(name, rollup), str(end))
        return end

    async def _roll_up_late(self, tenant: Tenant, due_ms: int) -> list[int]:
        """Recompute the intervals that received late samples.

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
            complete_ms = await self._complete_from(name, rollup)
            await note_gap(self._client, rollup, start, min(end, complete_ms, due_ms))  # They may have just expired.
            if start < (end := min(end, await read_time(self._client, done_key(name, rollup)))):
                await self._summarize(name, rollup, start, end)
                worked = True
        await late_samples.forget(self._client, notes)
        if worked:
            self._rested_s[name] = time.monotonic() + max(_REST_S, _REST_TIMES * (time.monotonic() - began_s))
        return []

    async def _summarize(
        self, name: str, rollup: Rollup, start: int, end: int, selectors: list[list[LabelMatcher]] | None = None
    ) -> None:
        """Compute the intervals from ``start`` up to ``end``, replacing any earlier rollups of the same series."""
        if start >= end:
            return
        selection, every = Selection(selectors or [[]], start, end - 1, PAGE_SAMPLES), rollup.every_ms
        again = await self._router.has_samples(rollup.into, rollup_selectors(selection.selectors), start + 1, end)
        expired_ms = await self._expired_ms(name)
        async for page in self._router.scan(name, selection, unit_ms=every):
            samples = await only_superseding(self._router, rollup, page, expired_ms) if again else page
            if again and len(samples.times):
                samples = await clear_replaced(self._router, rollup, samples)
            for batch in await asyncio.to_thread(summarize, samples, every):
                if refusal := (await self._writer.write(rollup.into, batch, limited=False)).refusal:
                    log.warning("rollup is incomplete: some samples were rejected", tenant=rollup.into, problem=refusal)

    async def _apply_deletions(self, name: str, rollup: Rollup) -> None:
        """Delete the intervals that recorded deletions have touched, and recompute them from the remaining samples."""
        state, every = await read_state(self._client, name, rollup), rollup.every_ms
        for key, deletion in state.deletions.items():
            if not await self._router.refresh(name):
                raise RegionUnavailable("ChainFire is unreachable")
            (start, end), complete_ms = deletion.intervals(every), await self._complete_from(name, rollup)
            for divided in await divided_intervals(self._router, rollup, deletion, complete_ms):
                await note_gap(self._client, rollup, divided, divided + every)
            if deletion.end == end - every < complete_ms:  # See `divided_intervals`.
                end -= every
            await self._router.delete(rollup.into, rollup_selectors(deletion.selectors), start + 1, end)
            await self._summarize(name, rollup, max(start, complete_ms), min(end, state.done_ms), deletion.selectors)
            await self._client.delete(key)
