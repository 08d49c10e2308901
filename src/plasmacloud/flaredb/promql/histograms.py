"""Quantiles and fractions of classic histograms, which have one series per bucket with its upper bound in ``le``."""

import contextlib
from collections.abc import Callable

import numpy as np

from plasmacloud.flaredb.labels import label_value, projection
from plasmacloud.flaredb.promql.aggregations import within_bounds
from plasmacloud.flaredb.promql.vectors import Vector, group_rows, new_vector
from plasmacloud.flaredb.storage.kernels import Array


def histogram_quantile(wanted: Array, buckets: Vector) -> Vector:
    """Estimate a quantile by linear interpolation within the bucket that contains its rank."""

    def find(bounds: Array, counts: Array, steps: Array) -> Array:
        if len(bounds) < 2:
            return np.full(len(steps), np.nan)
        for at in range(1, len(bounds)):  # force monotonic counts and ignore rounding errors
            level = counts[at] - counts[at - 1] < 1e-12 * (np.abs(counts[at]) + np.abs(counts[at - 1]))
            counts[at] = np.where(level, counts[at - 1], counts[at])
        rank, columns = wanted[steps] * counts[-1], np.arange(len(steps))
        hit = (~(counts[:-1] >= rank)).sum(axis=0)
        lower, below = np.where(hit, bounds[hit - 1], 0), np.where(hit, counts[hit - 1, columns], 0)
        inside = lower + (bounds[hit] - lower) * ((rank - below) / (counts[hit, columns] - below))
        edges = [counts[-1] == 0, hit == len(bounds) - 1, (hit == 0) & (bounds[0] <= 0)]
        return np.select(edges, [np.nan, bounds[-2], bounds[0]], inside)

    found = _each_histogram(buckets, find)
    return found.computed(within_bounds(wanted, found.values))


def histogram_fraction(lower: Array, upper: Array, buckets: Vector) -> Vector:
    """Estimate the fraction of observations between two values."""

    def find(bounds: Array, counts: Array, steps: Array) -> Array:
        def rank(value: Array) -> Array:
            hit, columns = np.minimum(bounds.searchsorted(value), len(bounds) - 1), np.arange(len(steps))
            start = np.where(hit, bounds[hit - 1], 0 if bounds[0] > 0 else -np.inf)
            share = np.select(
                [value <= start, np.isinf(start) | (value >= bounds[hit])],
                [0, 1],
                (value - start) / (bounds[hit] - start),
            )
            below = np.where(hit, counts[hit - 1, columns], 0)
            return np.asarray(np.minimum(counts[-1], below + (counts[hit, columns] - below) * share))

        between = np.where(lower[steps] >= upper[steps], 0, rank(upper[steps]) - rank(lower[steps]))
        return np.where(np.isnan(lower[steps]) | np.isnan(upper[steps]), np.nan, between / counts[-1])

    return _each_histogram(buckets, find)


def _each_histogram(buckets: Vector, find: Callable[[Array, Array, Array], Array]) -> Vector:
    """Apply ``find`` to each histogram.

    ``find`` receives the ascending bounds (ending with infinity), their counts, and the steps at which exactly these
    buckets are present.
    """
    bounds = np.full(len(buckets.keys), np.nan)
    for row, key in enumerate(buckets.keys):
        with contextlib.suppress(ValueError):
            bounds[row] = float(label_value(key, "le"))
    groups = group_rows(map(projection(["le"], keep=False), buckets.keys))
    result = new_vector([*groups], buckets.values.shape[1])
    for at, listed in enumerate(groups.values()):
        rows = np.array(listed)[bounds[listed].argsort()]
        there = buckets.present[rows] & ~np.isnan(bounds[rows, None])
        for steps in map(np.array, group_rows(column.tobytes() for column in there.T).values()):
            if len(used := rows[there[:, steps[0]]]):
                distinct, firsts = np.unique(bounds[used], return_index=True)
                counts = np.add.reduceat(buckets.values[np.ix_(used, steps)], firsts)
                result.values[at, steps] = find(distinct, counts, steps) if distinct[-1] == np.inf else np.nan
                result.present[at, steps] = True
    return result.computed(result.values).only(result.present)
