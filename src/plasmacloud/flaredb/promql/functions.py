"""PromQL functions on instant vectors that depend only on their arguments."""

import contextlib
import re
from collections.abc import Callable, Iterable, Iterator
from typing import Any, Final

import numpy as np

from plasmacloud.flaredb.errors import BadData, MetricsError
from plasmacloud.flaredb.histogram import Histogram
from plasmacloud.flaredb.labels import NAME, read_key
from plasmacloud.flaredb.patterns import compile_regex
from plasmacloud.flaredb.promql import estimates
from plasmacloud.flaredb.promql.context import MAX_LABEL_BYTES, Context
from plasmacloud.flaredb.promql.histograms import histogram_fraction, histogram_quantile
from plasmacloud.flaredb.promql.vectors import Vector, single
from plasmacloud.flaredb.storage.native import Array

_REFERENCE: Final = re.compile(r"\$(?:\$|\{(\w+)\}|(\w+))")


def _in(unit: str, seconds: Array) -> Array:
    return seconds.astype(np.int64).astype("M8[s]").astype(f"M8[{unit}]")


def _since(unit: str, larger: str, first: int) -> Callable[[Array], Array]:
    return lambda seconds: (_in(unit, seconds) - _in(larger, seconds)).astype(float) + first


DATES: Final[dict[str, Callable[[Array], Array]]] = {
    "minute": _since("m", "h", 0),
    "hour": _since("h", "D", 0),
    "day_of_month": _since("D", "M", 1),
    "day_of_year": _since("D", "Y", 1),
    "month": _since("M", "Y", 1),
    "year": lambda seconds: _in("Y", seconds).astype(float) + 1970,
    "day_of_week": lambda seconds: (_in("D", seconds).astype(float) + 4) % 7,
    "days_in_month": lambda at: ((_in("M", at) + np.timedelta64(1, "M")).astype("M8[D]") - _in("M", at)).astype(float),
}
_SAME: Final = "abs ceil floor exp sqrt log2 log10 sin cos tan sinh cosh tanh asin acos atan asinh acosh atanh"
_OF_VALUES: Final[dict[str, Callable[..., Array]]] = {
    **DATES,
    **{name: getattr(np, name) for name in _SAME.split()},
    "ln": np.log,
    "sgn": np.sign,
    "deg": np.degrees,
    "rad": np.radians,
    "clamp_min": np.maximum,
    "clamp_max": np.minimum,
    "round": lambda values, nearest=1.0: np.floor(values * (1 / nearest) + 0.5) / (1 / nearest),
}


def joined_within(pieces: Iterable[str], most_chars: int, between: str = "") -> str:
    """Join texts, or raise `MetricsError` as soon as the result would be too long."""
    kept, left = [], most_chars + len(between)
    for piece in pieces:
        if (left := left - len(piece) - len(between)) < 0:
            raise MetricsError(f"the new value is too long: it exceeds {most_chars} characters")
        kept.append(piece)
    return between.join(kept)


def expand_groups(template: str, found: Any) -> Iterator[str]:
    """Yield a template in pieces, with the groups of a match of UTF-8 bytes for ``$1`` and ``${name}``, as in Go."""
    at = 0
    for each in _REFERENCE.finditer(template):
        text = b"" if (name := each[1] or each[2]) else b"$"
        with contextlib.suppress(IndexError):  # An unknown group is empty.
            text = text or found[int(name) if re.fullmatch("0|[1-9][0-9]{0,8}", name) else name.encode()] or b""
        yield template[at : each.start()] + text.decode(errors="replace")
        at = each.end()
    yield template[at:]


def _label_replace(context: Context, vector: Vector, target: str, template: str, source: str, pattern: str) -> Vector:
    try:
        compiled = compile_regex(pattern)
    except BadData:
        raise MetricsError(f"invalid regular expression in label_replace(): {pattern}") from None

    def replaced(labels: dict[str, str]) -> Iterable[str]:
        found = compiled.fullmatch(labels.get(source, "").encode())
        return [labels.get(target, "")] if found is None else expand_groups(template, found)

    return _with_label(context, vector, target, replaced)


def _label_join(context: Context, vector: Vector, target: str, between: str, *sources: str) -> Vector:
    return _with_label(context, vector, target, lambda labels: (labels.get(each, "") for each in sources), between)


def _with_label(
    context: Context, vector: Vector, name: str, pieces: Callable[[dict[str, str]], Iterable[str]], between: str = ""
) -> Vector:
    if not name:
        raise MetricsError("the destination label name must not be empty")
    values = (joined_within(pieces(read_key(key)), MAX_LABEL_BYTES, between) for key in vector.keys)
    keys = [context.with_labels(key, {name: value}) for key, value in zip(vector.keys, values, strict=True)]
    return vector._replace(nameless=vector.nameless & (name != NAME)).relabelled(keys)


def _sorted(vector: Vector, sign: int) -> Vector:
    return vector.take((sign * vector.values[:, 0]).argsort(kind="stable")) if vector.values.shape[1] == 1 else vector


def _scalar(vector: Vector) -> Array:
    return np.where(vector.present.sum(axis=0) == 1, vector.values.sum(axis=0, where=vector.present), np.nan)


_OF_FLOATS: Final[dict[str, Callable[..., Any]]] = {
    "clamp": lambda vector, least, most: vector.computed(vector.values.clip(least, most)).only(~(most < least)),
    "scalar": _scalar,
    "sort": lambda vector: _sorted(vector, 1),
    "sort_desc": lambda vector: _sorted(vector, -1),
}
_OF_HISTOGRAMS: Final[dict[str, Callable[[Histogram], float]]] = {
    "histogram_avg": lambda each: float(np.divide(each.total, each.observed)),
    "histogram_count": lambda each: each.observed,
    "histogram_sum": lambda each: each.total,
    "histogram_stddev": lambda each: float(np.sqrt(estimates.variance(each))),
    "histogram_stdvar": estimates.variance,
}
_OF_ANY: Final[dict[str, Callable[..., Vector]]] = {
    "label_join": _label_join,
    "label_replace": _label_replace,
    "vector": lambda _, values: single(values),
}


def call(context: Context, name: str, given: list[Any]) -> Any:
    """Apply a function to its evaluated arguments. Functions on floats leave out native histograms."""
    if name in _OF_ANY:
        return _OF_ANY[name](context, *given)
    if name in ("histogram_quantile", "histogram_fraction"):
        return (histogram_quantile if name == "histogram_quantile" else histogram_fraction)(context, *given)
    if name in _OF_HISTOGRAMS:
        return context.of_histograms(given[0], lambda each, _: _OF_HISTOGRAMS[name](each))
    vector, rest = context.floats(given[0]), given[1:]
    return (
        vector.computed(_OF_VALUES[name](vector.values, *rest))
        if name in _OF_VALUES
        else _OF_FLOATS[name](vector, *rest)
    )
