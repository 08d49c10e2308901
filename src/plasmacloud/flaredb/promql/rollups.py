"""Rollups: their computation from samples, and the evaluation of functions on them after the samples have expired.

A rollup has one series for each of `KINDS`, named in the label ``rollup``. A sample is stamped with the exclusive end
of its interval. ``increase`` is what a counter counted between the interval's first and last sample, across resets.
``age`` is the time in milliseconds from the last sample to the end, and is negated if that sample is a stale marker.
"""

from collections.abc import Callable, Sequence
from typing import Final, NamedTuple

import numpy as np

from plasmacloud.flaredb import histogram
from plasmacloud.flaredb.formats.histograms import decode_histogram, encode_histogram
from plasmacloud.flaredb.labels import make_key
from plasmacloud.flaredb.promql.context import Context
from plasmacloud.flaredb.promql.range_functions import INSTANT, TIMESTAMP, over_windows
from plasmacloud.flaredb.promql.rollup_series import RollupSeries, looked_up, run_starts
from plasmacloud.flaredb.promql.vectors import Vector
from plasmacloud.flaredb.rollup_keys import LABEL, escaped_key
from plasmacloud.flaredb.storage.commands import Selection
from plasmacloud.flaredb.storage.kernels import STALE_BITS
from plasmacloud.flaredb.storage.native import Array
from plasmacloud.flaredb.storage.samples import (
    SampleBatch,
    SampleRun,
    SeriesSet,
    is_reference,
    pooled,
    referenced,
    references,
    union,
)

_EXACT: Final = {f"{each}_over_time" for each in ("min", "max", "sum", "count", "avg", "first", "last", "present")}
_OF_LIVE_SERIES: Final = ("avg_over_time", "last_over_time", "present_over_time")
_LIVE_MS: Final = 300_000
_OF_COUNTERS: Final = ("rate", "irate", "increase")
_OF_PAIRS: Final = ("delta", "idelta", "deriv", "predict_linear", "changes", "resets")


class RollupTier(NamedTuple):
    """A rollup that a query can read: its interval, the time from which it is complete, and its tenant's samples.

    ``gaps`` are the disjoint time ranges in which it may differ from the samples nevertheless.
    """

    every_ms: int
    floor_ms: int
    select: Callable[[Selection], SeriesSet]
    gaps: Sequence[tuple[int, int]] = ()

    def seam_ms(self, raw_floor_ms: int) -> int:
        """Return the start of the first interval whose raw samples are complete."""
        return -(-raw_floor_ms // self.every_ms) * self.every_ms

    def shortfall(self, ends: Array, width: int, raw_floor_ms: int) -> Array:
        """Score how much of each window the rollup lacks: 0 for nothing. Expired time weighs more than a gap."""
        starts, stops = ends - width, np.minimum(ends + 1, self.seam_ms(raw_floor_ms))
        first_intervals = (ends + 1 - max(width, self.every_ms)) // self.every_ms * self.every_ms
        score = np.zeros(len(ends))
        for weight, spans in ((2.0, [(0, self.floor_ms)]), (1.0, self.gaps)):
            for start, end in spans:
                stop = np.minimum(stops, end)
                touched = np.maximum(first_intervals, start) < stop
                score += weight * touched * np.maximum(1, stop - np.maximum(starts, start))
        return score


def summarize(page: SeriesSet, every_ms: int) -> list[SampleBatch]:
    """Compute the rollup samples of a page, one batch for each kind."""
    runs = runs_by_kind(page, every_ms)
    keys, suffixes = [*map(escaped_key, page.keys)], {kind: make_key({LABEL: kind}) for kind in runs}
    return [SampleBatch([key + suffixes[kind] for key in keys], run) for kind, run in runs.items()]


def runs_by_kind(page: SeriesSet, every_ms: int) -> dict[str, SampleRun]:
    if not len(page.times):
        return {}
    return _statistics(page.without_stale().as_batch().run, every_ms) | {"age": _ages(page.as_batch().run, every_ms)}


def _ages(samples: SampleRun, every_ms: int) -> SampleRun:
    ends = (samples.times // every_ms + 1) * every_ms
    lasts = np.append(run_starts(samples.ids, ends)[1:], len(ends)) - 1
    signs = np.where(samples.values[lasts].view(np.int64) == STALE_BITS, -1.0, 1.0)
    return SampleRun(samples.ids[lasts], ends[lasts], signs * (ends[lasts] - samples.times[lasts]))


def _statistics(samples: SampleRun, every_ms: int) -> dict[str, SampleRun]:
    ids, times, values, stored = samples
    if not len(ids):
        return {}
    ends, pool = (times // every_ms + 1) * every_ms, [*stored]
    firsts = run_starts(ids, ends)
    counts, begins = np.diff(firsts, append=len(ids)), np.zeros(len(ids), bool)
    begins[firsts] = True
    with np.errstate(all="ignore"):
        steps = _increments(values, values, np.zeros(len(ids)), begins, pool)
        floats = np.where(is_reference(values), np.nan, values)
        found = {"min": np.fmin.reduceat(floats, firsts), "max": np.fmax.reduceat(floats, firsts)}
        found |= {"sum": _sums(values, firsts, pool), "count": counts.astype(float)}
        found |= {"last": values[firsts + counts - 1], "first": values[firsts], "increase": _sums(steps, firsts, pool)}
    has_floats = np.logical_or.reduceat(~is_reference(values), firsts)
    runs = {kind: SampleRun(ids[firsts], ends[firsts], each, pool) for kind, each in found.items()}
    return runs | {kind: runs[kind].take(has_floats) for kind in ("min", "max")}


def widened(name: str, width: int, every_ms: int) -> int:
    """Return the window over which a function is evaluated on a rollup: one that contains enough intervals."""
    return every_ms if name == "irate" else max(width, every_ms * (2 if name in _OF_PAIRS else 1))


def over_rollups(
    context: Context,
    name: str,
    series: RollupSeries,
    ends: Array,
    width: int,
    parameter: Array,
    *,
    every_ms: int,
    seam_ms: int,
) -> Vector:
    """Evaluate a function on the intervals before ``seam_ms`` and the samples after, and warn unless it is exact.

    An interval excludes its end, while a window includes it. A step at the end of an interval is therefore evaluated
    one millisecond earlier.
    """
    ends, instant = ends - (ends % every_ms == 0), name in (INSTANT, TIMESTAMP)
    known_ends = np.where(ends >= seam_ms, ends, (ends + 1) // every_ms * every_ms - 1)
    interval = f"{every_ms / 60_000:g}m"
    if not instant and name not in _EXACT:
        context.warn(f"older results of {name}() are estimates from rollups at intervals of {interval}")
    elif (known_ends != ends).any() or (not instant and (width % every_ms or ((ends + 1) % every_ms).any())):
        context.warn(f"older results are estimates: the query's times and ranges are not multiples of {interval}")
    if instant:
        return over_windows(context, name, series.final_samples(), known_ends, width, parameter)
    if name in ("sum_over_time", "avg_over_time") and series.mixes_floats_and_histograms():
        context.warn("older results leave out floats that share a rollup interval with histograms")
    result = _over_intervals(context, name, series, ends, width, parameter, every_ms=every_ms, seam_ms=seam_ms)
    if name in _OF_LIVE_SERIES and width < every_ms:
        # The widened window would count a series together with all those that it has replaced.
        live = over_windows(context, TIMESTAMP, series.final_samples(), known_ends, max(width, _LIVE_MS), parameter)
        steps = dict(zip(live.keys, live.present, strict=True))
        for row, key in enumerate(result.keys):
            result.present[row] &= steps.get(key, False)
    return result


def _over_intervals(
    context: Context,
    name: str,
    source: RollupSeries,
    ends: Array,
    width: int,
    parameter: Array,
    *,
    every_ms: int,
    seam_ms: int,
) -> Vector:
    """Evaluate a range function. Sums, counts and increases are scaled from whole intervals to the window."""
    wide, recent = widened(name, width, every_ms), source.recent.without_stale()

    def joined(kind: str, constant: float | None = None) -> SeriesSet:
        rolled = source.load(kind)
        raw = recent if constant is None else recent._replace(values=np.full(len(recent.times), constant))
        return union([rolled._replace(times=rolled.times - 1).as_batch(), raw.as_batch()])

    def over(function: str, series: SeriesSet) -> Vector:
        return over_windows(context, function, series, ends, wide, parameter)

    def scaled(vector: Vector, factors: Array) -> Vector:
        factors = np.broadcast_to(factors, vector.values.shape)
        found = vector._replace(values=vector.values * factors)
        for row, step in context.cells(context.has_histogram(vector)):
            if isinstance(value := context.value(vector.values[row, step]), histogram.Histogram):
                context.put(found, row, step, value.times(float(factors[row, step])))
        return found

    covered = (
        np.where(ends >= seam_ms, ends + 1, (ends + 1) // every_ms * every_ms)
        - (ends - wide + 1) // every_ms * every_ms
    )
    covered = np.maximum(covered, 1)
    match name:
        case _ if name in _OF_COUNTERS:
            return scaled(over("sum_over_time", _counted(joined)), (width if name == "increase" else 1000) / covered)
        case "sum_over_time" | "count_over_time":
            return scaled(
                over("sum_over_time", joined("sum") if name[0] == "s" else joined("count", 1.0)), width / covered
            )
        case "avg_over_time":
            sums = joined("sum")
            counts = sums._replace(values=looked_up(sums, joined("count", 1.0)).values, histograms=())
            return scaled(over("sum_over_time", sums), 1 / over("sum_over_time", counts).values)
        case "min_over_time" | "max_over_time":
            return over(name, joined(name[:3]))
        case "first_over_time":
            last, pool = joined("last"), list[bytes]()
            own, first = pooled([last.as_batch().run, looked_up(last, joined("first"))], pool)
            return over(name, last._replace(values=np.where(first.ids < 0, own.values, first.values), histograms=pool))
        case "delta":
            return scaled(over(name, joined("last")), np.array(width / wide))
    return over(name, joined("last"))


def _counted(joined: Callable[..., SeriesSet]) -> SeriesSet:
    """Return what each counter has counted in each interval, including the step from the interval before."""
    series, pool = joined("last"), list[bytes]()
    runs = [series.as_batch().run, looked_up(series, joined("first")), looked_up(series, joined("increase", 0.0))]
    last, first, inside = pooled(runs, pool)
    begins = np.diff(last.ids, prepend=-1) != 0
    firsts, insides = first.values, inside.values
    if (
        old := (first.ids < 0) | (inside.ids < 0)
    ).any():  # Release 0.2.0 did not record these; assume at most one reset.
        low, high = (looked_up(series, joined(kind)).values for kind in ("min", "max"))
        before = np.where(begins, low, np.roll(last.values, 1))
        at_start = np.where(low < before, np.where(high >= before, before, low), low)
        reset = (low < before) & (high >= before) | (last.values < high)
        firsts = np.where(old, at_start, firsts)
        insides = np.where(old, np.where(reset, high - at_start + last.values, last.values - low), insides)
    return series._replace(values=_increments(firsts, last.values, insides, begins, pool), histograms=pool)


def _increments(firsts: Array, lasts: Array, insides: Array, begins: Array, pool: list[bytes]) -> Array:
    """Add to each interval's own increase the step from the previous interval. New histograms go into ``pool``."""
    befores = np.roll(lasts, 1)
    found = insides + np.where(begins, 0.0, np.where(firsts < befores, firsts, firsts - befores))
    if not pool:
        return found
    marked = [is_reference(each) for each in (firsts, befores, insides)]
    found[np.logical_or.reduce(marked)] = 0.0  # A change between floats and histograms counts as nothing.
    for at in np.flatnonzero(marked[0]).tolist():
        first, before, inside = (
            decode_histogram(pool[referenced(each[at : at + 1])[0]]) if kinds[at] else None
            for each, kinds in zip((firsts, befores, insides), marked, strict=True)
        )
        if first is not None:
            step = first.times(0.0) if before is None or begins[at] else histogram.increment(first, before)
            found[at] = _stored(histogram.summed([step, *filter(None, [inside])]) or step, pool)
    return found


def _sums(values: Array, firsts: Array, pool: list[bytes]) -> Array:
    """Return the sum of each interval. It is that of its histograms if it has any."""
    marked, ends = is_reference(values), np.append(firsts[1:], len(values))
    found = np.add.reduceat(np.where(marked, 0.0, values), firsts)
    for at in np.flatnonzero(np.logical_or.reduceat(marked, firsts)).tolist():
        inside = slice(firsts[at], ends[at])
        given = [decode_histogram(pool[each]) for each in referenced(values[inside][marked[inside]]).tolist()]
        found[at] = _stored(
            histogram.summed([each for each in given if each.is_custom == given[-1].is_custom]) or given[-1], pool
        )
    return found


def _stored(value: histogram.Histogram, pool: list[bytes]) -> float:
    pool.append(encode_histogram(value))
    return float(references(np.array([len(pool) - 1]))[0])
