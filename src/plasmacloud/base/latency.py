"""A latency histogram that is cheap enough for hot paths."""

from bisect import bisect_left
from collections.abc import Sequence
from typing import Final

FAST_S: Final = tuple(0.0001 * 2**i for i in range(17))
"""Bucket bounds from 0.1 ms to 6.6 s, each twice the previous one."""


class LatencyHistogram:
    """A histogram of durations. One thread may record; any thread may read."""

    __slots__ = ("_bounds", "_counts", "sum_s")

    def __init__(self, bounds_s: Sequence[float] = FAST_S) -> None:
        """Create buckets with the ascending upper bounds ``bounds_s``, plus an overflow bucket."""
        assert list(bounds_s) == sorted(set(bounds_s))
        self._bounds = tuple(bounds_s)
        self._counts = [0] * (len(self._bounds) + 1)
        self.sum_s = 0.0

    def observe(self, took_s: float) -> None:
        self._counts[bisect_left(self._bounds, took_s)] += 1
        self.sum_s += took_s

    @property
    def count(self) -> int:
        return sum(self._counts)

    def buckets(self) -> list[tuple[str, float]]:
        """Return (upper bound, cumulative count) pairs in Prometheus' format."""
        buckets = []
        total = 0
        for bound, count in zip((*self._bounds, float("inf")), list(self._counts), strict=True):
            total += count
            buckets.append(("+Inf" if bound == float("inf") else f"{bound:.6g}", float(total)))
        return buckets
