"""Evaluation of a parsed PromQL expression: selectors, ranges, subqueries and dispatch. All calls block."""

import time
from collections.abc import Callable
from datetime import timedelta
from typing import Any, Final, NamedTuple

import numpy as np
import promql_parser as tree

from plasmacloud.flaredb.errors import BadData, MetricsError
from plasmacloud.flaredb.labels import NAME, make_key
from plasmacloud.flaredb.promql import functions, windows
from plasmacloud.flaredb.promql.aggregations import aggregate, quantiles
from plasmacloud.flaredb.promql.operators import binary
from plasmacloud.flaredb.promql.syntax import matchers_of, parse
from plasmacloud.flaredb.promql.vectors import MAX_SAMPLES, Vector, check_size, new_vector, single, without_name
from plasmacloud.flaredb.storage.commands import Selection
from plasmacloud.flaredb.storage.kernels import STALE_BITS, Array
from plasmacloud.flaredb.storage.parallel import in_parts
from plasmacloud.flaredb.storage.samples import SeriesSet, offsets_of

LOOKBACK_MS: Final = 300_000
_SUBQUERY_STEP_MS: Final = 60_000
_MAX_VISITS: Final = 10**10
"""The maximum number of sample visits in one function call, which cannot be interrupted."""
QueryResult = Vector | SeriesSet | Array | str
"""An instant vector, a range vector, a scalar for each step, or a string."""


class _Ranges(NamedTuple):
    """A range vector at all steps: its series (including stale markers) and the ends and width of its windows."""

    series: SeriesSet
    ends: Array
    width: int
    nameless: Array | bool = False


class Evaluation:
    """The evaluation of one query at the given steps (timestamps in milliseconds)."""

    def __init__(
        self,
        select: Callable[[Selection], SeriesSet],
        steps: Array,
        *,
        timeout_s: float,
        lookback_ms: int = LOOKBACK_MS,
    ) -> None:
        self._select = select
        self._steps = steps
        self._lookback_ms = lookback_ms
        self._deadline_s = time.monotonic() + timeout_s
        self._held = 0  # cells of left operands that wait for the right ones

    def run(self, text: str) -> QueryResult:
        """Parse and evaluate a query. Failures raise `MetricsError`."""
        with np.errstate(all="ignore"):
            found: QueryResult | _Ranges = self._evaluate(parse(text), self._steps)
        if isinstance(found, _Ranges):
            named = zip(found.series.keys, np.broadcast_to(found.nameless, len(found.series.keys)), strict=True)
            return found.series.without_stale()._replace(
                keys=[without_name(key) if drop else key for key, drop in named]
            )
        return found.finished() if isinstance(found, Vector) else found

    def _evaluate(self, node: Any, steps: Array) -> Any:
        self._check_time()
        match node := _bare(node):
            case tree.NumberLiteral():
                return np.full(len(steps), node.val)
            case tree.StringLiteral():
                return node.val
            case tree.VectorSelector():
                return self._instant(node, steps, windows.LAST)
            case tree.MatrixSelector():
                return self._read(node.vector_selector, steps, _ms(node.range))
            case tree.SubqueryExpr():
                return self._subquery(node, steps)
            case tree.UnaryExpr():
                found = self._evaluate(node.expr, steps)
                return found.computed(-found.values) if isinstance(found, Vector) else -found
            case tree.BinaryExpr():
                return self._binary(node, steps)
            case tree.AggregateExpr():
                parameter = None if node.param is None else self._evaluate(node.param, steps)
                return aggregate(node, self._evaluate(node.expr, steps), parameter)
            case tree.Call():
                return self._call(node.func.name, node.args, steps)
        raise BadData(f"{node} is not supported")

    def _binary(self, node: Any, steps: Array) -> Any:
        left = self._evaluate(node.lhs, steps)
        cells = (left.values if isinstance(left, Vector) else left).size
        self._held += cells
        check_size(1, self._held)
        right = self._evaluate(node.rhs, steps)
        self._held -= cells
        return binary(node, left, right)

    def _call(self, name: str, nodes: list[Any], steps: Array) -> Any:
        if name == "timestamp" and isinstance(_bare(nodes[0]), tree.VectorSelector):
            return self._instant(_bare(nodes[0]), steps, windows.TIME)
        given = [self._evaluate(each, steps) for each in nodes]
        if name in windows.FUNCTIONS:
            return _slide(windows.FUNCTIONS[name], given[0], steps + 1000 * given[1] if given[1:] else None)
        if name in functions.OF_VALUES:
            vector, *rest = given or [single(steps / 1000)]
            return vector.computed(functions.OF_VALUES[name](vector.values, *rest))
        if name in functions.OF_VECTORS:
            return functions.OF_VECTORS[name](*given)
        match name:
            case "time":
                return steps / 1000
            case "pi":
                return np.full(len(steps), np.pi)
            case "timestamp":
                return given[0].computed(np.zeros_like(given[0].values) + steps / 1000)
            case "quantile_over_time":
                return self._quantiles(*given)
            case "absent" | "absent_over_time":
                found = given[0] if name == "absent" else _slide(windows.PRESENT, given[0])
                return single(np.ones(len(steps)), _certain_labels(_bare(nodes[0]))).only(
                    found.present.sum(axis=0) == 0
                )
        raise BadData(f"{name}() is not supported")

    def _instant(self, node: Any, steps: Array, code: int) -> Vector:
        ranges = self._read(node, steps, self._lookback_ms)
        last = _slide(windows.LAST, ranges, markers=True)
        return (last if code == windows.LAST else _slide(code, ranges, markers=True)).only(
            last.values.view(np.int64) != STALE_BITS
        )

    def _read(self, node: Any, steps: Array, width: int) -> _Ranges:
        ends = self._shifted(node, steps)
        start, end = (int(ends[0]) - width + 1, int(ends[-1])) if len(ends) else (0, -1)
        return _Ranges(self._select(Selection([matchers_of(node)], start, end, MAX_SAMPLES)), ends, width)

    def _subquery(self, node: Any, steps: Array) -> _Ranges:
        ends, width, step = self._shifted(node, steps), _ms(node.range), _ms(node.step) or _SUBQUERY_STEP_MS
        first, last = ((int(ends[0]) - width) // step + 1, int(ends[-1]) // step) if len(ends) else (0, -1)
        check_size(4, last - first)
        inner = np.arange(first, last + 1) * step
        found: Vector = self._evaluate(node.expr, inner)
        times = np.broadcast_to(inner, found.values.shape)[found.present]
        series = SeriesSet(found.keys, offsets_of(found.present.sum(axis=1)), times, found.values[found.present])
        return _Ranges(series, ends, width, found.nameless)

    def _shifted(self, node: Any, steps: Array) -> Array:
        """Return the steps adjusted by the node's ``@`` and ``offset`` modifiers."""
        if (at := node.at) is not None:
            edge = self._steps[0 if at.type == tree.AtModifierType.Start else -1]
            steps = np.full(len(steps), _at_ms(at) if at.type == tree.AtModifierType.At else edge)
        return steps - _ms(node.offset)

    def _quantiles(self, wanted: Array, ranges: _Ranges) -> Vector:
        series, result = ranges.series.without_stale(), new_vector(ranges.series.keys, len(ranges.ends))
        for row, (first, end) in enumerate(zip(series.offsets, series.offsets[1:], strict=False)):
            self._check_time()
            lo, hi = first + series.times[first:end].searchsorted([ranges.ends - ranges.width, ranges.ends], "right")
            if longest := (hi - lo).max(initial=0):
                check_size(longest, len(lo))
                places = lo + np.arange(longest)[:, None]
                result.values[row] = quantiles(wanted, series.values.take(places, mode="clip"), places < hi)
                result.present[row] = hi > lo
        return result.computed(result.values).only(result.present)

    def _check_time(self) -> None:
        if time.monotonic() > self._deadline_s:
            raise MetricsError("the query timed out")


def _slide(code: int, ranges: _Ranges, at_ms: Array | None = None, *, markers: bool = False) -> Vector:
    series, ends, width, nameless = ranges
    if (
        code > windows.PRESENT
        and len(ends)
        and len(series.times) * int(ends.searchsorted(ends[0] + width)) > _MAX_VISITS
    ):
        raise MetricsError("the query's windows overlap too much: use a longer step or a shorter range")
    found, predicted = new_vector(series.keys, len(ends)), np.zeros(len(ends)) if at_ms is None else at_ms

    def slide(first: int, end: int) -> None:
        part = series.rows(first, end) if markers else series.rows(first, end).without_stale()
        results = found.values[first:end].ravel(), found.present[first:end].ravel()
        windows.slide(code, *part[1:], ends, width, predicted, *results)

    in_parts(slide, series.offsets)
    found.nameless[:] = nameless if code <= windows.FIRST else True
    return found.only(found.present)


def _certain_labels(node: Any) -> bytes:
    """Return the labels that every series matching the selector must have, for ``absent()``."""
    selector = getattr(node, "vector_selector", node)
    matchers = matchers_of(selector) if isinstance(selector, tree.VectorSelector) else []
    names = [NAME, *(each.name for each in matchers)]
    return make_key({name: value for name, op, value in matchers if op == "=" and names.count(name) == 1})


def _bare(node: Any) -> Any:
    while isinstance(node, tree.ParenExpr):
        node = node.expr
    return node


def _at_ms(modifier: Any) -> int:
    try:
        return round(float(modifier.at.timestamp()) * 1000)
    except BaseException:  # noqa: BLE001 - a panic in Rust is not an Exception
        raise BadData("the @ modifier needs a time from 1970 to 9999") from None


def _ms(duration: timedelta | None) -> int:
    return 0 if duration is None else round(duration / timedelta(milliseconds=1))
