"""The write path. A series' labels are validated and registered on first sight; later writes use its numeric ID."""

import asyncio
import bisect
import contextlib
import functools
import time
from collections import Counter, defaultdict
from itertools import repeat
from typing import Final, NamedTuple

import numpy as np
from msgspec.structs import replace

from plasmacloud.base.batcher import Batcher
from plasmacloud.client import Client
from plasmacloud.flaredb.errors import BadData, RegionUnavailable
from plasmacloud.flaredb.labels import NAME, SLOTS, checked_key, label_value, slot_of
from plasmacloud.flaredb.node.late_samples import LATE_AFTER_MS, note_late
from plasmacloud.flaredb.node.router import DEADLINE_S, KEYS_PER_COMMAND, RegionRouter, RegionsChanged
from plasmacloud.flaredb.node.split_fence import confirm_regions, set_fences
from plasmacloud.flaredb.records import ACTIVE_MS, Region, Tenant
from plasmacloud.flaredb.storage.commands import (
    FENCED,
    LATER_EPOCH,
    OUTDATED,
    AppendSamples,
    RegisterSeries,
    Selection,
    decode_descriptor,
)
from plasmacloud.flaredb.storage.key_index import KeyIndex, PackedKeys
from plasmacloud.flaredb.storage.samples import (
    FOREVER,
    PackedBatch,
    SampleBatch,
    SampleRun,
    count_duplicates,
    is_reference,
    pack_run,
    pooled,
    referenced,
    union,
)

AHEAD_MS: Final = 86_400_000
_MAX_KNOWN_BYTES: Final = 4 << 30
_SAMPLES_A_COMMAND: Final = 100_000
_BYTES_A_COMMAND: Final = 2 << 20
_MONTH_S: Final = 30 * 86_400


class WriteOutcome(NamedTuple):
    """The result of a write: the number of samples ``written``, and the ``refusal`` that explains any others.

    ``histograms`` is how many of the written samples are native histograms, and ``merged`` how many of them
    repeat the series and millisecond of another one in the batch.
    """

    written: int
    refusal: str
    histograms: int = 0
    merged: int = 0


class _Outdated(Exception):
    pass


class _Routes:
    """A tenant's route cache. ``known`` maps labels, as sent, to ``region index << 32 | series ID``."""

    def __init__(self, tenant: Tenant, router: RegionRouter, only: Region | None = None) -> None:
        self.regions = [only] if only else [region for region in tenant.regions if region.first < region.end]
        self.appends = [Batcher(functools.partial(_append, router, tenant, each), 64) for each in self.regions]
        self.known = KeyIndex()
        self.fences_set = False
        self._slot_ranges = tenant.slot_ranges

    def serve(self, tenant: Tenant) -> bool:
        """Return whether the cache is still usable: the regions are unchanged and it has not grown too large."""
        small = self.known.count <= 2 * tenant.max_series and self.known.size_bytes <= _MAX_KNOWN_BYTES
        return small and self._slot_ranges == tenant.slot_ranges


class SampleWriter:
    """The sample writer of a store. ``written``, ``refused`` and ``merged`` are running sample counts.

    ``dropped`` counts, by reason, the points that the endpoints could not convert into samples.
    """

    def __init__(self, client: Client, router: RegionRouter) -> None:
        self.written = self.refused = self.merged = 0
        self.dropped = Counter(invalid=0, text=0)
        self._client = client
        self._router = router
        self._routes: dict[str, _Routes] = {}

    async def write(
        self, name: str, batch: SampleBatch | PackedBatch, *, limited: bool = True, into: Region | None = None
    ) -> WriteOutcome:
        """Write all valid samples of a batch durably to a majority of replicas.

        With ``limited=False``, the time and series limits are not enforced and late samples do not trigger new rollups.
        ``into`` overrides the choice of regions by slot. After a `MetricsError` or `ClientError`, part of the batch may
        have been written.
        """
        deadline_s, batch = time.monotonic() + DEADLINE_S, PackedBatch(PackedKeys.of(batch.keys), batch.run)
        while True:
            tenant = self._router.tenant(name)
            if any(map(self._router.links.map.is_full, tenant.regions)):
                raise RegionUnavailable(f"the disks of tenant {name} are full: delete samples or shorten the retention")
            routes = self._routes.get(name) if into is None else _Routes(tenant, self._router, into)
            if into is None and tenant.last_wins:
                await self._wait_for_merges(tenant, batch)
            if routes is None or not routes.serve(tenant):
                routes = self._routes[name] = _Routes(tenant, self._router)
            if not routes.fences_set:
                routes.fences_set = await self._fence(tenant)
            try:
                outcome = await self._write(tenant, routes, batch, limited)
            except (_Outdated, RegionsChanged):
                if self._routes.get(name) is routes:
                    del self._routes[name]
                if into is not None or time.monotonic() > deadline_s:  # A merge must read its source again.
                    raise RegionUnavailable(f"the regions of tenant {name} are changing; try again") from None
                await asyncio.sleep(0.02)
            else:
                self.written += outcome.written
                self.merged += outcome.merged
                self.refused += len(batch.run.ids) - outcome.written
                return outcome

    async def _fence(self, tenant: Tenant) -> bool:
        """Make the regions refuse the stores that route by earlier slot ranges. Return False if none needs that."""
        if not tenant.epoch:
            if tenant.last_wins:
                await set_fences(self._router, tenant)
            return tenant.last_wins
        for region in tenant.regions:
            if self._router.links.map.epoch_of(region) < tenant.epoch:
                await self._router.describe(tenant, region)
        return True

    async def _wait_for_merges(self, tenant: Tenant, batch: PackedBatch) -> None:
        """Refuse to correct samples of a region that is being merged, because their copy would undo the correction."""
        for region in tenant.regions:
            if region.first < region.end or not len(times := batch.run.times):
                continue
            selection = Selection([[]], int(times.min()), int(times.max()), FOREVER, keys_only=True)
            if not (await self._router.select(tenant.name, selection, region)).keys:
                continue
            keys = await asyncio.to_thread(_canonical, batch.keys)
            old = await self._router.select(tenant.name, replace(selection, keys_only=False, keys=keys), region)
            if await asyncio.to_thread(_contradict, old.as_batch(), SampleBatch(keys, batch.run)):
                raise RegionUnavailable(
                    f"samples of tenant {tenant.name} cannot be corrected until its regions are merged"
                )

    async def _write(self, tenant: Tenant, routes: _Routes, batch: PackedBatch, limited: bool) -> WriteOutcome:
        (keys, run), refusals, now_ms = batch, list[str](), time.time_ns() // 1_000_000
        if limited and (seconds := np.abs(run.times - now_ms // 1000 + _MONTH_S // 2) < _MONTH_S).any():
            at = int(seconds.argmax())
            why = "lies in 1970: its timestamp seems to be in seconds, but must be in milliseconds"
            refusals.append(f"a sample of {_metric(keys[run.ids[at]])} at {run.times[at]} ms {why}")
            run = run.take(~seconds)
        oldest = max(0, now_ms - tenant.retention_ms) if tenant.retention_ms else 0
        if limited and not (timely := (run.times >= oldest) & (run.times <= now_ms + AHEAD_MS)).all():
            at = int(timely.argmin())
            why = "is older than the retention period" if run.times[at] < oldest else "is more than a day in the future"
            why += "; check the unit of its timestamp" * bool(not now_ms / 100 < run.times[at] < 100 * now_ms)
            refusals.append(f"a sample of {_metric(keys[run.ids[at]])} at {run.times[at]} ms {why}")
            run = run.take(timely)
        found = routes.known.find(keys).take(run.ids)
        if len(found) and found.min() < 0:
            new = np.unique(run.ids[found < 0])
            most, at_ms = tenant.max_series if limited else FOREVER // SLOTS, int(run.times.max())
            sent, numbers = [keys[each] for each in new.tolist()], dict[bytes, int]()
            different = list(dict.fromkeys(sent))
            for at in range(0, len(different), KEYS_PER_COMMAND):
                some = different[at : at + KEYS_PER_COMMAND]
                refusals += await self._register(tenant, routes, some, numbers, most, at_ms)
            given = np.fromiter(map(numbers.get, sent, repeat(-1)), np.int64)
            routes.known.add(keys, new[given >= 0], given[given >= 0])
            found = routes.known.find(keys).take(run.ids)
            run, found = run.take(found >= 0), found[found >= 0]
        run = run._replace(ids=found.astype(np.int32))
        if len(routes.regions) == 1:
            written = await routes.appends[0].submit(run)
        else:
            parts = [(each, run.take(found >> 32 == at)) for at, each in enumerate(routes.appends)]
            written = sum(await asyncio.gather(*(each.submit(part) for each, part in parts if len(part.ids))))
        if limited and tenant.rollups and (late := run.times < now_ms - LATE_AFTER_MS).any():
            await note_late(self._client, tenant.name, run.times[late])
        if written < len(found):
            refusals.append("some samples are in a time range that has already expired; finish the upgrade first")
        return WriteOutcome(
            written,
            refusals[0] if refusals else "",
            min(written, int(is_reference(run.values).sum()) if run.histograms else 0),
            count_duplicates(found, run.times),
        )

    async def _register(
        self, tenant: Tenant, routes: _Routes, sent: list[bytes], numbers: dict[bytes, int], most: int, at_ms: int
    ) -> list[str]:
        """Register new series and store their routes in ``numbers``. Return the reason if any were rejected."""
        refusals, beyond, firsts = [], Counter[str](), [region.first for region in routes.regions]
        by_place: defaultdict[int, dict[bytes, bytes]] = defaultdict(dict)
        # The limit is lifted for rollups and merges. A rollup's target also takes rollups back from a backup.
        rollup = most > tenant.max_series or any(
            each.into == tenant.name for source in self._router.links.map.tenants.values() for each in source.rollups
        )
        for each in sent:
            try:
                key = checked_key(each, rollup=rollup)
                by_place[max(0, bisect.bisect(firsts, slot_of(key)) - 1)][each] = key
            except BadData as error:
                refusals.append(str(error))
        # Series that ended before these samples do not count, so backfill is limited like live ingestion.
        active_ms = max(0, min(at_ms, time.time_ns() // 1_000_000) - ACTIVE_MS)
        for place, keys in by_place.items():
            region = routes.regions[place]
            share = -(-most * (region.end - region.first) // SLOTS)
            command = RegisterSeries([*keys.values()], at_ms, (region.first, region.end), share, active_ms)
            if (result := await self._router.propose(tenant.name, region, command)) == OUTDATED:
                await self._router.confirmed(tenant.name)
                raise _Outdated
            for each, number in zip(keys, np.frombuffer(result, np.int32).tolist(), strict=True):
                if number < 0:
                    beyond[_metric(each)] += 1
                else:
                    numbers[each] = place << 32 | number
        for metric, count in beyond.most_common(1):
            refusals.append(
                f"tenant {tenant.name} is limited to {most} active series: refused {count} new series of {metric}"
            )
        await asyncio.sleep(0)
        return refusals[-1:]


async def _append(router: RegionRouter, tenant: Tenant, region: Region, runs: list[SampleRun]) -> list[int]:
    """Append the runs of concurrent requests together, and return how many samples of each run were stored."""
    floor_ms, run, pool, size = 0, runs[0], list[bytes](), _SAMPLES_A_COMMAND
    if runs[1:]:
        ids, times, values = map(np.concatenate, zip(*(each[:3] for each in pooled(runs, pool)), strict=True))
        run = SampleRun(ids, times, values, pool)
    if run.histograms:
        size = min(size, _BYTES_A_COMMAND // max(1, *map(len, run.histograms)))
    last_wins = router.tenant(tenant.name).last_wins
    for at in range(0, len(run.ids), size):
        (part,) = pooled([run.take(slice(at, at + size))], histograms := list[bytes]())
        command = AppendSamples(pack_run(part), histograms, last_wins)
        if (result := await _propose_in_epoch(router, tenant, region, command)) == OUTDATED:
            raise _Outdated
        if result.startswith(FENCED) and not await confirm_regions(router, tenant, region):
            raise _Outdated
        floor_ms = int.from_bytes(result.removeprefix(FENCED))
    return [int(np.count_nonzero(each.times >= floor_ms)) for each in runs]


async def _propose_in_epoch(router: RegionRouter, tenant: Tenant, region: Region, command: AppendSamples) -> bytes:
    while True:  # Each round has a higher epoch.
        epoch = router.epoch_for(tenant)
        end_slot = region.end if command.last_wins and not epoch else 0
        result = await router.propose(tenant.name, region, replace(command, epoch=epoch, end_slot=end_slot))
        if not result.startswith(LATER_EPOCH):
            return result
        router.links.learn(decode_descriptor(result.removeprefix(LATER_EPOCH)))


def _metric(key: bytes) -> str:
    return label_value(key, NAME)[:200].decode(errors="replace")


def _canonical(sent: PackedKeys) -> list[bytes]:
    keys = [b""] * len(sent)
    for at in range(len(sent)):
        with contextlib.suppress(BadData):
            keys[at] = checked_key(sent[at], rollup=True)
    return keys


def _contradict(old: SampleBatch, new: SampleBatch) -> bool:
    """Return whether two batches have different values for some series and timestamp."""
    outcomes = []
    for order in ([old, new], [new, old]):
        found = union([SampleBatch(old.keys + new.keys, old.run.take(slice(0))), *order], last_wins=True)
        marked = is_reference(found.values)
        histograms = [found.histograms[each] for each in referenced(found.values[marked]).tolist()]
        outcomes.append((marked.tobytes(), found.values[~marked].tobytes(), histograms))
    return outcomes[0] != outcomes[1]
