"""PromQL functions on range vectors: compiled for floats, and in Python for windows that contain native histograms."""

import functools
from collections.abc import Callable, Sequence
from typing import Final

import numpy as np

from plasmacloud.flaredb import histogram
from plasmacloud.flaredb.errors import MetricsError
from plasmacloud.flaredb.formats.histograms import decode_histogram
from plasmacloud.flaredb.histogram import Histogram
from plasmacloud.flaredb.promql import windows
from plasmacloud.flaredb.promql.aggregations import quantiles
from plasmacloud.flaredb.promql.context import MIXED_KINDS, MIXED_SCHEMAS, Context, Value
from plasmacloud.flaredb.promql.vectors import Vector, new_vector
from plasmacloud.flaredb.storage.kernels import STALE_BITS
from plasmacloud.flaredb.storage.native import Array
from plasmacloud.flaredb.storage.parallel import in_parts
from plasmacloud.flaredb.storage.samples import SeriesSet, is_reference, referenced

INSTANT, TIMESTAMP, QUANTILE = "", "timestamp", "quantile_over_time"
"""The names of the functions that are not in `windows.FUNCTIONS`. The first two apply to instant selectors."""
_CODES: Final = {**windows.FUNCTIONS, INSTANT: windows.LAST, TIMESTAMP: windows.TIME, QUANTILE: windows.MIN}
_FLOATS_ONLY: Final = (windows.MIN, windows.MAX, windows.STDVAR, windows.STDDEV, windows.DERIV, windows.PREDICT)
_MAX_VISITS: Final = 10**10
"""The maximum number of sample visits in one kernel call, which cannot be interrupted."""
_SORTED_AT_ONCE: Final = 1 << 20


def over_windows(
    context: Context, name: str, series: SeriesSet, ends: Array, width: int, parameter: Array, *, stored: bool = True
) -> Vector:
    """Evaluate a function over the windows of ``width`` that end at ``ends``. The result has a row for every series.

    ``parameter`` is each step's quantile, or its target time for ``predict_linear``. The histogram references of
    ``stored`` series point into their own list, and those of a subquery into the context.
    """
    code = _CODES[name]
    marked = is_reference(series.values) if (series.histograms if stored else context.histograms) else None
    if marked is not None and code in _FLOATS_ONLY:
        if marked.any():
            context.inform(f"ignored histograms in {name}()")
        series, marked = series.without(np.flatnonzero(marked)), None
    if name == QUANTILE:
        return _quantiles(context, series.without_stale(), ends, width, parameter)
    found = _slide(code, series, ends, width, parameter, markers=name in (INSTANT, TIMESTAMP))
    if name in (INSTANT, TIMESTAMP):
        last = found if name == INSTANT else _slide(windows.LAST, series, ends, width, parameter, markers=True)
        found.present[last.values.view(np.int64) == STALE_BITS] = False
    if marked is None or windows.TIME <= code <= windows.PRESENT:
        return found

    @functools.cache
    def load(index: int) -> Histogram:
        return decode_histogram(series.histograms[index]) if stored else context.histograms[index]

    if code <= windows.FIRST:
        for row, step in context.cells(found.present & is_reference(found.values)):
            context.put(found, row, step, load(int(referenced(found.values[row, step : step + 1])[0])))
        return found
    series = series.without_stale()
    for row in np.unique(
        series.offsets.searchsorted(np.flatnonzero(is_reference(series.values)), "right") - 1
    ).tolist():
        mixed = _MixedSeries(context, series.rows(row, row + 1), load)
        los, his = mixed.times.searchsorted([ends - width, ends], "right").tolist()
        for step, (lo, hi, end) in enumerate(zip(los, his, ends.tolist(), strict=True)):
            context.check_time()
            if mixed.histograms_before[hi] > mixed.histograms_before[lo]:
                context.put(found, row, step, mixed.evaluate(code, lo, hi, end, width))
        load.cache_clear()
    return found


def _slide(code: int, series: SeriesSet, ends: Array, width: int, at_ms: Array, *, markers: bool) -> Vector:
    overlap = int(ends.searchsorted(ends[0] + width)) if len(ends) else 0
    if code > windows.PRESENT and len(series.times) * overlap > _MAX_VISITS:
        raise MetricsError("the query's windows overlap too much: use a longer step or a shorter range")
    found = new_vector(series.keys, len(ends))

    def slide(first: int, end: int) -> None:
        part = series.rows(first, end) if markers else series.rows(first, end).without_stale()
        results = found.values[first:end].ravel(), found.present[first:end].ravel()
        windows.slide(code, *part[1:4], ends, width, at_ms, *results)

    in_parts(slide, series.offsets)
    return found


def _quantiles(context: Context, series: SeriesSet, ends: Array, width: int, wanted: Array) -> Vector:
    result = new_vector(series.keys, len(ends))
    for row, (first, end) in enumerate(zip(series.offsets, series.offsets[1:], strict=False)):
        lo, hi = first + series.times[first:end].searchsorted([ends - width, ends], "right")
        longest, result.present[row] = (hi - lo).max(initial=0), hi > lo
        for at in range(0, len(ends) if longest else 0, size := max(1, _SORTED_AT_ONCE // (longest or 1))):
            context.check_time()
            some = slice(at, at + size)
            places = lo[some] + np.arange(longest)[:, None]
            result.values[row, some] = quantiles(
                wanted[some], series.values.take(places, mode="clip"), places < hi[some]
            )
    return result


class _MixedSeries:
    """One series that has histograms, and possibly floats."""

    def __init__(self, context: Context, series: SeriesSet, load: Callable[[int], Histogram]) -> None:
        self.times, self._values, self._context, self._load = series.times, series.values, context, load
        self._marked, self._indexes = is_reference(series.values), referenced(series.values).tolist()
        self.histograms_before = [0, *self._marked.cumsum().tolist()]
        self._resets: dict[int, bool] = {}

    def evaluate(self, code: int, lo: int, hi: int, end: int, width: int) -> Value | None:
        """Evaluate a function over the samples ``lo:hi``, of which at least one is a histogram."""
        if code in (windows.CHANGES, windows.RESETS):
            return float(sum(map(self._changed if code == windows.CHANGES else self._is_reset, range(lo + 1, hi))))
        if code in (windows.IRATE, windows.IDELTA):
            return self._instant_change(hi - 1, per_second=code == windows.IRATE) if hi - lo > 1 else None
        if self.histograms_before[hi] - self.histograms_before[lo] < hi - lo:
            self._context.warn(MIXED_KINDS)
            return None
        given = [*map(self._load, self._indexes[lo:hi])]
        if code in (windows.SUM, windows.AVG):
            return self._checked(histogram.summed(given, mean=code == windows.AVG))
        return self._extrapolated(code, given, lo, end, width) if given[1:] else None

    def _value(self, at: int) -> Value:
        return self._load(self._indexes[at]) if self._marked[at] else float(self._values[at])

    def _checked(self, found: Histogram | None) -> Histogram | None:
        if found is None:
            self._context.warn(MIXED_SCHEMAS)
        return found

    def _changed(self, at: int) -> bool:
        before, now = self._value(at - 1), self._value(at)
        if isinstance(before, Histogram) and isinstance(now, Histogram):
            return not now.equals(before)
        return self._marked[at - 1] != self._marked[at] or not (
            before == now or np.isnan(self._values[at - 1 : at + 1]).all()
        )

    def _is_reset(self, at: int) -> bool:
        if at not in self._resets:
            before, now = self._value(at - 1), self._value(at)
            if isinstance(before, Histogram) or isinstance(now, Histogram):
                self._resets[at] = not (
                    isinstance(before, Histogram) and isinstance(now, Histogram)
                ) or now.is_reset_of(before)
            else:
                self._resets[at] = now < before
        return self._resets[at]

    def _check_kind(self, given: Sequence[Histogram], *, counter: bool) -> None:
        if any(each.gauge == counter for each in given):
            self._context.warn(f"a native histogram is not a {'counter' if counter else 'gauge'}")

    def _instant_change(self, at: int, *, per_second: bool) -> Value | None:
        before, now = self._value(at - 1), self._value(at)
        restarted, seconds = per_second and self._is_reset(at), int(self.times[at] - self.times[at - 1]) / 1000
        if isinstance(before, float) and isinstance(now, float):
            return (now if restarted else now - before) / (seconds if per_second else 1)
        if isinstance(before, float) or isinstance(now, float):
            self._context.warn(MIXED_KINDS)
            return None
        self._check_kind([before, now], counter=per_second)
        found = now if restarted else self._checked(histogram.difference(now, before))
        return found and found.divided(seconds if per_second else 1)._replace(gauge=True)

    def _extrapolated(self, code: int, given: list[Histogram], lo: int, end: int, width: int) -> Histogram | None:
        """Return the increase, rate or delta, as `windows` does for floats."""
        counter, hi = code != windows.DELTA, lo + len(given)
        self._check_kind(given, counter=counter)
        used = given[1:] if counter and self._is_reset(lo + 1) else given  # The layout before a reset is irrelevant.
        if counter and len({each.is_custom for each in used}) > 1:
            return self._checked(None)
        terms = [given[-1], given[0].times(-1.0)] if used is given else [given[-1]]
        terms += [given[at - lo - 1] for at in range(lo + 2, hi) if counter and self._is_reset(at)]
        if (rise := self._checked(histogram.summed(terms))) is None:
            return None
        if counter and not rise.is_custom:
            rise = rise.reduced(min(each.schema for each in used))
        first, last = int(self.times[lo]), int(self.times[hi - 1])
        covered, interval = last - first, (last - first) / (len(given) - 1)
        left, right = (gap if gap < 1.1 * interval else interval / 2 for gap in (first - end + width, end - last))
        if counter and rise.observed > 0 and given[0].observed >= 0:
            left = min(left, covered * given[0].observed / rise.observed)
        stretch = (covered + left + right) / covered
        return rise.times(stretch / (width / 1000) if code == windows.RATE else stretch)._replace(gauge=True)
