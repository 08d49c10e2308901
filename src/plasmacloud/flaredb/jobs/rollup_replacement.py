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
from plasmacloud.flaredb.promql.rollup_series import looked_up, run_starts
from plasmacloud.flaredb.records import Rollup
from plasmacloud.flaredb.rollup_keys import KINDS, rollup_selectors, with_kind
from plasmacloud.flaredb.rollup_state import note_gap
from plasmacloud.flaredb.storage.commands import Selection
from plasmacloud.flaredb.storage.samples import SeriesSet, rows_of


async def clear_replaced(router: RegionRouter, rollup: Rollup, page: SeriesSet) -> SeriesSet:
    """Delete the rollups that a page of samples replaces, and return the samples to summarize.

    Overwriting is not enough: the larger value may win, and an interval may no longer have every kind.
    """
    every = rollup.every_ms
    counts = await asyncio.to_thread(_sample_counts, page, every)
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


async def without_rolled(router: RegionRouter, rollup: Rollup, page: SeriesSet) -> SeriesSet:
    """Return the samples of a page whose series has no stored rollup for their interval."""
    counts = await asyncio.to_thread(_sample_counts, page, rollup.every_ms)
    start, end, rolled = int(counts.times.min()), int(counts.times.max()), np.zeros(len(counts.times), bool)
    selection = Selection(rollup_selectors([[]], "count"), start, end, PAGE_SAMPLES, keys=counts.keys)
    async for stored in router.scan(rollup.into, selection):
        rolled |= looked_up(counts, stored).values > 0
    return page.without(np.flatnonzero(rolled.repeat(counts.values.astype(np.int64))))


def _sample_counts(page: SeriesSet, every_ms: int) -> SeriesSet:
    """Return the page's rollup of the kind ``count``, but including stale markers, which may have replaced samples."""
    ends = (page.times // every_ms + 1) * every_ms
    firsts = run_starts(rows_of(page.offsets), ends)
    keys, sizes = [with_kind(key, "count") for key in page.keys], np.diff(firsts, append=len(ends))
    return SeriesSet(keys, firsts.searchsorted(page.offsets), ends[firsts], sizes.astype(float))
