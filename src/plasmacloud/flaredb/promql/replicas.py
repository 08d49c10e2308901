"""Deduplication of series that differ only in a replica label, as an HA pair of Prometheus servers writes them.

Both copies are stored. A query uses the replica whose label sorts first, and fills its gaps from the others.
"""

from collections.abc import Sequence
from typing import Final

import numpy as np

from plasmacloud.flaredb.labels import projection
from plasmacloud.flaredb.promql.vectors import group_rows
from plasmacloud.flaredb.storage.kernels import STALE_BITS
from plasmacloud.flaredb.storage.native import Array
from plasmacloud.flaredb.storage.samples import SeriesSet, offsets_of, rows_of

_LONGEST_INTERVAL_MS: Final = 120_000


def logical_keys(keys: list[bytes], labels: Sequence[str]) -> list[bytes]:
    """Return the keys without replica labels. If none has any, this is the same list."""
    joined = b"".join(keys) if labels else b""
    if not any(b"\xfd%b\xff" % name.encode() in joined for name in labels):
        return keys
    return [*map(projection(labels, keep=False), keys)]


def deduplicated(series: SeriesSet, labels: Sequence[str]) -> SeriesSet:
    """Merge the replicas of each series, and drop the replica labels."""
    if (keys := logical_keys(series.keys, labels)) is series.keys:
        return series
    groups = group_rows(keys)
    if len(groups) == len(keys) or not len(series.times):
        return series._replace(keys=keys)
    group_of, rank_of = np.empty(len(keys), np.int64), np.empty(len(keys), np.int32)
    for group, members in enumerate(groups.values()):
        for rank, row in enumerate(sorted(members, key=series.keys.__getitem__)):
            group_of[row], rank_of[row] = group, rank
    intervals = np.full(len(groups), _LONGEST_INTERVAL_MS)
    np.minimum.at(intervals, group_of, _intervals(series))
    # One number orders the samples by series and time, and keeps series further apart than any interval.
    rows, since = rows_of(series.offsets), series.times - series.times.min()
    stride = int(since.max()) + 4 * _LONGEST_INTERVAL_MS
    places, ranks, near = group_of[rows] * stride + since, rank_of[rows], intervals[group_of[rows]]
    stale, kept = series.values.view(np.int64) == STALE_BITS, np.empty(0, np.int64)
    for rank in range(rank_of.max() + 1):
        own = np.flatnonzero((ranks == rank) & ~stale)
        taken = np.concatenate([[-stride], places[kept], [len(groups) * stride]])
        after = taken.searchsorted(places[own])
        in_gap = np.minimum(places[own] - taken[after - 1], taken[after] - places[own]) > near[own]
        kept = _in_order(np.append(kept, own[in_gap]), places)
    ended = np.flatnonzero(stale)
    for rank in range(rank_of.max() + 1 if len(ended) else 0):  # A series has ended only if no replica still has it.
        if len(own := _in_order(np.flatnonzero(ranks == rank), places)):
            last = own[np.maximum(places[own].searchsorted(places[ended], "right") - 1, 0)]
            age = places[ended] - places[last]
            ended = ended[stale[last] | (age < 0) | (age > 2 * near[ended])]
    kept = _in_order(np.append(kept, ended), places)
    kept = kept[np.diff(places[kept], prepend=-1) > 0]
    offsets = offsets_of(np.bincount(places[kept] // stride, minlength=len(groups)))
    return SeriesSet([*groups], offsets, series.times[kept], series.values[kept], series.histograms)


def _in_order(samples: Array, places: Array) -> Array:
    return samples[places[samples].argsort(kind="stable")]


def _intervals(series: SeriesSet) -> Array:
    """Estimate each series' scrape interval as the median of three of its steps."""
    lengths = np.diff(series.offsets)
    at = series.offsets[:-1] + (lengths - 1) * np.array([[1], [2], [3]]) // 4
    steps = series.times.take(at + 1, mode="clip") - series.times.take(at, mode="clip")
    return np.where(lengths > 1, np.sort(steps, axis=0)[1], _LONGEST_INTERVAL_MS)
