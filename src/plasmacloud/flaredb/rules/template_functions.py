"""The functions and values of Go templates, with the additions of Prometheus. Wrong arguments raise ordinary errors."""

import html
import ipaddress
import json
import math
import operator
import re
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from itertools import pairwise
from typing import Any, Final
from urllib.parse import quote_plus

from plasmacloud.flaredb.histogram import Histogram
from plasmacloud.flaredb.patterns import compile_regex
from plasmacloud.flaredb.promql.aggregations import describe_histogram
from plasmacloud.flaredb.promql.functions import expand_groups, joined_within
from plasmacloud.flaredb.promql.syntax import read_duration
from plasmacloud.flaredb.promql.vectors import format_short

MAX_CHARS: Final = 1 << 20
_VERB: Final = re.compile(r"%([-+# 0]*)([0-9]{0,4})(?:\.([0-9]{0,3}))?(.?)", re.DOTALL)
_LAYOUT: Final = {
    "2006": "%Y",
    "January": "%B",
    "Jan": "%b",
    "Monday": "%A",
    "Mon": "%a",
    "MST": "UTC",
    "PM": "%p",
    "Z07:00": "Z",
    "-07:00": "+00:00",
    "-0700": "+0000",
    "01": "%m",
    "02": "%d",
    "_2": "%e",
    "03": "%I",
    "04": "%M",
    "05": "%S",
    "06": "%y",
    "15": "%H",
    "1": "%-m",
    "2": "%-d",
    "3": "%-I",
}


@dataclass(frozen=True)
class Sample:
    """An element of the result of ``query``. Templates see the capitalized attributes of an object."""

    Labels: dict[str, str]
    Value: float | Histogram


@dataclass(frozen=True)
class Span:
    """A duration, as ``toDuration`` returns it."""

    Seconds: float

    def String(self) -> str:
        return str(self)

    def __str__(self) -> str:
        left, sign = abs(self.Seconds), "-" * (self.Seconds < 0)
        if 0 < left < 1:
            size, unit = next(each for each in ((1e-3, "ms"), (1e-6, "µs"), (0, "ns")) if left >= each[0])
            return f"{sign}{left / (size or 1e-9):.9g}{unit}"
        hours, minutes = f"{left // 3600:.0f}h" * (left >= 3600), f"{left % 3600 // 60:.0f}m" * (left >= 60)
        return f"{sign}{hours}{minutes}{round(left % 60, 9):.11g}s"


@dataclass(frozen=True)
class Moment:
    """A time in UTC, as ``toTime`` returns it."""

    at: datetime

    def __str__(self) -> str:
        return f"{self.at:%Y-%m-%d %H:%M:%S}{f'.{self.at.microsecond // 1000:03}'.rstrip('.0')} +0000 UTC"

    def Add(self, span: Span) -> "Moment":
        return Moment(self.at + timedelta(seconds=span.Seconds))

    def Format(self, layout: str) -> str:
        return re.sub("|".join(_LAYOUT), lambda part: self.at.strftime(_LAYOUT[part[0]]), layout)

    def String(self) -> str:
        return str(self)

    def Unix(self) -> int:
        return int(self.at.timestamp())

    def UnixMilli(self) -> int:
        return round(self.at.timestamp() * 1000)

    def UTC(self) -> "Moment":
        return self


def text_of(value: Any) -> str:
    """Format a value as Go's ``%v`` does."""
    match value:
        case str():
            return value
        case bool():
            return str(value).lower()
        case float():
            return format_short(value)
        case Histogram():
            return describe_histogram(value)
        case dict():
            return f"map[{' '.join([f'{key}:{text_of(each)}' for key, each in sorted(value.items())])}]"
        case list():
            return f"[{' '.join(map(text_of, value))}]"
        case Sample():
            return f"{{{text_of(value.Labels)} {text_of(value.Value)}}}"
    return "<nil>" if value is None else str(value)


def _printf(layout: str, *given: Any) -> str:
    left = [*given]

    def fill(found: re.Match[str]) -> str:
        flags, width, precision, verb = found.groups()
        if verb == "%" or not verb or not left:
            return verb if verb == "%" else f"%!{verb}(MISSING)" if verb else "%!(NOVERB)"
        value = left.pop(0)
        spec = f"%{flags}{width}{'' if precision is None else f'.{precision}'}"
        if isinstance(value, float) and verb in "vfFeEgG":
            if math.isfinite(value) and (precision is not None or verb in "fFeE"):
                return f"{spec}{verb.replace('v', 'g')}" % value
            text = "+" * ("+" in flags and 0 <= value < math.inf) + format_short(value)
        elif type(value) is int and verb in "vdxXoc":
            return f"{spec}{verb.replace('v', 'd')}" % value
        elif (
            verb == "v"
            or (verb in "sq" and not isinstance(value, int | float))
            or (verb == "t" and isinstance(value, bool))
        ):
            text = text_of(value)[: None if precision is None else int(precision or 0)]
            text = json.dumps(text, ensure_ascii=False) if verb == "q" else text
        elif isinstance(value, str) and verb == "x":
            text = value.encode().hex()
        else:
            return f"%!{verb}({_typed(value)})"
        return (
            text.ljust(int(width or 0)) if "-" in flags else text.rjust(int(width or 0), "0" if "0" in flags else " ")
        )

    text = _VERB.sub(fill, layout)
    return text + (f"%!(EXTRA {', '.join(map(_typed, left))})" if left else "")


def _typed(value: Any) -> str:
    name = type(value).__name__
    return f"{ {'float': 'float64', 'str': 'string'}.get(name, name) }={text_of(value)}"


def _print(*given: Any) -> str:
    """Concatenate values, with a space between two that are not strings."""
    gaps = ("" if isinstance(before, str) or isinstance(each, str) else " " for before, each in pairwise(("", *given)))
    return "".join(gap + text_of(each) for gap, each in zip(gaps, given, strict=True))


def _index(value: Any, *keys: Any) -> Any:
    for key in keys:
        value = value.get(key, "") if isinstance(value, dict) else value[range(len(value)).index(key)]
    return value


def _scaled(value: float, base: float, prefixes: list[str]) -> str:
    """Format a number with four digits and the first prefix that brings it into range."""
    prefix = ""
    for each in prefixes if value and math.isfinite(value) else ():
        if abs(value) < base if base > 1 else abs(value) >= 1:
            break
        value, prefix = value / base if base > 1 else value * 1000, each
    return (f"{value:.4g}" if math.isfinite(value) else format_short(value)) + prefix


def _humanize(value: Any) -> str:
    return (
        _scaled(number, 1000, [*"kMGTPEZY"])
        if abs(number := float(value)) >= 1
        else _scaled(number, 0.001, [*"munpfazy"])
    )


def _humanize_duration(value: Any) -> str:
    if not math.isfinite(seconds := float(value)):
        return format_short(seconds)
    if abs(seconds) < 60:
        return _humanize(seconds) + "s"
    whole = int(abs(seconds))
    parts = [(whole // 86_400, "d"), (whole // 3600 % 24, "h"), (whole // 60 % 60, "m"), (whole % 60, "s")]
    first = next(at for at, (count, _) in enumerate(parts) if count)
    return "-" * (seconds < 0) + " ".join(f"{count}{unit}" for count, unit in parts[first:])


def _to_time(value: Any) -> Moment:
    return Moment(datetime.fromtimestamp(0, UTC) + timedelta(milliseconds=int(float(value) * 1e9) // 10**6))


def _replace_all(pattern: str, template: str, text: str) -> Iterator[str]:
    data, at = text.encode(), -1
    for found in compile_regex(pattern, dot_all=False).finditer(data):
        if found.end() > at:  # Go skips an empty match that directly follows another match.
            yield data[max(at, 0) : found.start()].decode(errors="replace")
            yield from expand_groups(template, found)
            at = found.end()
    yield data[max(at, 0) :].decode(errors="replace")


def _split_port(text: str) -> tuple[str, str]:
    found = re.fullmatch(r"(?:\[([^\[\]]*)\]|([^:\[\]]*)):([^:\[\]]*)", text)
    return (found[1] or found[2] or "", found[3]) if found else (text, "")


def _strip_domain(text: str) -> str:
    host, port = _split_port(text)
    try:
        ipaddress.ip_address(host)
    except ValueError:
        return host.partition(".")[0] + (port and f":{port}")
    return text


def _first(samples: list[Sample]) -> Sample:
    if not samples:
        raise ValueError("first() called on vector with no elements")
    return samples[0]


FUNCTIONS: Final[dict[str, Callable[..., Any]]] = {
    **{name: getattr(operator, name) for name in ("ne", "lt", "le", "gt", "ge")},
    "eq": lambda value, first, *others: value in (first, *others),
    "not": operator.not_,
    "len": lambda value: len(value.encode() if isinstance(value, str) else value),
    "index": _index,
    "slice": lambda value, first=0, end=None: value[first:end],
    "print": _print,
    "printf": _printf,
    "println": lambda *given: " ".join(map(text_of, given)) + "\n",
    "html": lambda *given: html.escape(_print(*given)).replace("&quot;", "&#34;").replace("&#x27;", "&#39;"),
    "js": lambda *given: re.sub(
        r"""([\\'"])|[<>&=\x00-\x1f]""", lambda c: f"\\{c[1] or f'u{ord(c[0]):04X}'}", _print(*given)
    ),
    "urlquery": lambda *given: quote_plus(_print(*given)),
    "first": _first,
    "label": lambda name, sample: sample.Labels.get(name, ""),
    "value": lambda sample: sample.Value,
    "strvalue": lambda sample: sample.Labels.get("__value__", ""),
    "sortByLabel": lambda name, samples: sorted(samples, key=lambda each: each.Labels.get(name, "")),
    "args": lambda *given: {f"arg{at}": each for at, each in enumerate(given)},
    "reReplaceAll": lambda *given: joined_within(_replace_all(*given), MAX_CHARS),
    "match": lambda pattern, text: compile_regex(pattern, dot_all=False).search(text.encode()) is not None,
    "safeHtml": str,
    "title": lambda text: re.sub(r"\w+(?:['.]\w+)*", lambda word: word[0][0].upper() + word[0][1:], text),
    "toUpper": str.upper,
    "toLower": str.lower,
    "graphLink": lambda query: f"/graph?g0.expr={quote_plus(query)}&g0.tab=0",
    "tableLink": lambda query: f"/graph?g0.expr={quote_plus(query)}&g0.tab=1",
    "stripPort": lambda text: _split_port(text)[0],
    "stripDomain": _strip_domain,
    "humanize": _humanize,
    "humanize1024": lambda value: _scaled(float(value), 1024, ["ki", "Mi", "Gi", "Ti", "Pi", "Ei", "Zi", "Yi"]),
    "humanizeDuration": _humanize_duration,
    "humanizePercentage": lambda value: _scaled(float(value) * 100, 1, []) + "%",
    "humanizeTimestamp": lambda value: (
        str(_to_time(value)) if math.isfinite(float(value)) else format_short(float(value))
    ),
    "toTime": _to_time,
    "toDuration": lambda value: Span(float(value)),
    "parseDuration": lambda text: (
        read_duration(text.removeprefix("-"), "parseDuration", unit_required=True) / (-1000 if text[0] == "-" else 1000)
    ),
    "urlQueryEscape": quote_plus,
    "pathPrefix": lambda: "",
    "externalURL": lambda: "",
}
