"""Evaluation of a selector and its function in bounded memory, from raw samples or from rollups.

The steps are evaluated in slices whose samples fit in `SLICE_SAMPLES`. If a single window does not fit, the series are
split instead.
"""

import functools
from collections.abc import Callable, Sequence
from itertools import pairwise
from typing import Final, NamedTuple

import numpy as np
from msgspec.structs import replace

from plasmacloud.flaredb.errors import TooManySamples
from plasmacloud.flaredb.labels import LabelMatcher
from plasmacloud.flaredb.promql import rollups
from plasmacloud.flaredb.promql.context import Context
from plasmacloud.flaredb.promql.range_functions import over_windows
from plasmacloud.flaredb.promql.replicas import deduplicated, logical_keys
from plasmacloud.flaredb.promql.rollup_series import RollupSeries, irreplaceable
from plasmacloud.flaredb.promql.rollups import RollupTier
from plasmacloud.flaredb.promql.vectors import MAX_SAMPLES, Vector, VectorParts, group_rows
from plasmacloud.flaredb.rollup_keys import of_kind, without_kind
from plasmacloud.flaredb.storage.commands import Selection
from plasmacloud.flaredb.storage.native import Array
from plasmacloud.flaredb.storage.region_data import HISTOGRAM_AS_SAMPLES
from plasmacloud.flaredb.storage.samples import SampleBatch, SeriesSet, union

SLICE_SAMPLES = 3_000_000
MAX_KEYS: Final = 5 * MAX_SAMPLES
"""The limit of a selection that returns only keys, in samples."""


class SampleSource(NamedTuple):
    """A tenant's data as a query sees it. The finest of the ``tiers`` comes first.

    They may have samples that the tenant lacks before ``floor_ms``, its expiry, and ``begins_ms``, its first sample.
    ``latest_floor_ms`` returns a later floor if samples have expired since the query began. ``reserve`` waits until
    the query may allocate a matrix with this many cells.
    """

    select: Callable[[Selection], SeriesSet]
    replica_labels: Sequence[str] = ()
    floor_ms: int = 0
    tiers: Sequence[RollupTier] = ()
    latest_floor_ms: Callable[[], int] = lambda: 0
    reserve: Callable[[int], None] = lambda _: None
    begins_ms: int = 0
    reads: Sequence[int] = ()  # the number of samples in each read so far

    @property
    def complete_ms(self) -> int:
        return max(self.floor_ms, self.begins_ms)

    def tiers_for(self, selection: Selection) -> Sequence[RollupTier]:
        """Return the rollups that may have series of a selection which the tenant lacks."""
        return self.tiers if selection.start < self.complete_ms else ()

    def stored_keys(self, selection: Selection) -> list[bytes]:
        """Return the keys of the selected series, including those that have survived only in rollups."""
        selection = replace(selection, keys_only=True)
        keys = self.select(selection).keys
        for tier in self.tiers_for(selection):
            rolled = of_kind(
                replace(
                    selection, start=selection.start + 1, end=min(selection.end, self.complete_ms - 1) + tier.every_ms
                ),
                "last",
            )
            keys = [*dict.fromkeys([*keys, *map(without_kind, tier.select(rolled).keys)])]
        return keys

    def ignoring(self, names: set[str]) -> "SampleSource":
        """Return the source without deduplication if a query mentions a replica label among these ``names``."""
        return self._replace(replica_labels=()) if names.intersection(self.replica_labels) else self


class SelectorReader:
    """The evaluation of one function on one selector. See `over_windows` for the arguments."""

    def __init__(
        self, context: Context, source: SampleSource, matchers: Sequence[LabelMatcher], name: str, width: int
    ) -> None:
        self._context, self._source, self._name, self._width = context, source, name, width
        self._selector = [[*matchers]]
        self._most = self._load = self._steps = self._most_cells = 0

    def evaluate(self, ends: Array, parameter: Array, most_cells: int) -> Vector:
        """Return the result at all steps. More than ``most_cells`` series times steps raise `TooManySamples`."""
        source, parts = self._source, VectorParts(len(ends), most_cells)
        self._steps, self._most_cells = len(ends), most_cells
        complete_ms = source.complete_ms if source.tiers else 0
        raw_from = complete_ms and int(ends.searchsorted(complete_ms + self._width - 1))
        if raw_from < len(ends):
            self._slices(None, ends, parameter, raw_from, parts)
        if raw_from:
            shortfalls = np.array([tier.shortfall(ends[:raw_from], self._width, complete_ms) for tier in source.tiers])
            if shortfalls.min(axis=0).any():
                self._context.warn("older results may be incomplete: no rollup covers all of their time range")
            best = shortfalls.argmin(axis=0)
            for first, end in pairwise([*np.flatnonzero(np.diff(best, prepend=-1)).tolist(), raw_from]):
                self._slices(source.tiers[best[first]], ends[:end], parameter, first, parts)
        if len(ends) and source.latest_floor_ms() > max(source.floor_ms, ends[0] - self._width + 1):
            self._context.warn("samples expired during the query: repeat it for a complete result")
        return parts.joined()

    def _slices(self, tier: RollupTier | None, ends: Array, parameter: Array, first: int, parts: VectorParts) -> None:
        pending: list[tuple[list[list[bytes]] | None, int, int]] = [(None, first, len(ends))]
        evaluate = self._raw_slice if tier is None else functools.partial(self._old_slice, tier)
        while pending:
            groups, at, size = pending.pop()
            keys, largest = None if groups is None else [key for group in groups for key in group], len(ends)
            while at < len(ends):
                self._context.check_time()
                some = slice(at, min(at + size, len(ends)))
                size, worth_splitting = some.stop - at, ends[some][-1] - ends[at] > self._width
                indivisible = groups is not None and len(groups) < 2 and not worth_splitting
                self._most, self._load = MAX_SAMPLES if indivisible else SLICE_SAMPLES, 0
                try:
                    found = evaluate(keys, ends[some], parameter[some])
                except _SliceTooLarge:
                    if indivisible:
                        raise TooManySamples(MAX_SAMPLES) from None
                    if worth_splitting:
                        size, largest = -(-size // 6), max(1, size * 3 // 4)
                        continue
                    groups = self._groups(tier, ends[at:]) if groups is None else groups
                    halves = groups[len(groups) // 2 :], groups[: len(groups) // 2]
                    pending += [(half, at, size) for half in halves if half]
                    break
                parts.add(at, found.only(found.present))
                at, size = (
                    some.stop,
                    min(largest, max(size, min(6 * size, size * SLICE_SAMPLES * 3 // 4 // (self._load or 1)))),
                )

    def _groups(self, tier: RollupTier | None, ends: Array) -> list[list[bytes]]:
        """Return the keys of all series, with the replicas of each series together."""
        reach = self._width + (0 if tier is None else 3 * tier.every_ms)
        keys = self._source.stored_keys(Selection(self._selector, int(ends[0]) - reach + 1, int(ends[-1]), MAX_KEYS))
        return [
            [keys[row] for row in rows] for rows in group_rows(logical_keys(keys, self._source.replica_labels)).values()
        ]

    def _raw_slice(self, keys: list[bytes] | None, ends: Array, parameter: Array) -> Vector:
        first, last, width = int(ends[0]), int(ends[-1]), self._width
        step = int(ends[1] - ends[0]) if len(ends) > 1 else 0
        windows = (step, width) if step > 1.2 * width else (0, 0)
        selection = Selection(self._selector, first - width + 1, last, 0, every=windows[0], width=windows[1], keys=keys)
        return self._over_samples(self._read(self._source.select, selection), ends, parameter)

    def _over_samples(self, samples: SeriesSet, ends: Array, parameter: Array) -> Vector:
        self._reserve(samples := deduplicated(samples, self._source.replica_labels))
        return over_windows(self._context, self._name, samples, ends, self._width, parameter)

    def _old_slice(self, tier: RollupTier, keys: list[bytes] | None, ends: Array, parameter: Array) -> Vector:
        """Evaluate each step on raw samples, unless the rollup has more in its window. Then use both."""
        context, source, name, width, every = self._context, self._source, self._name, self._width, tier.every_ms
        seam, last = tier.seam_ms(source.complete_ms), int(ends[-1])
        start = ((int(ends[0]) - rollups.widened(name, width, every)) // every - 1) * every
        rolled = Selection(self._selector, start + 1, min((last // every + 1) * every, seam), 0, keys=keys)
        raw = self._read(source.select, replace(rolled, start=start, end=max(last, rolled.end - 1)))

        @functools.cache
        def stored(kind: str) -> SeriesSet:
            found = self._read(tier.select, of_kind(rolled, kind))
            source.reserve((len(found.keys) + len(raw.keys)) * len(ends))
            return found._replace(keys=[*map(without_kind, found.keys)])

        def load(kind: str) -> SeriesSet:
            if (found := stored(kind)).keys:
                context.inform(f"older results are computed from rollups at intervals of {every / 60_000:g}m")
            fresh = [SampleBatch(raw.keys, summaries[kind])] if kind in summaries else []
            return union([found.as_batch(), *fresh], last_wins=True) if fresh else found

        needs_rollup, summaries = np.ones(len(ends), bool), {}
        if len(raw.times):
            old = raw.without(np.flatnonzero(raw.times >= seam))
            needed, partial = irreplaceable(old, stored("count"), stored("age"), every, source.floor_ms)
            needs_rollup = needed.searchsorted(ends - width + 1, "right") < needed.searchsorted(ends + every, "right")
            if not needs_rollup.any():
                return self._over_samples(raw, ends, parameter)
            summaries = rollups.runs_by_kind(old.without(np.flatnonzero(partial)), every)
            if (old.times[partial] < source.floor_ms).any():
                context.warn("older results may omit imported samples that share a rollup interval with expired ones")
        series = RollupSeries(context, load, raw.without(np.flatnonzero(raw.times < seam)), source.replica_labels)
        result = rollups.over_rollups(context, name, series, ends, width, parameter, every_ms=every, seam_ms=seam)
        if needs_rollup.all():
            return result
        result, exact = result.only(needs_rollup), self._over_samples(raw, ends, parameter).only(~needs_rollup)
        both = Vector(result.keys + exact.keys, *map(np.concatenate, zip(result[1:], exact[1:], strict=True)))
        return both.relabelled(both.keys)

    def _reserve(self, samples: SeriesSet) -> None:
        if (cells := len(samples.keys) * self._steps) > self._most_cells:
            raise TooManySamples(self._most_cells)
        self._source.reserve(cells)

    def _read(self, select: Callable[[Selection], SeriesSet], selection: Selection) -> SeriesSet:
        try:
            found = select(replace(selection, most=max(0, self._most - self._load)))
        except TooManySamples:
            raise _SliceTooLarge from None
        self._load += len(found.times) + HISTOGRAM_AS_SAMPLES * len(found.histograms)
        return found


class _SliceTooLarge(Exception):
    pass
