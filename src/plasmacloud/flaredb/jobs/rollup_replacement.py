"""Removal of the stored rollups that a recomputation replaces, and of no others.

A rollup can be the only remaining copy of its samples although the source has no record of their expiry, for example
after a restore or in a tenant that was created again. An interval is therefore replaced only by one that is computed
from at least as many samples.
"""

import asyncio
from collections import defaultdict

import numpy as np

from plasmacloud.flaredb.node.late_samples import joined
from plasmacloud.flaredb.node.router import PAGE_SAMPLES, RegionRouter
from plasmacloud.flaredb.promql.rollup_series import irreplaceable, looked_up, sample_counts
from plasmacloud.flaredb.records import Rollup
from plasmacloud.flaredb.rollup_keys import KINDS, of_kind, rollup_selectors, with_kind, without_kind
from plasmacloud.flaredb.rollup_state import note_gap
from plasmacloud.flaredb.storage.commands import Selection
from plasmacloud.flaredb.storage.samples import SeriesSet, rows_of, union


async def clear_replaced(router: RegionRouter, rollup: Rollup, page: SeriesSet) -> SeriesSet:
    """Delete the rollups that a page of samples replaces, and return the samples to summarize.

    Overwriting is not enough: the larger value may win, and an interval may no longer have every kind.
    """
    every = rollup.every_ms
    counts = await asyncio.to_thread(sample_counts, page, every)  # Stale markers count: they may have replaced samples.
    counts = counts._replace(keys=await asyncio.to_thread(lambda: [with_kind(key, "count") for key in page.keys]))
    span = int(counts.times.min()) - every, int(counts.times.max())
    selection = Selection(rollup_selectors([[]], "count"), span[0] + 1, span[1], PAGE_SAMPLES, keys=counts.keys)
    partly_kept, incomplete = set[bytes](), np.zeros(len(counts.times), bool)
    async for stored in router.scan(rollup.into, selection):
        kept = ~(looked_up(stored, counts).values >= stored.values)
        partly_kept.update(stored.keys[row] for row in np.unique(rows_of(stored.offsets)[kept]).tolist())
        incomplete |= looked_up(counts, stored).values > counts.values
    for start, end in joined((end - every, end) for end in np.unique(counts.times[incomplete]).tolist()):
        await note_gap(router.client, rollup, start, end)  # The page may have samples that the kept interval lacks.

    def keys_by_span() -> dict[tuple[int, int], list[bytes]]:
        keys = defaultdict[tuple[int, int], list[bytes]](list)
        for key, ends, _ in counts.without(np.flatnonzero(incomplete)).each():
            for each in joined((end - every, end) for end in ends.tolist()) if key in partly_kept else [span]:
                keys[each] += [key.replace(b"\xfdrollup\xffcount", b"\xfdrollup\xff" + kind.encode()) for kind in KINDS]
        return keys

    for (start, end), keys in (await asyncio.to_thread(keys_by_span)).items():
        await router.delete_series(rollup.into, keys, start + 1, end)
    return page.without(np.flatnonzero(incomplete.repeat(counts.values.astype(np.int64))))


async def only_superseding(router: RegionRouter, rollup: Rollup, page: SeriesSet, expired_ms: int) -> SeriesSet:
    """Drop a page's samples in the intervals whose rollups have expired samples, and record those intervals as gaps."""
    every, starts, stored = rollup.every_ms, page.times // rollup.every_ms * rollup.every_ms, []
    if starts.min() >= expired_ms:
        return page
    selection = Selection([[]], int(starts.min()) + 1, int(starts.max()) + every, PAGE_SAMPLES, keys=page.keys)
    for kind in ("count", "age"):
        series = union([each.as_batch() async for each in router.scan(rollup.into, of_kind(selection, kind))])
        stored.append(series._replace(keys=[*map(without_kind, series.keys)]))
    _, partial = await asyncio.to_thread(irreplaceable, page, stored[0], stored[1], every, expired_ms)
    partial &= starts < expired_ms
    for start, end in joined((start, start + every) for start in np.unique(starts[partial]).tolist()):
        await note_gap(router.client, rollup, start, end)
    return page.without(np.flatnonzero(partial))
