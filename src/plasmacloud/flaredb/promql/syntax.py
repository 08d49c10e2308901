"""PromQL parsing: queries into syntax trees, selectors into label matchers, and durations.

The library ``promql-parser`` is not used, because it rejects some valid expressions, and because a deeply nested query
overflows its native stack, which kills the process.
"""

import contextlib
import math
import re
from collections.abc import Callable
from dataclasses import replace
from typing import Final, NoReturn, TypeVar

from plasmacloud.flaredb.errors import BadData
from plasmacloud.flaredb.labels import NAME, LabelMatcher
from plasmacloud.flaredb.patterns import PatternBudget, compile_regex
from plasmacloud.flaredb.promql import tree
from plasmacloud.flaredb.promql.tree import Duration, Node, ValueType, type_of

T = TypeVar("T")
_MAX_CHARS: Final = 256 << 10
_MAX_DEPTH: Final = 200
_MAX_SECONDS: Final = 2**63 / 1e9
_UNITS_MS: Final = {
    "y": 31_536_000_000,
    "w": 604_800_000,
    "d": 86_400_000,
    "h": 3_600_000,
    "m": 60_000,
    "s": 1000,
    "ms": 1,
}
_DURATION: Final = re.compile("([0-9]{1,18})(ms|[smhdwy])")
_SPACE: Final = re.compile(r"(?:[ \t\r\n]++|#[^\r\n]*+)*+")
_NUMBER: Final = (
    r"(?:(?:[0-9]+(?:ms|[smhdwy]))+|0[xX][0-9a-fA-F_]+"
    r"|(?:[0-9][0-9_]*\.?|\.[0-9])[0-9_]*(?:[eE][-+]?[0-9][0-9_]*)?)(?![\w.])"
)
_STRING: Final = r""""(?:[^"\\\n]++|\\.)*+"|'(?:[^'\\\n]++|\\.)*+'|`[^`]*+`"""
_ESCAPE: Final = re.compile(rb"\\(x[0-9a-fA-F]{2}|[0-3][0-7]{2}|u[0-9a-fA-F]{4}|U[0-9a-fA-F]{8}|.)")
_ESCAPED: Final = dict(zip(b"abfnrtv\\", b"\a\b\f\n\r\t\v\\", strict=True))
_OPERATOR: Final = r"==|!=|<=|>=|</|>/|[-+*/%^<>]|(?i:and|or|unless|atan2)(?![\w:])"
_LEVELS: Final = (
    ("or",),
    ("and", "unless"),
    (*tree.COMPARISONS, "</", ">/"),
    ("+", "-"),
    ("*", "/", "%", "atan2"),
    ("^",),
)
_PRECEDENCE: Final = {op: level for level, ops in enumerate(_LEVELS) for op in ops}
_RESERVED: Final = ("atan2", "bool", "on", "ignoring", "group_left", "group_right")


def parse(text: str, patterns: PatternBudget | None = None) -> Node:
    """Parse and type-check a query. An invalid or oversized query raises `BadData`."""
    if len(text) > _MAX_CHARS:
        raise BadData(f"the query exceeds {_MAX_CHARS} characters")
    parser = _Parser(text, patterns or PatternBudget())
    try:
        node = parser.expression()
    except RecursionError:
        parser.fail("the query is nested too deeply")
    parser.expect(r"\Z", "an operator or the end of the query")
    return node


def matchers_of(selector: Node) -> list[LabelMatcher]:
    """Return the label matchers of a selector without modifiers, including one for its metric name."""
    if not isinstance(selector, tree.Selector) or selector != tree.Selector(selector.matchers):
        raise BadData('a selector must look like NAME{LABEL="TEXT", ...}')
    return [*selector.matchers]


def parse_selectors(texts: list[str]) -> list[list[LabelMatcher]]:
    patterns = PatternBudget()
    return [matchers_of(parse(each, patterns)) for each in texts]


def read_duration(text: str, what: str, *, unit_required: bool = False) -> int:
    """Parse a duration, given in seconds or in a form such as ``1h30m``, into milliseconds."""
    with contextlib.suppress(ValueError, OverflowError):
        words = _DURATION.findall(text)
        units = [_UNITS_MS[unit] for _, unit in words]
        if words and "".join(map("".join, words)) == text and units == sorted(set(units), reverse=True):
            found = sum(int(number) * _UNITS_MS[unit] for number, unit in words)
        else:
            found = -1 if unit_required and text != "0" else round(float(text) * 1000)
        if 0 <= found < 2**48:
            return found
    raise BadData(f"{what}: {text[:50]!r} is not a duration")


def duration_ms(node: Duration, step_ms: int, range_ms: int, *, signed: bool = False) -> int:
    """Evaluate a duration expression for a query with this step and range. An invalid result raises `BadData`."""
    try:
        seconds = _seconds(node, step_ms / 1000, range_ms / 1000)
    except (ZeroDivisionError, ValueError, OverflowError):
        raise BadData("a duration divides by zero or is out of range") from None
    if not abs(seconds) < _MAX_SECONDS:
        raise BadData("a duration is out of range")
    if seconds <= 0 and not signed:
        raise BadData("a duration must be greater than 0")
    return round(seconds * 1000)


def _seconds(node: Duration, step_s: float, range_s: float) -> float:
    given = [_seconds(each, step_s, range_s) for each in node.operands]
    if not given:
        return {"": node.seconds, "step": step_s, "range": range_s}[node.op]
    if len(given) == 1:
        return -given[0] if node.op == "-" else given[0]
    named: dict[str, Callable[[float, float], float]] = {"min_of": min, "max_of": max, "%": math.fmod, "^": math.pow}
    left, right = given
    if node.op in named:
        return named[node.op](left, right)
    return left / right if node.op == "/" else {"+": left + right, "-": left - right, "*": left * right}[node.op]


def unquote(text: str) -> str:
    """Decode a string literal with the escapes of Go. An invalid one raises `ValueError`."""

    def decode(found: re.Match[bytes]) -> bytes:
        code = found[1]
        if len(code) > 3:
            return chr(int(code[1:], 16)).encode()
        if len(code) > 1:
            return bytes([int(code[1:], 16) if code.startswith(b"x") else int(code, 8)])
        if code[0] not in _ESCAPED and code != text[0].encode():
            raise ValueError(f"unknown escape sequence \\{code.decode(errors='replace')}")
        return bytes([_ESCAPED.get(code[0], code[0])])

    return text[1:-1] if text[0] == "`" else _ESCAPE.sub(decode, text[1:-1].encode()).decode()


class _Parser:
    """A recursive descent parser. It has no separate lexer, because the meaning of a word depends on its position."""

    def __init__(self, text: str, patterns: PatternBudget) -> None:
        self._text, self._at, self._patterns = text, 0, patterns
        self._depths: dict[int, tuple[int, Node]] = {}

    def fail(self, why: str) -> NoReturn:
        line, column = self._text.count("\n", 0, self._at) + 1, self._at - self._text.rfind("\n", 0, self._at)
        raise BadData(f"{line}:{column}: parse error: {why}") from None

    def expect(self, pattern: str, what: str = "") -> str:
        if (found := self._peek(pattern)) is None:
            word = re.compile(r"\w{1,30}|.?").findall(self._text, self._at, self._at + 30)[0]
            if word.lower() in tree.EXPERIMENTAL:
                self._experimental(word)
            self.fail(f"unexpected {repr(word) if word else 'end of input'}; expected {what or repr(pattern[-1])}")
        self._at += len(found)
        return found

    def expression(self, least: int = 0) -> Node:
        if sign := self._take("[-+]"):
            operand = self.expression(_PRECEDENCE["^"])
            self._check(operand, f"unary {sign}", ValueType.SCALAR, ValueType.VECTOR)
            left = self._nested(tree.Unary(sign, operand))
        else:
            left = self._modified(self._nested(self._operand()))
        while (op := (self._peek(_OPERATOR) or "").lower()) and _PRECEDENCE[op] >= least:
            self._at += len(op)
            left = self._nested(self._binary(op, left))
        return left

    def _peek(self, pattern: str) -> str | None:
        self._at += len(_SPACE.match(self._text, self._at)[0])  # type: ignore[index]
        return found[0] if (found := re.compile(pattern, re.ASCII).match(self._text, self._at)) else None

    def _take(self, pattern: str) -> str:
        found = self._peek(pattern) or ""
        self._at += len(found)
        return found

    def _keyword(self, words: str) -> str:
        return self._take(rf"(?i:{words})(?![\w:])").lower()

    def _experimental(self, word: str) -> NoReturn:
        self.fail(f"{word} is experimental in Prometheus and not supported")

    def _nested(self, node: Node) -> Node:
        depth = 1 + max((self._depths.get(id(each), (0, each))[0] for each in tree.children(node)), default=0)
        if depth > _MAX_DEPTH + 1:
            self.fail(f"the query has more than {_MAX_DEPTH} levels of operators and brackets")
        self._depths[id(node)] = depth, node
        return node

    def _check(self, node: Node, where: str, *allowed: ValueType) -> None:
        if type_of(node) not in allowed:
            self.fail(f"expected type {' or '.join(allowed)} in {where}, got {type_of(node)}")

    def _list(self, opening: str, item: Callable[[], T], closing: str, *, last_comma: bool = True) -> tuple[T, ...]:
        self.expect(opening)
        items = list[T]()
        while not ((last_comma or not items) and self._take(closing)):
            items.append(item())
            if self.expect(f",|{closing}", f"',' or {closing[-1]!r}") != ",":
                break
        return tuple(items)

    def _string(self) -> str:
        try:
            return unquote(self.expect(_STRING, "a quoted string"))
        except (ValueError, OverflowError) as error:
            self.fail("a string is not valid UTF-8" if isinstance(error, UnicodeError) else str(error))

    def _label(self) -> str:
        name = self._take(r"[a-zA-Z_]\w*") or (
            self._string() if self._peek("[\"'`]") else self.expect(r"(?!)", "a label name")
        )
        return name or self.fail("a label name must not be empty")

    def _labels(self) -> tuple[str, ...]:
        return self._list(r"\(", self._label, r"\)")

    def _number(self) -> tree.Number:
        text = self.expect(_NUMBER, "a number or a duration")
        if _DURATION.match(text):
            return tree.Number(read_duration(text, "parse error") / 1000, text)
        try:
            whole = 16 if text[:2] in ("0x", "0X") else 8 if re.fullmatch("0[0-7_]+", text) else 0
            if math.isfinite(value := float(int(text, whole) if whole else text)):
                return tree.Number(value)
        except (ValueError, OverflowError):
            pass
        return self.fail(f"{text[:50]} is not a valid number")

    def _operand(self) -> Node:
        if self._take(r"\("):
            inner = self.expression()
            self.expect(r"\)")
            return tree.Unary("(", inner)
        if self._peek("[\"'`]"):
            return tree.String(self._string())
        if self._peek("[0-9.]"):
            return self._number()
        word = "" if self._peek("{") else self.expect(r"[a-zA-Z_:][\w:]*", "an expression")
        lower, called = word.lower(), self._peek(r"\(|(?i:by|without)(?![\w:])")
        if lower in ("inf", "nan"):
            return tree.Number(float(word))
        if called and lower in tree.AGGREGATIONS:
            return self._aggregation(lower)
        if called and lower in tree.EXPERIMENTAL:
            self._experimental(word)
        if called == "(":
            if word not in tree.FUNCTIONS:
                self.fail(f'unknown function with name "{word[:100]}"')
            return tree.Call(word, self._arguments(word, tree.FUNCTIONS[word]))
        if lower in _RESERVED:
            self.fail(f"unexpected {word!r}")
        return self._selector(word)

    def _arguments(self, name: str, signature: str) -> tuple[Node, ...]:
        given, types = self._list(r"\(", self.expression, r"\)", last_comma=False), signature.rstrip("?*")
        least, most = len(types) - (types != signature), math.inf if "*" in signature else len(types)
        if not least <= len(given) <= most:
            wanted = least if least == most else f"at least {least}" if len(given) < least else f"at most {most}"
            self.fail(f"{name}() takes {wanted} argument(s), got {len(given)}")
        for at, each in enumerate(given):
            self._check(each, f"{name}()", tree.TYPE_CODES[types[min(at, len(types) - 1)]])
        return given

    def _aggregation(self, op: str) -> Node:
        labels = self._labels() if (grouping := self._keyword("by|without")) else ()
        arguments = self._arguments(op, tree.AGGREGATIONS[op])
        if not grouping and (grouping := self._keyword("by|without")):
            labels = self._labels()
        return tree.Aggregation(op, arguments, labels, grouping == "without")

    def _matcher(self) -> LabelMatcher:
        quoted, name = self._peek("[\"'`]"), self._label()
        if quoted and self._peek("[,}]"):
            return LabelMatcher(NAME, "=", name)
        return LabelMatcher(name, self.expect("=~|!~|!=|=", "=, !=, =~ or !~"), self._string())

    def _selector(self, name: str) -> Node:
        matchers = self._patterns.checked([*self._list("{", self._matcher, "}")]) if self._peek("{") else []
        if name and any(each.name == NAME for each in matchers):
            self.fail("the metric name must not be set twice")

        def matches_empty(each: LabelMatcher) -> bool:
            return bool(compile_regex(each.value).fullmatch(b"") if "~" in each.op else not each.value) != (
                "!" in each.op
            )

        if not name and all(map(matches_empty, matchers)):
            self.fail("a vector selector must contain at least one non-empty matcher")
        return tree.Selector((LabelMatcher(NAME, "=", name), *matchers) if name else tuple(matchers))

    def _modified(self, node: Node) -> Node:
        while word := self._take(r"[\[@]") or self._keyword("offset"):
            if word == "[":
                node = self._nested(self._range(node))
            elif not isinstance(node, tree.Selector | tree.Subquery):
                self.fail(f"{word} must follow a selector or a subquery")
            elif (node.at if word == "@" else node.offset) is not None:
                self.fail(f"{word} may not be set multiple times")
            else:
                node = self._nested(
                    replace(node, at=self._time()) if word == "@" else replace(node, offset=self._offset())
                )
        return node

    def _range(self, node: Node) -> Node:
        width = self._valid(self._duration())
        if self.expect(r"[:\]]", "':' or ']'") == ":":
            step = None if self._peek(r"\]") else self._valid(self._duration())
            self.expect(r"\]")
            self._check(node, "a subquery", ValueType.VECTOR)
            return tree.Subquery(node, width, step)
        if not isinstance(node, tree.Selector) or node != tree.Selector(node.matchers):
            self.fail("a range must follow a vector selector, before any offset or @")
        return replace(node, width=width)

    def _time(self) -> int | str:
        if edge := self._keyword("start|end"):
            self.expect(r"\(")
            self.expect(r"\)")
            return edge
        seconds = (-1 if self._take("[-+]") == "-" else 1) * self._number().value
        return round(seconds * 1000) if abs(seconds) < 2**48 else self.fail("the time of @ is out of range")

    def _offset(self) -> Duration:
        """Parse an offset. Operators after it belong to the query, unless it starts with a parenthesis."""
        if self._peek(r"\("):
            return self._valid(self._duration(), signed=True)
        sign, operand = self._take("[-+]"), self._duration_operand()
        return self._valid(Duration(sign, (operand,)) if sign else operand, signed=True)

    def _valid(self, node: Duration, *, signed: bool = False) -> Duration:
        def constant(each: Duration) -> bool:
            return each.op not in ("step", "range") and all(map(constant, each.operands))

        try:
            if constant(node):
                duration_ms(node, 0, 0, signed=signed)
        except BadData as error:
            self.fail(str(error))
        return node

    def _duration(self, least: int = 0) -> Duration:
        sign = self._take("[-+]")
        left = Duration(sign, (self._duration(_PRECEDENCE["^"]),)) if sign else self._duration_operand()
        while (op := self._peek(r"[-+*/%^]")) and _PRECEDENCE[op] >= least:
            self._at += 1
            left = Duration(op, (left, self._duration(_PRECEDENCE[op] + (op != "^"))))
        return left

    def _duration_operand(self) -> Duration:
        op = self._keyword("step|range|min_of|max_of") or self._peek(r"\(")
        if not op:
            return Duration(seconds=self._number().value)
        operands = self._list(r"\(", self._duration, r"\)", last_comma=False)
        if len(operands) != {"(": 1, "min_of": 2, "max_of": 2}.get(op, 0):
            self.fail("wrong number of arguments in a duration")
        return Duration(op, operands)

    def _binary(self, op: str, left: Node) -> Node:
        returns_bool = bool(self._keyword("bool"))
        labels = self._labels() if (matching := self._keyword("on|ignoring")) else ()
        group = matching and self._keyword("group_left|group_right")
        included = self._labels() if group and self._peek(r"\(") else ()
        right = self.expression(_PRECEDENCE[op] + (op != "^"))
        for side in (left, right):
            self._check(side, f"operator {op}", ValueType.VECTOR, *[ValueType.SCALAR] * (op not in tree.SET_OPERATORS))
        vectors = [type_of(left), type_of(right)].count(ValueType.VECTOR)
        for wrong, why in (
            (returns_bool and op not in tree.COMPARISONS, "bool can only be used on comparison operators"),
            (op in tree.COMPARISONS and not returns_bool and not vectors, "comparisons between scalars must use bool"),
            (labels and vectors < 2, "vector matching is only allowed between instant vectors"),
            (group and op in tree.SET_OPERATORS, f'no grouping is allowed for "{op}"'),
            (matching == "on" and {*labels} & {*included}, "a label must not occur in both on() and group()"),
            (op in ("</", ">/") and not vectors, f"operator {op} is not allowed between scalars"),
        ):
            if wrong:
                self.fail(why)
        return tree.Binary(op, left, right, returns_bool, matching, labels, group, included)
