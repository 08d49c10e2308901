"""Quantiles and fractions of histograms. A classic one has a series per bucket, with its upper bound in ``le``."""

import contextlib
from collections.abc import Callable

import numpy as np

from plasmacloud.flaredb.labels import label_value, projection
from plasmacloud.flaredb.promql import estimates
from plasmacloud.flaredb.promql.aggregations import check_quantile, within_bounds
from plasmacloud.flaredb.promql.context import Context
from plasmacloud.flaredb.promql.vectors import Vector, group_rows, new_vector
from plasmacloud.flaredb.storage.native import Array


def histogram_quantile(context: Context, wanted: Array, vector: Vector) -> Vector:
    """Estimate a quantile of each native and each classic histogram."""
    check_quantile(context, wanted)
    native = context.of_histograms(vector, lambda each, step: estimates.quantile(each, float(wanted[step])))
    return _both(context, native, _classic_quantile(wanted, _classic(context, vector)))


def histogram_fraction(context: Context, lower: Array, upper: Array, vector: Vector) -> Vector:
    """Estimate the fraction of observations between two values, for each native and each classic histogram."""
    native = context.of_histograms(
        vector, lambda each, step: estimates.fraction(each, float(lower[step]), float(upper[step]))
    )
    return _both(context, native, _classic_fraction(lower, upper, _classic(context, vector)))


def _classic(context: Context, vector: Vector) -> Vector:
    buckets = context.floats(vector)
    if np.isnan(_bounds(buckets)).any():
        context.warn('the bucket label "le" is missing or is not a number')
    return buckets


def _bounds(buckets: Vector) -> Array:
    bounds = np.full(len(buckets.keys), np.nan)
    for row, key in enumerate(buckets.keys):
        with contextlib.suppress(ValueError):
            bounds[row] = float(label_value(key, "le"))
    return bounds


def _both(context: Context, native: Vector, classic: Vector) -> Vector:
    """Combine the results, leaving out any histogram that exists in both forms at the same step."""
    if not native.keys:
        return classic
    both = Vector(native.keys + classic.keys, *map(np.concatenate, zip(native[1:], classic[1:], strict=True)))
    for rows in group_rows(both.keys).values():
        if rows[1:] and (twice := both.present[rows].sum(axis=0) > 1).any():
            context.warn("a histogram that is both classic and native was left out of the result")
            both.present[rows] &= ~twice
    both = both.only(both.present)
    return both.relabelled(both.keys)


def _classic_quantile(wanted: Array, buckets: Vector) -> Vector:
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


def _classic_fraction(lower: Array, upper: Array, buckets: Vector) -> Vector:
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
    bounds = _bounds(buckets)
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
