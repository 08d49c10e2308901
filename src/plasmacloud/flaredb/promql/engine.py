"""Evaluation of a parsed PromQL expression: selectors, ranges, subqueries and dispatch. All calls block."""

import contextlib
from collections.abc import Iterator
from typing import Any, Final

import numpy as np

from plasmacloud.flaredb.errors import BadData, TooManySamples
from plasmacloud.flaredb.formats.histograms import encode_histogram
from plasmacloud.flaredb.labels import NAME, make_key
from plasmacloud.flaredb.promql import functions, range_functions, tree
from plasmacloud.flaredb.promql.aggregations import aggregate, check_quantile
from plasmacloud.flaredb.promql.context import Context
from plasmacloud.flaredb.promql.operators import binary
from plasmacloud.flaredb.promql.reader import SampleSource, SelectorReader
from plasmacloud.flaredb.promql.replicas import deduplicated
from plasmacloud.flaredb.promql.syntax import duration_ms, parse
from plasmacloud.flaredb.promql.vectors import (
    MAX_SAMPLES,
    SparseParts,
    Vector,
    VectorParts,
    check_size,
    single,
    without_name,
)
from plasmacloud.flaredb.storage.commands import Selection
from plasmacloud.flaredb.storage.native import Array
from plasmacloud.flaredb.storage.samples import SeriesSet

LOOKBACK_MS: Final = 300_000
MAX_POINTS: Final = 5_000_000
"""The maximum number of points in a response."""
SLICE_CELLS = 3_000_000
"""The number of series times steps above which an expression is evaluated for fewer steps at a time."""
_SUBQUERY_STEP_MS: Final = 60_000
_KEEP_NAME: Final = (range_functions.INSTANT, "last_over_time", "first_over_time")
QueryResult = Vector | SeriesSet | Array | str
"""An instant vector, a range vector, a scalar for each step, or a string."""


class Evaluation:
    """The evaluation of one query at the given steps (timestamps in milliseconds, ``step_ms`` apart).

    Afterwards, ``context`` has the query's annotations and the histograms that a resulting vector refers to.
    """

    def __init__(
        self, source: SampleSource, steps: Array, *, timeout_s: float, lookback_ms: int = LOOKBACK_MS, step_ms: int = 0
    ) -> None:
        self.context = Context(timeout_s, source.reserve)
        self._source = source
        self._steps, self._step_ms = steps, step_ms
        self._lookback_ms = lookback_ms
        self._held = 0  # cells of left operands that wait for the right ones
        self._reads_names = False  # whether a label function uses the metric names

    def run(self, query: str | tree.Node) -> QueryResult:
        """Evaluate a query. Failures raise `MetricsError`."""
        with self._parsed(query) as node:
            if tree.type_of(node) is tree.ValueType.VECTOR:
                parts = VectorParts(len(self._steps), MAX_SAMPLES)
                for some, part in self._in_slices(node, self._steps):
                    parts.add(some.start, part)
                return parts.joined().finished()
            if tree.type_of(node) is tree.ValueType.MATRIX:
                return self._range_vector(node)
            found: QueryResult = self._evaluate(node, self._steps)
            return found

    def run_range(self, query: str) -> SeriesSet:
        """Evaluate a range query. The result's histogram references point into the context."""
        parts = SparseParts(MAX_POINTS)
        with self._parsed(query) as node:
            if tree.type_of(node) is tree.ValueType.VECTOR:
                for some, part in self._in_slices(node, self._steps):
                    parts.add(self._steps[some], part.finished())
            elif tree.type_of(node) is tree.ValueType.SCALAR:
                parts.add(self._steps, single(self._evaluate(node, self._steps)))
            else:
                raise BadData("a range query must evaluate to a scalar or an instant vector")
        return parts.joined()[0]

    @contextlib.contextmanager
    def _parsed(self, query: str | tree.Node) -> Iterator[tree.Node]:
        self._source.reserve(4 * len(query) if isinstance(query, str) else 0)  # for the syntax tree
        node = tree.bare(parse(query) if isinstance(query, str) else query)
        try:
            self._source = self._source.ignoring(tree.label_names(node))
            with np.errstate(all="ignore"):
                yield node
        except RecursionError:
            raise BadData("the query is nested too deeply") from None

    def _range_vector(self, node: Any) -> SeriesSet:
        if self._step_ms:
            raise BadData("a range query must evaluate to a scalar or an instant vector")
        ends, width = self._shifted(node, self._steps), self._duration(node.width)
        if isinstance(node, tree.Selector):
            found = self._source.select(
                Selection([[*node.matchers]], int(ends[0]) - width + 1, int(ends[0]), MAX_POINTS)
            )
            if max(0, ends[0] - width + 1) < max(self._source.floor_ms, self._source.latest_floor_ms()):
                self.context.warn(
                    "older samples have expired, and a range selector without a function reads no rollups"
                )
            return deduplicated(found, self._source.replica_labels).without_stale()
        found, nameless = self._subquery(node, ends, width)
        keys = [without_name(key) if drop else key for key, drop in zip(found.keys, nameless, strict=True)]
        return found._replace(keys=keys, histograms=[*map(encode_histogram, self.context.histograms)])

    def _in_slices(self, node: tree.Node, steps: Array) -> Iterator[tuple[slice, Vector]]:
        """Evaluate an instant vector, for fewer steps at a time if its intermediate results would be too large."""
        at, size, context = 0, len(steps), self.context
        while at < len(steps):
            held, first = self._held, len(context.histograms)
            try:
                found = self._evaluate(node, steps[at : at + size])
            except TooManySamples:
                if (size := min(size, len(steps) - at)) == 1:
                    raise
                self._held, size, context.histograms[first:] = held, -(-size // 4), []
            else:
                yield slice(at, at + size), context.keep_only(found, first)
                at += size

    def _evaluate(self, node: tree.Node, steps: Array) -> Any:
        self.context.check_time()
        match node := tree.bare(node):
            case tree.Number():
                return np.full(len(steps), node.value)
            case tree.String():
                return node.value
            case tree.Unary():
                found = self._evaluate(node.expr, steps)
                if node.op == "+" or not isinstance(found, Vector):
                    return found if node.op == "+" else -found
                return self.context.of_histograms(
                    found, lambda each, _: each.times(-1.0), found.computed(-found.values)
                )
            case tree.Binary():
                return self._binary(node, steps)
            case tree.Aggregation():
                *parameter, vector = [self._evaluate(each, steps) for each in node.arguments]
                return aggregate(self.context, node, self._for_grouping(node, vector), *parameter)
            case tree.Call():
                return self._call(node.name, [*map(tree.bare, node.arguments)], steps)
        return self._over_time(range_functions.INSTANT, node, steps)

    def _binary(self, node: tree.Binary, steps: Array) -> Any:
        left = self._evaluate(node.left, steps)
        cells = (left.values if isinstance(left, Vector) else left).size
        self._held += cells
        check_size(1, self._held)
        right = self._evaluate(node.right, steps)
        self._held -= cells
        return binary(self.context, node, self._for_grouping(node, left), self._for_grouping(node, right))

    def _for_grouping(self, node: tree.Aggregation | tree.Binary, operand: Any) -> Any:
        """Remove dropped metric names before series are grouped by name. Prometheus has removed them by then."""
        is_listed = not node.without if isinstance(node, tree.Aggregation) else node.matching == "on"
        return operand.finished() if is_listed and NAME in node.labels and not self._reads_names else operand

    def _call(self, name: str, nodes: list[tree.Node], steps: Array) -> Any:
        match name:
            case "timestamp" if isinstance(nodes[0], tree.Selector):
                return self._over_time(name, nodes[0], steps)
            case "quantile_over_time":
                return self._over_time(
                    name, nodes[1], steps, check_quantile(self.context, self._evaluate(nodes[0], steps))
                )
            case "predict_linear":
                return self._over_time(name, nodes[0], steps, steps + 1000 * self._evaluate(nodes[1], steps))
            case "absent" | "absent_over_time":
                found = (
                    self._evaluate(nodes[0], steps)
                    if name == "absent"
                    else self._over_time("present_over_time", nodes[0], steps)
                )
                return single(np.ones(len(steps)), _certain_labels(nodes[0])).only(found.present.sum(axis=0) == 0)
            case "time" | "pi":
                return steps / 1000 if name == "time" else np.full(len(steps), np.pi)
            case _ if tree.FUNCTIONS[name] == "m":
                return self._over_time(name, nodes[0], steps)
        self._reads_names |= tree.String(NAME) in nodes
        given = [self._evaluate(each, steps) for each in nodes]
        if name == "timestamp":
            return given[0].computed(np.zeros_like(given[0].values) + steps / 1000)
        return functions.call(self.context, name, given or [single(steps / 1000)])

    def _over_time(self, name: str, node: Any, steps: Array, parameter: Array | None = None) -> Vector:
        ends = self._shifted(node, steps)
        width = self._lookback_ms if node.width is None else self._duration(node.width)
        parameter = np.zeros(len(steps)) if parameter is None else parameter
        if isinstance(node, tree.Selector):
            reader = SelectorReader(self.context, self._source, node.matchers, name, width)
            found = reader.evaluate(ends, parameter, SLICE_CELLS if len(steps) > 1 else MAX_SAMPLES)
        else:
            series, nameless = self._subquery(node, ends, width)
            self._source.reserve(len(series.keys) * len(steps))
            found = range_functions.over_windows(self.context, name, series, ends, width, parameter, stored=False)
            found = found._replace(nameless=nameless).only(found.present)
        return found if name in _KEEP_NAME else found.computed(found.values)

    def _subquery(self, node: tree.Subquery, ends: Array, width: int) -> tuple[SeriesSet, Array]:
        step = self._duration(node.step) if node.step else _SUBQUERY_STEP_MS
        first, last = (int(ends[0]) - width) // step + 1, int(ends[-1]) // step
        check_size(4, last - first)
        self._source.reserve(4 * max(0, last - first))
        inner, parts = np.arange(first, last + 1) * step, SparseParts(MAX_SAMPLES)
        for some, part in self._in_slices(node.expr, inner):
            parts.add(inner[some], part)
        return parts.joined()

    def _duration(self, node: tree.Duration, *, signed: bool = False) -> int:
        found = duration_ms(node, self._step_ms, int(self._steps[-1] - self._steps[0]), signed=signed)
        return found if signed else max(1, found)

    def _shifted(self, node: tree.Selector | tree.Subquery, steps: Array) -> Array:
        """Return the steps adjusted by the node's ``@`` and ``offset`` modifiers."""
        if node.at is not None:
            steps = np.full(len(steps), self._steps[-(node.at == "end")] if isinstance(node.at, str) else node.at)
        return steps - (self._duration(node.offset, signed=True) if node.offset else 0)


def _certain_labels(node: tree.Node) -> bytes:
    """Return the labels that every series matching the selector must have, for ``absent()``."""
    matchers = node.matchers if isinstance(node, tree.Selector) else ()
    names = [NAME, *(each.name for each in matchers)]
    return make_key({name: value for name, op, value in matchers if op == "=" and names.count(name) == 1})
