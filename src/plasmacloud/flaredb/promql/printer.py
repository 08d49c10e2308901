"""Formatting of PromQL syntax trees as text."""

import json
import re
from collections.abc import Iterable
from typing import Final, assert_never

from plasmacloud.flaredb.labels import NAME
from plasmacloud.flaredb.promql import tree
from plasmacloud.flaredb.promql.vectors import format_value

_COLUMNS: Final = 100
_UNITS_MS: Final = {"d": 86_400_000, "h": 3_600_000, "m": 60_000, "s": 1000, "ms": 1}
_METRIC: Final = re.compile(
    r"(?!(?i:inf|nan|atan2|bool|on|ignoring|group_left|group_right)\Z)[a-zA-Z_:][\w:]*", re.ASCII
)


def format_query(node: tree.Node) -> str:
    """Return an expression as text. Long expressions get one line for each operand or argument."""
    parts = [*map(format_query, tree.children(node))]
    line = _format(node, parts, " ")
    if not parts or (len(line) <= _COLUMNS and "\n" not in line):
        return line
    return _format(node, parts, "\n")


def _format(node: tree.Node, parts: list[str], gap: str) -> str:
    indented = ["  " + each.replace("\n", "\n  ") for each in parts] if gap == "\n" else parts
    arguments = "({0}{1}{0})".format(gap.strip(" "), f",{gap}".join(indented))
    match node:
        case tree.Number():
            return node.text or format_value(node.value).lstrip("+")
        case tree.String():
            return _quoted(node.value)
        case tree.Selector():
            return _selector(node) + (f"[{_duration(node.width)}]" if node.width else "") + _modifiers(node)
        case tree.Subquery():
            return f"{parts[0]}[{_duration(node.width)}:{_duration(node.step) if node.step else ''}]{_modifiers(node)}"
        case tree.Unary():
            return arguments if node.op == "(" else node.op + parts[0]
        case tree.Binary():
            op = node.op + " bool" * node.returns_bool
            op += f" {node.matching} {_labels(node.labels)}" if node.matching else ""
            op += f" {node.group} {_labels(node.included)}" if node.group else ""
            return gap.join([indented[0], op, indented[1]])
        case tree.Aggregation():
            grouping = f" {'without' if node.without else 'by'} {_labels(node.labels)} "
            return node.op + grouping * bool(node.without or node.labels) + arguments
        case tree.Call():
            return node.name + arguments
    assert_never(node)


def _quoted(text: str) -> str:
    return json.dumps(text, ensure_ascii=False)


def _label(name: str) -> str:
    return name if name.isascii() and name.isidentifier() else _quoted(name)


def _labels(names: Iterable[str]) -> str:
    return f"({', '.join(map(_label, names))})"


def _selector(node: tree.Selector) -> str:
    first, *rest = node.matchers
    named = first[:2] == (NAME, "=") and _METRIC.fullmatch(first.value) and all(each.name != NAME for each in rest)
    inside = ",".join(f"{_label(name)}{op}{_quoted(value)}" for name, op, value in (rest if named else node.matchers))
    return (first.value if named else "") + (inside and f"{{{inside}}}")


def _modifiers(node: tree.Selector | tree.Subquery) -> str:
    at = "" if node.at is None else f" @ {node.at}()" if isinstance(node.at, str) else f" @ {node.at / 1000:.3f}"
    return at + (f" offset {_duration(node.offset)}" if node.offset else "")


def _duration(node: tree.Duration) -> str:
    operands = [*map(_duration, node.operands)]
    if node.op.isidentifier() or node.op == "(":
        return f"{node.op.strip('(')}({', '.join(operands)})"
    if node.op:
        return f" {node.op} ".join(operands) if operands[1:] else node.op + operands[0]
    text, left_ms = "", round(node.seconds * 1000)
    if left_ms / 1000 != node.seconds or left_ms >= 2**48:
        return format_value(node.seconds)
    for unit, size in _UNITS_MS.items():
        count, left_ms = divmod(left_ms, size)
        text += f"{count}{unit}" if count else ""
    return text or "0s"
