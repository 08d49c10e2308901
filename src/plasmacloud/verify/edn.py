"""A reader for the subset of EDN (https://github.com/edn-format/edn) that recorded histories use.

A file is a sequence of forms, each of which may span several lines. All results are hashable: maps and sets are frozen,
vectors and lists become tuples, and keywords and symbols become `Keyword`. Tags are skipped and the tagged value is
kept, so a tagged record becomes a map.
"""

import re
from collections.abc import Hashable, Iterator
from typing import NamedTuple

from plasmacloud.base.errors import PlasmaError

MAX_DEPTH = 100

_TOKEN = re.compile(
    r"""(?P<blank>[\s,]+|;[^\n]*)
      | (?P<string>"(?:[^"\\]|\\.)*")
      | (?P<open>\#\{|[\[({])
      | (?P<close>[\])}])
      | (?P<discard>\#_)
      | (?P<tag>\#[^\s,\[\](){}";]+|\^)
      | (?P<character>\\(?:u[0-9a-fA-F]{4}|[a-z]+|[^\s]))
      | (?P<atom>[^\s,\[\](){}";]+)""",
    re.VERBOSE | re.DOTALL,
)
_ESCAPE = re.compile(r"\\(u[0-9a-fA-F]{4}|.)", re.DOTALL)
_ESCAPED = {"n": "\n", "t": "\t", "r": "\r", "b": "\b", "f": "\f"}
_CHARACTERS = {"newline": "\n", "space": " ", "tab": "\t", "return": "\r"}
_CLOSES = {"[": "]", "(": ")", "{": "}", "#{": "}"}
_INTEGER = re.compile(r"[+-]?\d+N?")
_NUMBER = re.compile(r"[+-]?\d+(\.\d*)?([eE][+-]?\d+)?M?")


class BadEdn(PlasmaError):
    """The text is not valid EDN. The message includes the line number."""


class Keyword(str):
    """A keyword without its colon, or a symbol. It compares equal to the same string."""

    __slots__ = ()


class Map(tuple[tuple[Hashable, Hashable], ...]):
    """An EDN map, as a tuple of its key-value pairs in order."""

    __slots__ = ()

    def get(self, name: str) -> Hashable:
        """Return the value for a key, or None if it is missing."""
        return next((value for key, value in self if key == name), None)


class Form(NamedTuple):
    """A parsed value and the line on which it starts."""

    line: int
    value: Hashable


class _Open(NamedTuple):
    """A collection whose closing bracket has not been read yet."""

    token: str
    line: int
    items: list[Form]
    discards: list[int]  # indexes of the items that follow a ``#_``


def read_forms(text: str, *, spliced: bool = False) -> Iterator[Form]:
    """Yield the top-level forms in order, or raise `BadEdn`.

    With ``spliced``, the items of a top-level vector or list are yielded instead of the collection.
    """
    stack = [_Open("", 1, [], [])]
    line, at = 1, 0
    while at < len(text):
        match = _TOKEN.match(text, at)
        if match is None:
            raise BadEdn(f"line {line}: cannot read {text[at : at + 20].splitlines()[0]!r}")
        token, kind = match[0], match.lastgroup
        began, at = line, match.end()
        line += token.count("\n")
        if kind in ("blank", "tag"):
            continue
        inner = stack[-1]
        if kind == "discard":
            inner.discards.append(len(inner.items))
            continue
        if kind == "open":
            if len(stack) > MAX_DEPTH:
                raise BadEdn(f"line {began}: brackets are nested more than {MAX_DEPTH} deep")
            stack.append(_Open(token, began, [], []))
            continue
        if kind == "close":
            if _CLOSES.get(inner.token) != token:
                raise BadEdn(f"line {began}: unmatched {token}" if not inner.token else _unclosed(inner))
            stack.pop()
            if spliced and len(stack) == 1 and token in "])":
                continue
            form = Form(inner.line, _collection(inner))
        else:
            form = Form(began, _atom(token, str(kind), began))
        around = stack[-1]
        around.items.append(form)
        if len(stack) == 1 or (spliced and len(stack) == 2 and around.token in "[("):
            yield from _kept(around)
            around.items.clear()
    if len(stack) > 1:
        raise BadEdn(_unclosed(stack[-1]))


def _unclosed(opened: _Open) -> str:
    return f"line {opened.line}: {opened.token} has no closing {_CLOSES[opened.token]}"


def _kept(opened: _Open) -> list[Form]:
    """Return the items that are not discarded. Each ``#_`` discards the next remaining item."""
    if not opened.discards:
        return list(opened.items)
    kept, waiting = [], sorted(opened.discards)
    for at, item in enumerate(opened.items):
        if waiting and waiting[0] <= at:
            waiting.pop(0)
        else:
            kept.append(item)
    opened.discards[:] = [0] * len(waiting)
    return kept


def _collection(opened: _Open) -> Hashable:
    values = [item.value for item in _kept(opened)]
    if opened.token == "#{":
        return frozenset(values)
    if opened.token == "{":
        if len(values) % 2:
            raise BadEdn(f"line {opened.line}: a map has a key without a value")
        return Map(zip(values[::2], values[1::2], strict=True))
    return tuple(values)


def _atom(token: str, kind: str, line: int) -> Hashable:
    if kind == "string":
        return _ESCAPE.sub(_unescape, token[1:-1])
    if kind == "character":
        return _CHARACTERS.get(token[1:]) or _unescape(token) if len(token) > 2 else token[1:]
    if token.startswith('"'):
        raise BadEdn(f"line {line}: unterminated string")
    if token in ("nil", "true", "false"):
        return None if token == "nil" else token == "true"
    if _INTEGER.fullmatch(token):
        return int(token.rstrip("N"))
    if _NUMBER.fullmatch(token):
        return float(token.rstrip("M"))
    return Keyword(token.removeprefix(":"))


def _unescape(escape: "re.Match[str] | str") -> str:
    code = escape[1:] if isinstance(escape, str) else escape[1]
    return chr(int(code[1:], 16)) if len(code) == 5 and code[0] == "u" else _ESCAPED.get(code, code)
