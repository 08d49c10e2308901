"""The write path. A series' labels are validated and registered on first sight; later writes use its numeric ID."""

import asyncio
import bisect
import functools
import time
from collections import Counter, defaultdict
from itertools import repeat
from typing import Final, NamedTuple

import numpy as np

from plasmacloud.base.batcher import Batcher
from plasmacloud.client import Client
from plasmacloud.flaredb.errors import BadData, RegionUnavailable
from plasmacloud.flaredb.labels import NAME, SLOTS, checked_key, label_value, slot_of
from plasmacloud.flaredb.node.late_samples import LATE_AFTER_MS, note_late
from plasmacloud.flaredb.node.router import DEADLINE_S, KEYS_PER_COMMAND, RegionRouter
from plasmacloud.flaredb.records import Region, Tenant
from plasmacloud.flaredb.storage.commands import OUTDATED, AppendSamples, RegisterSeries
from plasmacloud.flaredb.storage.key_index import KeyIndex, PackedKeys
from plasmacloud.flaredb.storage.samples import FOREVER, PackedBatch, SampleBatch, SampleRun, pack_run

AHEAD_MS: Final = 86_400_000
_MAX_KNOWN_BYTES: Final = 4 << 30
_SAMPLES_A_COMMAND: Final = 100_000


class WriteOutcome(NamedTuple):
    """The result of a write: the number of samples ``written``, and the ``refusal`` that explains any others."""

    written: int
    refusal: str


class _Outdated(Exception):
    pass


class _Routes:
    """A tenant's route cache. ``known`` maps labels, as sent, to ``region index << 32 | series ID``."""

    def __init__(self, tenant: Tenant, router: RegionRouter) -> None:
        self.regions = [region for region in tenant.regions if region.first < region.end]
        self.appends = [Batcher(functools.partial(_append, router, tenant.name, each), 64) for each in self.regions]
        self.known = KeyIndex()
        self._shape = _shape(tenant)

    def serve(self, tenant: Tenant) -> bool:
        """Return whether the cache is still usable: the regions are unchanged and it has not grown too large."""
        small = self.known.count <= 2 * tenant.max_series and self.known.size_bytes <= _MAX_KNOWN_BYTES
        return small and self._shape == _shape(tenant)


class SampleWriter:
    """The sample writer of a store. ``written`` and ``refused`` are running sample counts."""

    def __init__(self, client: Client, router: RegionRouter) -> None:
        self.written = self.refused = 0
        self._client = client
        self._router = router
        self._routes: dict[str, _Routes] = {}

    async def write(self, name: str, batch: SampleBatch | PackedBatch, *, limited: bool = True) -> WriteOutcome:
        """Write all valid samples of a batch durably to a majority of replicas.

        With ``limited=False``, the time and series limits are not enforced and late samples do not trigger new rollups.
        After a `MetricsError` or `ClientError`, part of the batch may have been written.
        """
        deadline_s, batch = time.monotonic() + DEADLINE_S, PackedBatch(PackedKeys.of(batch.keys), batch.run)
        while True:
            tenant = self._router.tenant(name)
            if any(map(self._router.links.map.is_full, tenant.regions)):
                raise RegionUnavailable(f"the disks of tenant {name} are full: delete samples or shorten the retention")
            routes = self._routes.get(name)
            if routes is None or not routes.serve(tenant):
                routes = self._routes[name] = _Routes(tenant, self._router)
            try:
                outcome = await self._write(tenant, routes, batch, limited)
            except _Outdated:
                if self._routes.get(name) is routes:
                    del self._routes[name]
                if time.monotonic() > deadline_s:
                    raise RegionUnavailable(f"the regions of tenant {name} are changing; try again") from None
                await asyncio.sleep(0.02)
            else:
                self.written += outcome.written
                self.refused += len(batch.run.ids) - outcome.written
                return outcome

    async def _write(self, tenant: Tenant, routes: _Routes, batch: PackedBatch, limited: bool) -> WriteOutcome:
        (keys, run), refusals, now_ms = batch, list[str](), time.time_ns() // 1_000_000
        oldest = max(0, now_ms - tenant.retention_ms) if tenant.retention_ms else 0
        if limited and not (timely := (run.times >= oldest) & (run.times <= now_ms + AHEAD_MS)).all():
            at = int(timely.argmin())
            why = "is older than the retention period" if run.times[at] < oldest else "is more than a day in the future"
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
            refusals.append("some samples are in a time range that has already expired")
        return WriteOutcome(written, refusals[0] if refusals else "")

    async def _register(
        self, tenant: Tenant, routes: _Routes, sent: list[bytes], numbers: dict[bytes, int], most: int, at_ms: int
    ) -> list[str]:
        """Register new series and store their routes in ``numbers``. Return the reason if any were rejected."""
        refusals, beyond, firsts = [], Counter[str](), [region.first for region in routes.regions]
        by_place: defaultdict[int, dict[bytes, bytes]] = defaultdict(dict)
        for each in sent:
            try:
                key = checked_key(each)
                by_place[bisect.bisect(firsts, slot_of(key)) - 1][each] = key
            except BadData as error:
                refusals.append(str(error))
        for place, keys in by_place.items():
            region = routes.regions[place]
            share = -(-most * (region.end - region.first) // SLOTS)
            command = RegisterSeries([*keys.values()], at_ms, (region.first, region.end), share)
            if (result := await self._router.propose(tenant.name, region, command)) == OUTDATED:
                raise _Outdated
            for each, number in zip(keys, np.frombuffer(result, np.int32).tolist(), strict=True):
                if number < 0:
                    beyond[_metric(each)] += 1
                else:
                    numbers[each] = place << 32 | number
        for metric, count in beyond.most_common(1):
            refusals.append(f"tenant {tenant.name} is limited to {most} series: refused {count} new series of {metric}")
        await asyncio.sleep(0)
        return refusals[-1:]


async def _append(router: RegionRouter, tenant: str, region: Region, runs: list[SampleRun]) -> list[int]:
    """Append the runs of concurrent requests together, and return how many samples of each run were stored."""
    floor_ms, run = 0, runs[0] if len(runs) == 1 else SampleRun(*map(np.concatenate, zip(*runs, strict=True)))
    for at in range(0, len(run.ids), _SAMPLES_A_COMMAND):
        command = AppendSamples(pack_run(run.take(slice(at, at + _SAMPLES_A_COMMAND))))
        if (result := await router.propose(tenant, region, command)) == OUTDATED:
            raise _Outdated
        floor_ms = int.from_bytes(result)
    return [int(np.count_nonzero(each.times >= floor_ms)) for each in runs]


def _shape(tenant: Tenant) -> list[tuple[int, int]]:
    return [(region.id, region.first) for region in tenant.regions if region.first < region.end]


def _metric(key: bytes) -> str:
    return label_value(key, NAME)[:200].decode(errors="replace")
