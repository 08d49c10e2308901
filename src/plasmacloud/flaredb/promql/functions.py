"""PromQL functions on instant vectors that depend only on their arguments."""

import re
from collections.abc import Callable
from typing import Any, Final

import numpy as np

from plasmacloud.flaredb.errors import BadData, MetricsError
from plasmacloud.flaredb.histogram import Histogram
from plasmacloud.flaredb.labels import MAX_KEY_BYTES, NAME, make_key, read_key
from plasmacloud.flaredb.promql import estimates
from plasmacloud.flaredb.promql.context import Context
from plasmacloud.flaredb.promql.histograms import histogram_fraction, histogram_quantile
from plasmacloud.flaredb.promql.vectors import Vector, single
from plasmacloud.flaredb.storage.native import Array
from plasmacloud.flaredb.storage.series_table import compile_regex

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


def expand_groups(template: str, found: Any) -> str:
    """Replace ``$1``, ``${name}`` and the like with the groups of a match of UTF-8 bytes, as Go does."""
    groups: dict[str | None, bytes | None] = {
        None: b"$",
        **{str(at): text for at, text in enumerate((found[0], *found.groups()))},
    }
    groups |= {name if isinstance(name, str) else name.decode(): text for name, text in found.groupdict().items()}
    return _REFERENCE.sub(lambda each: (groups.get(each[1] or each[2]) or b"").decode(errors="replace"), template)


def _label_replace(vector: Vector, target: str, template: str, source: str, pattern: str) -> Vector:
    try:
        compiled = compile_regex(pattern)
    except BadData:
        raise MetricsError(f"invalid regular expression in label_replace(): {pattern}") from None

    def replaced(labels: dict[str, str]) -> str:
        found = compiled.fullmatch(labels.get(source, "").encode())
        return labels.get(target, "") if found is None else expand_groups(template, found)

    return _with_label(vector, target, replaced)


def _label_join(vector: Vector, target: str, between: str, *sources: str) -> Vector:
    return _with_label(vector, target, lambda labels: between.join(labels.get(each, "") for each in sources))


def _with_label(vector: Vector, name: str, value: Callable[[dict[str, str]], str]) -> Vector:
    if not name:
        raise MetricsError("the destination label name must not be empty")
    keys = []
    for labels in map(read_key, vector.keys):
        keys.append(make_key(labels | {name: value(labels)}))
        if len(keys[-1]) > 2 * MAX_KEY_BYTES:
            raise MetricsError(f"the new value of label {name} is too long")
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
    "vector": single,
}


def call(context: Context, name: str, given: list[Any]) -> Any:
    """Apply a function to its evaluated arguments. Functions on floats leave out native histograms."""
    if name in _OF_ANY:
        return _OF_ANY[name](*given)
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
