"""Estimates from one native histogram: quantiles, fractions, variance, and the part above or below a value.

Observations are assumed to be spread evenly on a logarithmic scale within an exponential bucket, and on a linear scale
within the zero bucket and custom buckets. The treatment of infinite bounds follows Prometheus.
"""

import math

import numpy as np

from plasmacloud.flaredb.histogram import Bucket, Histogram


def quantile(histogram: Histogram, wanted: float) -> float:
    """Return the value below which the fraction ``wanted`` of the observations lie."""
    if wanted < 0 or wanted > 1:
        return math.copysign(math.inf, wanted)
    if not histogram.observed or math.isnan(wanted) or not (buckets := _buckets(histogram)):
        return math.nan
    upwards = wanted < 0.5 or math.isnan(histogram.total)  # Observations of NaN are counted, but in no bucket.
    rank, passed = (wanted if upwards else 1 - wanted) * histogram.observed, 0.0
    for bucket in buckets if upwards else reversed(buckets):
        if (passed := passed + bucket.observed) >= rank:
            break
    if histogram.is_custom and bucket.lower == -math.inf:
        if bucket.upper <= 0:
            return bucket.upper
        bucket = bucket._replace(lower=0.0)
    elif histogram.is_custom and bucket.upper == math.inf:
        return bucket.lower
    if (passed := min(passed, histogram.observed)) < rank:
        return math.nan if math.isnan(histogram.total) else bucket.upper
    share = (rank - passed + bucket.observed if upwards else passed - rank) / bucket.observed
    if _is_linear(histogram, bucket):
        return bucket.lower + (bucket.upper - bucket.lower) * share
    low, high = np.log2(np.abs(bucket[:2]))
    return float(bucket.side * np.exp2(low + (high - low) * share))


def fraction(histogram: Histogram, lower: float, upper: float) -> float:
    """Return the fraction of the observations that lie between two values."""
    if not histogram.observed or math.isnan(lower) or math.isnan(upper):
        return math.nan
    if lower >= upper:
        return 0.0
    buckets = _buckets(histogram)
    if histogram.is_custom:
        buckets = [each._replace(lower=0.0) if each.lower <= 0 <= each.upper else each for each in buckets]
    most = sum(each.observed for each in buckets) if math.isnan(histogram.total) else histogram.observed

    def rank(value: float) -> float:
        passed = 0.0
        for each in buckets:
            if value <= each.lower:
                return min(most, passed)
            if value < each.upper:
                share = 1.0 if each.lower == -math.inf else _share_below(histogram, each, value)
                return min(most, passed + each.observed * share)
            passed += each.observed
        return most

    return (rank(upper) - rank(lower)) / histogram.observed


def variance(histogram: Histogram) -> float:
    """Return the variance of the observations, taking each to be in the middle of its bucket."""
    mean, squares = np.divide(histogram.total, histogram.observed), 0.0
    for each in histogram.buckets():
        middle = (
            (each.lower + each.upper) / 2
            if histogram.is_custom
            else each.side * math.sqrt(abs(each.lower * each.upper))
        )
        squares += each.observed * (middle - mean) ** 2
    return float(np.divide(squares, histogram.observed))


def trimmed(histogram: Histogram, limit: float, *, keep_below: bool) -> Histogram:
    """Return the histogram without the observations above, or else below, a limit. Its sum is then an estimate."""
    kept, total = [], 0.0
    for each in _buckets(histogram):
        if each.upper <= limit if keep_below else each.lower >= limit:
            share, middle = 1.0, _middle(histogram, each)
        elif not each.lower < limit < each.upper:
            share, middle = 0.0, 0.0
        elif math.isinf(each.lower) or math.isinf(each.upper):
            share, middle = _cut_infinite(each, limit, keep_below=keep_below)
        else:
            share = _share_below(histogram, each, limit) if keep_below else 1 - _share_below(histogram, each, limit)
            middle = _middle(histogram, each._replace(upper=limit) if keep_below else each._replace(lower=limit))
        kept.append(each._replace(observed=each.observed * share))
        total += middle * each.observed * share
    if kept == _buckets(histogram):
        return histogram
    positive, negative = (
        {each.number: each.observed for each in kept if each.side == side and each.observed} for side in (1, -1)
    )
    zero_count, observed = sum(each.observed for each in kept if not each.side), sum(each.observed for each in kept)
    return histogram._replace(
        observed=observed, total=total, positive=positive, negative=negative, zero_count=zero_count
    )


def _buckets(histogram: Histogram) -> list[Bucket]:
    """Return the buckets. If all others are on one side of zero, the zero bucket is limited to that side too."""
    buckets = [*histogram.buckets()]
    if bool(histogram.positive) == bool(histogram.negative):
        return buckets
    return [
        each if each.side else each._replace(lower=0.0) if histogram.positive else each._replace(upper=0.0)
        for each in buckets
    ]


def _is_linear(histogram: Histogram, bucket: Bucket) -> bool:
    return histogram.is_custom or not bucket.side


def _share_below(histogram: Histogram, bucket: Bucket, value: float) -> float:
    points = np.array([bucket.lower, value, bucket.upper])
    lower, value, upper = points if _is_linear(histogram, bucket) else np.log2(np.abs(points))
    return float((value - lower) / (upper - lower))


def _middle(histogram: Histogram, bucket: Bucket) -> float:
    lower, upper = bucket[:2]
    if math.isinf(lower):
        return 0.0 if math.isinf(upper) else min(upper, upper / 2)
    if math.isinf(upper):
        return lower
    return (lower + upper) / 2 if _is_linear(histogram, bucket) else bucket.side * math.sqrt(lower * upper)


def _cut_infinite(bucket: Bucket, limit: float, *, keep_below: bool) -> tuple[float, float]:
    """Return the share and the middle of what remains of an unbounded bucket.

    Its observations count as infinite, except that a first bucket with a positive bound is taken to start at 0.
    """
    if bucket.lower != -math.inf:
        return (0.0, 0.0) if keep_below else (1.0, limit)
    if 0 <= limit < bucket.upper < math.inf:
        return (
            (limit / bucket.upper, limit / 2) if keep_below else (1 - limit / bucket.upper, (limit + bucket.upper) / 2)
        )
    return (1.0, limit) if keep_below and bucket.upper <= 0 else (0.0, 0.0)
