"""PromQL aggregation operators, such as ``sum by (...)``."""

from collections.abc import Callable
from typing import Any

import numpy as np

from plasmacloud.flaredb.errors import MetricsError
from plasmacloud.flaredb.histogram import Histogram, summed
from plasmacloud.flaredb.labels import NAME, projection
from plasmacloud.flaredb.promql import tree, windows
from plasmacloud.flaredb.promql.context import MIXED_KINDS, MIXED_SCHEMAS, Context
from plasmacloud.flaredb.promql.vectors import Vector, check_size, format_short, format_value, group_rows, new_vector
from plasmacloud.flaredb.storage.native import Array
from plasmacloud.flaredb.storage.samples import offsets_of, referenced


def aggregate(context: Context, node: tree.Aggregation, vector: Vector, parameter: Any = None) -> Vector:
    """Evaluate an aggregation. ``parameter`` is a scalar, a string or None."""
    op, steps, by = node.op, vector.values.shape[1], not node.without
    names = [*node.labels, *(() if by else (NAME,))]
    if op == "count_values":
        return _count_values(context, vector, parameter, projection([*names, parameter] if by else names, keep=by))
    if op not in ("sum", "avg", "count", "group"):
        vector = context.floats(vector, op)
    groups = group_rows(map(projection(names, keep=by), vector.keys))
    if op in ("topk", "bottomk"):
        return _extremes(vector, groups, parameter, -1 if op == "topk" else 1)
    result = new_vector([*groups], steps)
    offsets = offsets_of(np.array([len(rows) for rows in groups.values()], np.int64))
    order = np.array([row for rows in groups.values() for row in rows], np.int64)
    result.nameless[:] = np.logical_or.reduceat(vector.nameless[order], offsets[:-1])
    if op == "quantile":
        check_quantile(context, parameter)
        for at, rows in enumerate(groups.values()):
            result.values[at] = quantiles(parameter, vector.values[rows], vector.present[rows])
            result.present[at] = vector.present[rows].any(axis=0)
        return result
    given = vector.values.ravel(), vector.present.ravel()
    results = result.values.ravel(), result.present.ravel()
    if op == "sum":
        windows.sum_across(offsets, order, *given, np.empty(steps), *results)
    else:
        code = windows.OVER_TIME["present" if op == "group" else op]
        windows.across(code, offsets, order, *given, steps, np.empty(len(order)), *results)
    if context.histograms and op in ("sum", "avg"):
        _add_histograms(context, vector, [*map(np.array, groups.values())], result, mean=op == "avg")
        return result.only(result.present)
    return result


def check_quantile(context: Context, wanted: Array) -> Array:
    """Warn about quantiles that are out of range, and return them all."""
    if not ((wanted >= 0) & (wanted <= 1)).all():
        context.warn("a quantile must be between 0 and 1")
    return wanted


def _add_histograms(context: Context, vector: Vector, groups: list[Array], result: Vector, *, mean: bool) -> None:
    marked = context.has_histogram(vector)
    for at, step in context.cells(np.array([marked[rows].any(axis=0) for rows in groups])):
        rows, found = groups[at][vector.present[groups[at], step]], None
        if not marked[rows, step].all():
            context.warn(MIXED_KINDS)
        elif (
            found := summed([context.histograms[each] for each in referenced(vector.values[rows, step])], mean=mean)
        ) is None:
            context.warn(MIXED_SCHEMAS)
        context.put(result, at, step, found)


def quantiles(wanted: Array, values: Array, present: Array) -> Array:
    """Return each column's quantile, interpolated between the two nearest ranks. NaN sorts first."""
    ranked = np.take_along_axis(values, np.lexsort((values, ~np.isnan(values), ~present), axis=0), axis=0)
    last, columns = np.maximum(present.sum(axis=0) - 1, 0), np.arange(len(wanted))
    weight, lower = np.modf(np.nan_to_num(wanted).clip(0, 1) * last)
    below, above = ranked[lower.astype(int), columns], ranked[np.minimum(lower.astype(int) + 1, last), columns]
    return within_bounds(wanted, below * (1 - weight) + above * weight)


def within_bounds(wanted: Array, found: Array) -> Array:
    """Replace the results of invalid quantiles: NaN for NaN, -Inf below 0 and +Inf above 1."""
    return np.select([np.isnan(wanted), wanted < 0, wanted > 1], [np.nan, -np.inf, np.inf], found)


def _extremes(vector: Vector, groups: dict[bytes, list[int]], counts: Array, sign: int) -> Vector:
    if not (np.abs(counts) < 2**63).all():
        raise MetricsError("the parameter of topk and bottomk is not a number, or too large")
    chosen, order = np.zeros_like(vector.present), list[int]()
    for rows in groups.values():
        ranked = np.lexsort((sign * vector.values[rows], ~vector.present[rows]), axis=0)
        chosen[rows] = ranked.argsort(axis=0) < np.trunc(counts)
        order += [rows[at] for at in ranked[:, :1].ravel().tolist()]
    return vector.take(np.array(order, int)).only(chosen[order])


def _count_values(context: Context, vector: Vector, label: str, project: Callable[[bytes], bytes]) -> Vector:
    if not label:
        raise MetricsError("count_values needs a label name")
    steps, counts = vector.values.shape[1], dict[bytes, Array]()
    for key, values, present in zip(vector.keys, vector.values, vector.present, strict=True):
        context.check_time()
        for bits in np.unique(values.view(np.int64)[present]):
            value = context.value(bits.view(np.float64))
            text = describe_histogram(value) if isinstance(value, Histogram) else format_value(value)
            group = project(context.with_labels(key, {label: text}))
            context.reserve(0 if group in counts else steps)
            counts[group] = counts.get(group, 0) + (present & (values.view(np.int64) == bits))
            check_size(len(counts), steps)
    found = np.array([*counts.values()], float).reshape(len(counts), steps)
    return Vector([*counts], found, found > 0, np.zeros(len(counts), bool))


def describe_histogram(histogram: Histogram) -> str:
    """Format a histogram as Prometheus does in labels and templates."""
    parts = [f"count:{format_short(histogram.observed)}", f"sum:{format_short(histogram.total)}"]
    for each in histogram.buckets():
        opening, closing = "(" if each.side > 0 and each.lower != -np.inf else "[", ")" if each.side < 0 else "]"
        parts.append(
            f"{opening}{format_short(each.lower)},{format_short(each.upper)}{closing}:{format_short(each.observed)}"
        )
    return f"{{{', '.join(parts)}}}"
