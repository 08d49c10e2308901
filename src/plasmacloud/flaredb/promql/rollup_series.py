"""The rollup series that one slice of a query reads, with the replicas of HA pairs merged interval by interval.

Each replica has its own rollups, so they stay valid when the replica labels change or one replica is deleted.
"""

import functools
from collections.abc import Callable, Sequence
from typing import Final

import numpy as np

from plasmacloud.flaredb.promql.context import Context
from plasmacloud.flaredb.promql.replicas import deduplicated, logical_keys
from plasmacloud.flaredb.promql.vectors import group_rows
from plasmacloud.flaredb.storage.native import Array
from plasmacloud.flaredb.storage.samples import STALE, SampleRun, SeriesSet, is_reference, offsets_of, rows_of, union

_MARKER_DELAY_MS: Final = 60_000
_REPLICAS: Final = "older results are estimates: each rollup interval of an HA pair comes from one of its replicas"
_NO_AGE: Final = "older results may include series that had ended: rollups from before release 0.4.0 do not record that"


class RollupSeries:
    """The input of a function on rollups. ``read`` returns the rollups of a kind; ``recent`` are the later samples."""

    def __init__(
        self, context: Context, read: Callable[[str], SeriesSet], recent: SeriesSet, replica_labels: Sequence[str]
    ) -> None:
        self.recent = deduplicated(recent, replica_labels)
        self._context, self._read = context, functools.cache(read)
        self._recent_keys, self._replica_labels = recent.keys, replica_labels

    def load(self, kind: str) -> SeriesSet:
        """Return the rollups of a kind. Extremes are those of all replicas; the rest is from the most complete one."""
        series = self._read(kind)

        def ranks() -> Array:
            if kind in ("min", "max"):
                return series.values if kind == "min" else -series.values
            return -looked_up(series, self._read("count")).values

        return self._merged(series, series.times, ranks)

    def final_samples(self) -> SeriesSet:
        """Return the last sample or stale marker of each interval at its original time, and the recent samples."""
        ages = self._read("age")
        markers = ages._replace(values=np.full(len(ages.times), STALE)).without(np.flatnonzero(ages.values > 0))
        series = union([self._read("last").as_batch(), markers.as_batch()], last_wins=True)
        age = looked_up(series, ages).values
        if np.isnan(age).any():
            self._context.warn(_NO_AGE)
            age = np.nan_to_num(age, nan=1.0)
        timed = series._replace(times=series.times - np.abs(age).astype(np.int64))
        # As with raw samples, a stale marker ends a series only if no other replica has had a sample shortly before.
        merged = self._merged(timed, series.times, lambda: np.where(age < 0, _MARKER_DELAY_MS - age, age))
        return union([merged.as_batch(), self.recent.as_batch()])

    def mixes_floats_and_histograms(self) -> bool:
        """Return whether a series has both in one interval."""
        if not (sums := self._read("sum")).histograms:
            return False
        return bool((is_reference(sums.values) & (looked_up(sums, self._read("min")).ids >= 0)).any())

    def _merged(self, series: SeriesSet, intervals: Array, ranks: Callable[[], Array]) -> SeriesSet:
        """Keep the sample with the lowest rank among the replicas of each series and interval."""
        stored = [*{*series.keys, *self._recent_keys}]
        keys = logical_keys(series.keys, self._replica_labels)
        if len({*logical_keys(stored, self._replica_labels)}) == len(stored):
            return series._replace(keys=keys)
        self._context.warn(_REPLICAS)
        groups, group_of, replica_of = group_rows(keys), np.empty(len(keys), np.int64), np.empty(len(keys), np.int64)
        for group, members in enumerate(groups.values()):
            for replica, row in enumerate(sorted(members, key=series.keys.__getitem__)):
                group_of[row], replica_of[row] = group, replica
        rows = rows_of(series.offsets)
        order = np.lexsort((replica_of[rows], ranks(), intervals, group_of[rows]))
        kept = order[run_starts(group_of[rows[order]], intervals[order])]
        offsets = offsets_of(np.bincount(group_of[rows[kept]], minlength=len(groups)))
        return SeriesSet([*groups], offsets, series.times[kept], series.values[kept], series.histograms)


def sample_counts(samples: SeriesSet, every_ms: int) -> SeriesSet:
    """Return the number of samples in each interval, stamped with its end like a rollup."""
    ends = (samples.times // every_ms + 1) * every_ms
    firsts = run_starts(rows_of(samples.offsets), ends)
    sizes = np.diff(firsts, append=len(ends)).astype(float)
    return SeriesSet(samples.keys, firsts.searchsorted(samples.offsets), ends[firsts], sizes)


def irreplaceable(raw: SeriesSet, counts: SeriesSet, ages: SeriesSet, every: int, expired: int) -> tuple[Array, Array]:
    """Return the ends of the rollup intervals that have samples which ``raw`` lacks, and which raw samples are in them.

    Raw samples supersede a series' interval if they are at least as many, include its last sample, and reach into its
    part before ``expired``. That is so after an import, even if the interval was summarized halfway through it.
    """
    age = np.abs(np.nan_to_num(looked_up(counts, ages).values)).astype(np.int64)  # Early releases recorded none.
    has_last = (age == 0) | (looked_up(counts._replace(times=counts.times - age), raw).ids >= 0)
    has_enough = looked_up(counts, sample_counts(raw.without_stale(), every)).values >= counts.values
    imported = sample_counts(raw.without(np.flatnonzero(raw.times >= expired)), every)
    has_start = (counts.times - every >= expired) | (looked_up(counts, imported).ids >= 0)
    kept = counts.without(np.flatnonzero(has_last & has_enough & has_start))
    return np.unique(kept.times), looked_up(raw._replace(times=(raw.times // every + 1) * every), kept).ids >= 0


def run_starts(ids: Array, intervals: Array) -> Array:
    """Return the positions at which the series or the interval changes, including the first."""
    return np.flatnonzero(np.diff(ids, prepend=-1) | np.diff(intervals, prepend=-1))


def looked_up(series: SeriesSet, other: SeriesSet) -> SampleRun:
    """Return the sample of ``other`` for each sample of ``series``. A missing one is NaN with the ID -1."""
    if (
        other.keys == series.keys
        and np.array_equal(other.offsets, series.offsets)
        and np.array_equal(other.times, series.times)
    ):
        return other.as_batch().run
    numbers = {key: row for row, key in enumerate(other.keys)}
    rows = np.array([numbers.get(key, -1) for key in series.keys], np.int64)[rows_of(series.offsets)]
    wanted, there = (
        rows << 42 | series.times,
        np.append(rows_of(other.offsets).astype(np.int64) << 42 | other.times, 2**63 - 1),
    )
    places = np.where(there[places := there.searchsorted(wanted)] == wanted, places, -1)
    return SampleRun(np.minimum(places, 0), series.times, np.append(other.values, np.nan)[places], other.histograms)
