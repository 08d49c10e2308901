"""PromQL parsing: queries into syntax trees, selectors into label matchers, and durations."""

import contextlib
import re
from typing import Any, Final

import promql_parser

from plasmacloud.flaredb.errors import BadData
from plasmacloud.flaredb.labels import NAME, LabelMatcher
from plasmacloud.flaredb.storage.series_table import matching

_MAX_CHARS: Final = 64 << 10
_MAX_NODES: Final = 200
"""The maximum number of operators and brackets. The parser is recursive, and a stack overflow kills the process."""
_NODE: Final = re.compile(
    r""""(?:[^"\\]++|\\.)*+"?|'(?:[^'\\]++|\\.)*+'?|`[^`]*+`?|#[^\r\n]*+|!=(?=\s*+["'`])"""
    r"|([-+*/%^<>(\[]|[=!]=|(?<![a-z_])(?:or|and|unless|atan2)\b)",
    re.IGNORECASE | re.DOTALL,
)
_HIGH_BYTE: Final = re.compile(r"\\(?:(x[89a-fA-F]|[23])|.)", re.DOTALL)
"""Pattern for string escapes above 0x7F, which Prometheus reads as bytes but the parser as characters."""
_DURATION: Final = re.compile("([0-9]{1,15})(ms|[smhdwy])")
_UNITS_MS: Final = {
    "ms": 1,
    "s": 1000,
    "m": 60_000,
    "h": 3_600_000,
    "d": 86_400_000,
    "w": 604_800_000,
    "y": 31_536_000_000,
}
_OPS: Final = {"MatchOp.Equal": "=", "MatchOp.NotEqual": "!=", "MatchOp.Re": "=~", "MatchOp.NotRe": "!~"}


def parse(text: str) -> Any:
    """Parse a query into a syntax tree. An invalid or oversized query raises `BadData`."""
    if len(text) > _MAX_CHARS or sum(map(bool, _NODE.findall(text))) > _MAX_NODES:
        raise BadData(f"the query exceeds {_MAX_CHARS} characters or {_MAX_NODES} operators and brackets")
    if any(any(_HIGH_BYTE.findall(each[0])) for each in _NODE.finditer(text) if each[0][0] in "\"'"):
        raise BadData(r"escapes of bytes beyond \x7f are not supported: write the character, or \uXXXX")
    try:
        return promql_parser.parse(text)
    except (KeyboardInterrupt, SystemExit):
        raise
    except BaseException as error:  # noqa: BLE001 - a panic in Rust is not an Exception
        raise BadData(f"parse error: {error}") from None


def matchers_of(selector: Any) -> list[LabelMatcher]:
    """Return a selector's label matchers, including one for its metric name."""
    if not isinstance(selector, promql_parser.VectorSelector) or selector.matchers.or_matchers:
        raise BadData('a selector must look like NAME{LABEL="TEXT", ...}')
    found = [LabelMatcher(each.name, _OPS[str(each.op)], each.value) for each in selector.matchers.matchers]
    return checked([LabelMatcher(NAME, "=", selector.name), *found] if selector.name else found)


def checked(matchers: list[LabelMatcher]) -> list[LabelMatcher]:
    """Validate the matchers' regular expressions, so that errors surface before any region is queried."""
    for each in matchers:
        if "~" in each.op:
            matching(each.value, [b""])
    return matchers


def read_duration(text: str, what: str) -> int:
    """Parse a duration, given in seconds or in a form such as ``1h30m``, into milliseconds."""
    with contextlib.suppress(ValueError, OverflowError):
        words = _DURATION.findall(text)
        whole = words and "".join(map("".join, words)) == text
        found = sum(int(number) * _UNITS_MS[unit] for number, unit in words) if whole else round(float(text) * 1000)
        if 0 <= found < 2**48:
            return found
    raise BadData(f"{what}: {text[:50]!r} is not a duration")
