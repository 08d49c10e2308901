"""PromQL aggregation operators, such as ``sum by (...)``."""

from collections.abc import Callable
from typing import Any

import numpy as np
import promql_parser

from plasmacloud.flaredb.errors import BadData, MetricsError
from plasmacloud.flaredb.labels import NAME, make_key, projection, read_key
from plasmacloud.flaredb.promql import windows
from plasmacloud.flaredb.promql.vectors import Vector, check_size, format_value, group_rows, new_vector
from plasmacloud.flaredb.storage.kernels import Array
from plasmacloud.flaredb.storage.samples import offsets_of


def aggregate(node: Any, vector: Vector, parameter: Any) -> Vector:
    """Evaluate an aggregation. ``parameter`` is a scalar, a string or None."""
    op, steps = str(node.op), vector.values.shape[1]
    by = node.modifier is None or node.modifier.type == promql_parser.AggModifierType.By
    names = [*(node.modifier.labels if node.modifier else ()), *(() if by else (NAME,))]
    if op == "count_values":
        return _count_values(vector, parameter, projection([*names, parameter] if by else names, keep=by))
    groups = group_rows(map(projection(names, keep=by), vector.keys))
    if op in ("topk", "bottomk"):
        return _extremes(vector, groups, parameter, -1 if op == "topk" else 1)
    result = new_vector([*groups], steps)
    offsets = offsets_of(np.array([len(rows) for rows in groups.values()], np.int64))
    order = np.array([row for rows in groups.values() for row in rows], np.int64)
    result.nameless[:] = np.logical_or.reduceat(vector.nameless[order], offsets[:-1])
    if op == "quantile":
        for at, rows in enumerate(groups.values()):
            result.values[at] = quantiles(parameter, vector.values[rows], vector.present[rows])
            result.present[at] = vector.present[rows].any(axis=0)
    elif (code := windows.OVER_TIME.get("present" if op == "group" else op)) is not None:
        given = vector.values.ravel(), vector.present.ravel()
        results = result.values.ravel(), result.present.ravel()
        if code == windows.SUM:
            windows.sum_across(offsets, order, *given, np.empty(steps), *results)
        else:
            windows.across(code, offsets, order, *given, steps, np.empty(len(order)), *results)
    else:
        raise BadData(f"{op} is not supported")
    return result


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


def _count_values(vector: Vector, label: str, project: Callable[[bytes], bytes]) -> Vector:
    if not label:
        raise MetricsError("count_values needs a label name")
    steps, counts = vector.values.shape[1], dict[bytes, Array]()
    for key, values, present in zip(vector.keys, vector.values, vector.present, strict=True):
        for value in np.unique(values[present]):
            group = project(make_key(read_key(key) | {label: format_value(value)}))
            counts[group] = counts.get(group, 0) + (
                present & (np.isnan(values) if np.isnan(value) else values == value)
            )
            check_size(len(counts), steps)
    found = np.array([*counts.values()], float).reshape(len(counts), steps)
    return Vector([*counts], found, found > 0, np.zeros(len(counts), bool))
