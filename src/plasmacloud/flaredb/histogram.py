"""Native histograms as Prometheus defines them, and arithmetic on them. This module does no I/O."""

import bisect
import functools
import math
import sys
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from typing import Final, NamedTuple

CUSTOM: Final = -53
"""The schema of histograms with custom bucket bounds."""
SCHEMAS: Final = range(-4, 9)
Buckets = dict[int, float]


class Bucket(NamedTuple):
    """A bucket with its bounds. ``side`` is -1, 0 or 1 for the negative, zero and positive or custom buckets."""

    lower: float
    upper: float
    observed: float
    side: int
    number: int


class Histogram(NamedTuple):
    """A native histogram. ``positive`` and ``negative`` map bucket indexes to counts other than 0.

    In an exponential ``schema``, bucket ``n`` ends at ``2 ** (n * 2 ** -schema)``. With the schema `CUSTOM`, it ends at
    ``bounds[n]``, and the last bucket at infinity.
    """

    schema: int = 0
    observed: float = 0.0
    total: float = 0.0
    positive: Buckets = {}  # noqa: RUF012 - never modified
    negative: Buckets = {}  # noqa: RUF012
    zero_threshold: float = 0.0
    zero_count: float = 0.0
    bounds: tuple[float, ...] = ()
    gauge: bool = False

    @property
    def is_custom(self) -> bool:
        """Whether the histogram has custom bucket bounds."""
        return self.schema == CUSTOM

    def buckets(self) -> Iterator[Bucket]:
        """Yield the populated buckets in ascending order."""
        if self.is_custom:
            edges = -math.inf, *self.bounds, math.inf
            yield from (Bucket(edges[at], edges[at + 1], count, 1, at) for at, count in sorted(self.positive.items()))
            return
        zero, schema = self.zero_threshold, self.schema
        for at, count in sorted(self.negative.items(), reverse=True):
            yield Bucket(-_bound(at, schema), -max(zero, _bound(at - 1, schema)), count, -1, at)
        if self.zero_count:
            yield Bucket(-zero, zero, self.zero_count, 0, 0)
        for at, count in sorted(self.positive.items()):
            yield Bucket(max(zero, _bound(at - 1, schema)), _bound(at, schema), count, 1, at)

    def times(self, factor: float) -> "Histogram":
        """Return the histogram with all counts and its sum multiplied."""
        return self._mapped(lambda count: count * factor)._replace(gauge=self.gauge or factor < 0)

    def divided(self, divisor: float) -> "Histogram":
        """Return the histogram with all counts and its sum divided. Division by zero removes the buckets."""
        if not divisor:
            return self._replace(positive={}, negative={}).times(math.copysign(math.inf, divisor))
        return self._mapped(lambda count: count / divisor)._replace(gauge=self.gauge or divisor < 0)

    def equals(self, other: "Histogram") -> bool:
        """Return whether two histograms have the same layout and numbers. NaN equals NaN."""
        sums = self.total == other.total or (math.isnan(self.total) and math.isnan(other.total))
        return sums and self[:2] == other[:2] and self[3:8] == other[3:8]

    def is_reset_of(self, before: "Histogram") -> bool:
        """Return whether this counter must have restarted since it was ``before``."""
        if self.observed < before.observed or self.is_custom != before.is_custom:
            return True
        if self.schema > before.schema or self.zero_threshold < before.zero_threshold:
            return True
        now, before = aligned([self, before])
        return (
            now.zero_threshold != self.zero_threshold
            or now.zero_count < before.zero_count
            or any(now.positive.get(at, 0) < count for at, count in before.positive.items())
            or any(now.negative.get(at, 0) < count for at, count in before.negative.items())
        )

    def reduced(self, schema: int) -> "Histogram":
        """Return an exponential histogram at a lower resolution."""
        if not (shift := self.schema - schema):
            return self
        positive, negative = (
            _merged(each, lambda at: (at - 1 >> shift) + 1) for each in (self.positive, self.negative)
        )
        return self._replace(schema=schema, positive=positive, negative=negative)

    def _mapped(self, change: Callable[[float], float]) -> "Histogram":
        positive, negative = (
            {at: new for at, count in each.items() if (new := change(count))} for each in (self.positive, self.negative)
        )
        observed, total, zero_count = map(change, (self.observed, self.total, self.zero_count))
        return self._replace(
            observed=observed, total=total, zero_count=zero_count, positive=positive, negative=negative
        )


def aligned(histograms: Sequence[Histogram]) -> Sequence[Histogram]:
    """Convert histograms to the finest layout that can represent them all. They must all be custom, or none."""
    if len({(each.schema, each.zero_threshold, each.bounds) for each in histograms}) == 1:
        return histograms
    if histograms[0].is_custom:
        bounds = tuple(sorted(set.intersection(*({*each.bounds} for each in histograms))))
        return [_with_bounds(each, bounds) for each in histograms]
    zero = max(each.zero_threshold for each in histograms)
    while cut := [  # The zero bucket must not end inside a populated bucket.
        _bound(at, each.schema)
        for each in histograms
        for at in (*each.positive, *each.negative)
        if each.zero_threshold < zero and _bound(at - 1, each.schema) < zero < _bound(at, each.schema)
    ]:
        zero = max(cut)
    schema = min(each.schema for each in histograms)
    return [_with_zero_threshold(each, zero).reduced(schema) for each in histograms]


def summed(histograms: Sequence[Histogram], *, mean: bool = False) -> Histogram | None:
    """Return the sum or the mean of histograms, or None if some have custom buckets and some do not."""
    if len({each.is_custom for each in histograms}) > 1:
        return None
    histograms, divisor = aligned(histograms), len(histograms) if mean else 1

    def add(numbers: list[float]) -> float:
        try:
            return math.fsum(numbers) / divisor
        except (OverflowError, ValueError):  # The sum may overflow where the mean does not.
            return sum(each / divisor for each in numbers)

    def add_buckets(sides: list[Buckets]) -> Buckets:
        return {at: count for at in set[int]().union(*sides) if (count := add([each.get(at, 0.0) for each in sides]))}

    return histograms[0]._replace(
        observed=add([each.observed for each in histograms]),
        total=add([each.total for each in histograms]),
        zero_count=add([each.zero_count for each in histograms]),
        positive=add_buckets([each.positive for each in histograms]),
        negative=add_buckets([each.negative for each in histograms]),
        gauge=any(each.gauge for each in histograms),
    )


def difference(left: Histogram, right: Histogram) -> Histogram | None:
    """Return ``left - right``, or None if only one has custom buckets."""
    return summed([left, right.times(-1.0)])


def increment(now: Histogram, before: Histogram) -> Histogram:
    """Return what a counter has counted between two consecutive samples."""
    return (None if now.is_reset_of(before) else difference(now, before)) or now


@functools.lru_cache(1 << 14)
def _bound(index: int, schema: int) -> float:
    exponent, step = divmod(index, 1 << schema) if schema > 0 else (index << -schema, 0)
    if exponent >= 1024:
        return sys.float_info.max if (exponent, step) == (1024, 0) else math.inf
    return math.ldexp(2 ** (step / (1 << schema)) if step else 1.0, max(exponent, -2000))


def _merged(buckets: Buckets, target: Callable[[int], int]) -> Buckets:
    found = defaultdict[int, float](float)
    for at, count in buckets.items():
        found[target(at)] += count
    return {at: count for at, count in found.items() if count}


def _with_bounds(histogram: Histogram, bounds: tuple[float, ...]) -> Histogram:
    uppers = *histogram.bounds, math.inf
    return histogram._replace(
        bounds=bounds, positive=_merged(histogram.positive, lambda at: bisect.bisect_left(bounds, uppers[at]))
    )


def _with_zero_threshold(histogram: Histogram, zero: float) -> Histogram:
    if zero == histogram.zero_threshold:
        return histogram
    count, sides = histogram.zero_count, []
    for side in (histogram.positive, histogram.negative):
        sides.append({at: each for at, each in side.items() if _bound(at, histogram.schema) > zero})
        count += sum(each for at, each in side.items() if at not in sides[-1])
    return histogram._replace(zero_threshold=zero, zero_count=count, positive=sides[0], negative=sides[1])
