"""The syntax tree of PromQL, and the signatures of its functions."""

from collections.abc import Iterator
from dataclasses import dataclass, fields
from enum import StrEnum
from typing import Final

from plasmacloud.flaredb.labels import LabelMatcher


class ValueType(StrEnum):
    """The type of an expression."""

    SCALAR = "scalar"
    STRING = "string"
    VECTOR = "instant vector"
    MATRIX = "range vector"


@dataclass(frozen=True)
class Duration:
    """A duration expression: a number of seconds if ``op`` is empty, or an operator or function with its operands."""

    op: str = ""
    operands: tuple["Duration", ...] = ()
    seconds: float = 0.0


@dataclass(frozen=True)
class Number:
    """A number literal. ``text`` is its spelling if it was written as a duration."""

    value: float
    text: str = ""


@dataclass(frozen=True)
class String:
    """A string literal."""

    value: str


@dataclass(frozen=True)
class Selector:
    """A series selector, of a range vector if it has a ``width``. ``at`` is milliseconds, "start" or "end"."""

    matchers: tuple[LabelMatcher, ...]
    width: Duration | None = None
    offset: Duration | None = None
    at: int | str | None = None


@dataclass(frozen=True)
class Subquery:
    """A subquery. Its modifiers are those of `Selector`."""

    expr: "Node"
    width: Duration
    step: Duration | None
    offset: Duration | None = None
    at: int | str | None = None


@dataclass(frozen=True)
class Unary:
    """A unary operator or, if ``op`` is ``(``, a pair of parentheses."""

    op: str
    expr: "Node"


@dataclass(frozen=True)
class Binary:
    """A binary operator. ``matching`` is "on" or "ignoring", and ``group`` is "group_left" or "group_right", if any."""

    op: str
    left: "Node"
    right: "Node"
    returns_bool: bool = False
    matching: str = ""
    labels: tuple[str, ...] = ()
    group: str = ""
    included: tuple[str, ...] = ()


@dataclass(frozen=True)
class Aggregation:
    """An aggregation operator. The vector is the last of its ``arguments``."""

    op: str
    arguments: tuple["Node", ...]
    labels: tuple[str, ...] = ()
    without: bool = False


@dataclass(frozen=True)
class Call:
    """A function call."""

    name: str
    arguments: tuple["Node", ...]


Node = Number | String | Selector | Subquery | Unary | Binary | Aggregation | Call
COMPARISONS: Final = ("==", "!=", "<=", ">=", "<", ">")
SET_OPERATORS: Final = ("and", "or", "unless")
TYPE_CODES: Final = {"s": ValueType.SCALAR, "t": ValueType.STRING, "v": ValueType.VECTOR, "m": ValueType.MATRIX}
_BY_SIGNATURE: Final = {
    "": "pi time",
    "v": "abs absent acos acosh asin asinh atan atanh ceil cos cosh deg exp floor histogram_avg histogram_count "
    "histogram_stddev histogram_stdvar histogram_sum ln log10 log2 rad scalar sgn sin sinh sort sort_desc sqrt tan "
    "tanh timestamp",
    "v?": "day_of_month day_of_week day_of_year days_in_month hour minute month year",
    "m": "absent_over_time avg_over_time changes count_over_time delta deriv first_over_time idelta increase irate "
    "last_over_time max_over_time min_over_time present_over_time rate resets stddev_over_time stdvar_over_time "
    "sum_over_time",
    "s": "vector",
    "vs": "clamp_max clamp_min",
    "vs?": "round",
    "vss": "clamp",
    "sv": "histogram_quantile",
    "ssv": "histogram_fraction",
    "ms": "predict_linear",
    "sm": "quantile_over_time",
    "vtttt": "label_replace",
    "vttt*": "label_join",
}
FUNCTIONS: Final = {name: signature for signature, names in _BY_SIGNATURE.items() for name in names.split()}
"""The argument types of each function, as `TYPE_CODES`. The last may be optional (``?``) or repeated (``*``)."""
AGGREGATIONS: Final = {
    **dict.fromkeys(("sum", "avg", "count", "min", "max", "group", "stddev", "stdvar"), "v"),
    **dict.fromkeys(("topk", "bottomk", "quantile"), "sv"),
    "count_values": "tv",
}
_EXPERIMENTAL: Final = (
    "anchored double_exponential_smoothing end fill fill_left fill_right histogram_quantiles info limit_ratio limitk "
    "mad_over_time max_of min_of range smoothed sort_by_label sort_by_label_desc start start_timestamp step "
    "ts_of_first_over_time ts_of_last_over_time ts_of_max_over_time ts_of_min_over_time"
)
EXPERIMENTAL: Final = frozenset(_EXPERIMENTAL.split())
"""The functions, operators and modifiers that Prometheus 3.14 has only behind a feature flag."""


def bare(node: Node) -> Node:
    """Return the node without enclosing parentheses."""
    while isinstance(node, Unary) and node.op == "(":
        node = node.expr
    return node


def type_of(node: Node) -> ValueType:
    """Return the type of a valid expression."""
    match node:
        case Number() | Call(name="pi" | "time" | "scalar"):
            return ValueType.SCALAR
        case String():
            return ValueType.STRING
        case Subquery() | Selector(width=Duration()):
            return ValueType.MATRIX
        case Unary():
            return type_of(node.expr)
        case Binary() if type_of(node.right) is ValueType.SCALAR:
            return type_of(node.left)
    return ValueType.VECTOR


def children(node: Node) -> Iterator[Node]:
    """Yield the operands or arguments of a node."""
    for field in fields(node):
        if field.name in ("expr", "left", "right"):
            yield getattr(node, field.name)
        elif field.name == "arguments":
            yield from getattr(node, field.name)


def label_names(node: Node) -> set[str]:
    """Return the label names that an expression mentions. All strings count, since they may name a label."""
    names = set[str]().union(*map(label_names, children(node)))
    match node:
        case Selector():
            names.update(each.name for each in node.matchers)
        case String():
            names.add(node.value)
        case Binary():
            names.update(node.labels, node.included)
        case Aggregation():
            names.update(node.labels)
    return names
