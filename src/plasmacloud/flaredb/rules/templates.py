"""The Go template language of alert labels and annotations. A template is parsed once, into closures."""

import re
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any, Final, NoReturn

from plasmacloud.flaredb.errors import BadData, MetricsError
from plasmacloud.flaredb.promql.context import Value
from plasmacloud.flaredb.promql.syntax import unquote
from plasmacloud.flaredb.rules.template_functions import FUNCTIONS, MAX_CHARS, Sample, text_of

_MAX_ARGUMENTS: Final = 1000
_MAX_TURNS: Final = 100_000
_OPENING: Final = re.compile(r"\{\{(-[ \t\r\n])?(/\*.*?\*/)?", re.DOTALL)
_TOKEN: Final = re.compile(
    r"""(?P<end>[ \t\r\n]+-\}\}[ \t\r\n]*|[ \t\r\n]*\}\})"""
    r"""|[ \t\r\n]*(?P<word>"(?:[^"\\\n]|\\.)*"|`[^`]*`|'(?:[^'\\]|\\.+?)'"""
    r"|[-+]?\.?[0-9](?:[eE][-+]|[\w.])*|(?:\$\w*|\)|[^\W\d]\w*)(?:\.\w+)*|(?:\.\w+)+|:=|[.(|=,])"
)
_CONSTANTS: Final = {"true": True, "false": False, "nil": None}
_PREDEFINED: Final = {
    "$labels": "Labels",
    "$value": "Value",
    "$externalLabels": "ExternalLabels",
    "$externalURL": "ExternalURL",
}


@dataclass(frozen=True, slots=True)
class _AlertData:
    Labels: dict[str, str]
    Value: Value
    ExternalLabels: dict[str, str] = field(default_factory=dict)
    ExternalURL: str = ""


@dataclass(slots=True)
class _Run:
    """The state of one expansion."""

    query: Callable[[str], list[Sample]]
    now: float
    variables: dict[int, Any]
    output: list[str] = field(default_factory=list)
    chars: int = 0
    turns: int = 0
    passed_chars: int = 0

    def passed(self, value: Any) -> Any:
        """Count a function's argument or result, because a loop can double a variable without writing anything."""
        self.passed_chars += 8 * len(value) if isinstance(value, list) else len(text_of(value))
        if self.passed_chars > 16 * MAX_CHARS:
            raise ValueError("the intermediate results are too long")
        return value

    def write(self, text: str) -> None:
        self.output.append(text)
        self.chars += len(text)
        if self.chars > MAX_CHARS:
            raise ValueError("the result is too long")

    def count_turn(self) -> None:
        self.turns += 1
        if self.turns > _MAX_TURNS:
            raise ValueError(f"more than {_MAX_TURNS} iterations")


_Code = Callable[[_Run, Any], Any]
"""Compiled code, which takes the run and the value of the dot. A statement returns "break", "continue" or None."""


class Template:
    """A parsed template. Invalid syntax, and unknown functions or variables, raise `BadData`.

    ``changes`` is false if the result depends only on the labels.
    """

    def __init__(self, text: str) -> None:
        self.text, self.is_plain = text, "{{" not in text
        self.changes = bool(re.search(r"\{\{.*(\$value|Value|query|now|[\s({][.$][\s)|}])", text, re.DOTALL))
        try:
            self._code = _Compiler(text).compile()
        except RecursionError:
            raise BadData("the template is nested too deeply") from None

    def expand(self, labels: dict[str, str], value: Value, now: float, query: Callable[[str], list[Sample]]) -> str:
        """Return the text for one alert. As in Prometheus, an error becomes the text."""
        if self.is_plain:
            return self.text
        data = _AlertData(labels, value)
        run = _Run(query, now, {0: data})
        try:
            self._code(run, data)
        except (
            MetricsError,
            ArithmeticError,
            AttributeError,
            LookupError,
            RecursionError,
            TypeError,
            ValueError,
        ) as error:
            return f"<error expanding template: {error}>"
        return "".join(run.output)


def _split(text: str) -> list[str | list[str]]:
    """Split a template into literal texts and the words of each action."""
    items, at = list[str | list[str]](), 0
    while (opening := _OPENING.search(text, at)) is not None:
        literal, at, words = text[at : opening.start()], opening.end(), list[str]()
        items.append(literal.rstrip(" \t\r\n") if opening[1] else literal)
        while (token := _TOKEN.match(text, at)) is not None and token["word"]:
            words.append(token["word"])
            at = token.end()
        if token is None or bool(words) == bool(opening[2]):
            raise BadData(f"invalid or unclosed action: {text[opening.start() : at + 20]!r}")
        items += [words] if words else []
        at = token.end()
    return [*items, text[at:]]


def _member(value: Any, name: str, arguments: Sequence[Any] = ()) -> Any:
    if isinstance(value, dict):
        return value.get(name, "")
    if not name[0].isupper() or not hasattr(value, name):
        raise ValueError(
            f"can't evaluate field {name} in {'the alert' if isinstance(value, _AlertData) else text_of(value)[:100]}"
        )
    return found(*arguments) if callable(found := getattr(value, name)) else found


class _Compiler:
    def __init__(self, text: str) -> None:
        self._items = _split(text)[::-1]
        self._words: list[str] = []  # the rest of the current action, last word first
        self._scope = {"$": 0}
        self._variables = self._loops = 0
        self._defined: dict[str, _Code] = {}

    def compile(self) -> _Code:
        code, closing = self._block()
        return self._fail(f"unexpected {{{{{closing}}}}}") if closing else code

    def _fail(self, why: str) -> NoReturn:
        raise BadData(why)

    def _take(self, *words: str) -> str:
        return self._words.pop() if self._words and self._words[-1] in words else ""

    def _done(self) -> None:
        if self._words:
            self._fail(f"unexpected {self._words[-1]!r} in an action")

    def _block(self) -> tuple[_Code, str]:
        """Compile statements up to "else", "end" or the end of the text, and also return which it was."""
        statements, closing, outer = list[_Code](), "", self._scope.copy()
        while self._items and not closing:
            if isinstance(item := self._items.pop(), str):
                statements += [lambda run, _, text=item: run.write(text)] if item else []  # type: ignore[misc]
                continue
            self._words = item[::-1]
            closing = self._take("else", "end")
            if not closing:
                statements.append(self._statement())
            if closing != "else":
                self._done()
        self._scope = outer

        def block(run: _Run, dot: Any) -> Any:
            for statement in statements:
                if leave := statement(run, dot):
                    return leave
            return None

        return block, closing

    def _last_block(self) -> _Code:
        self._done()
        code, closing = self._block()
        return code if closing == "end" else self._fail("an {{end}} is missing")

    def _statement(self) -> _Code:
        match word := self._take("if", "with", "range", "break", "continue", "define", "block", "template"):
            case "if" | "with" | "range":
                return self._control(word)
            case "break" | "continue":
                return (lambda *_: word) if self._loops else self._fail(f"{{{{{word}}}}} outside {{{{range}}}}")
            case "define" | "block" | "template":
                return self._named(word)
        slots, value = self._declaration(1)
        if slots:
            return lambda run, dot: run.variables.update({slots[0]: value(run, dot)})
        return lambda run, dot: run.write(text_of(value(run, dot)))

    def _control(self, word: str) -> _Code:
        outer, loop = self._scope.copy(), word == "range"
        slots, condition = self._declaration(1 + loop)
        self._done()
        self._loops += loop
        body, closing = self._block()
        self._loops -= loop
        other: _Code | None = None
        if closing == "else":
            other = self._control(word) if not loop and self._take(word) else self._last_block()
        elif not closing:
            self._fail(f"the {{{{end}}}} of {{{{{word}}}}} is missing")
        self._scope = outer

        def control(run: _Run, dot: Any) -> Any:
            value = condition(run, dot)
            run.variables.update(dict.fromkeys(slots, value))
            if not value:
                return other and other(run, dot)
            if not loop:
                return body(run, value if word == "with" else dot)
            if not isinstance(value, dict | list | int):
                raise TypeError(f"range can't iterate over {text_of(value)[:100]}")
            for key, each in (
                sorted(value.items())
                if isinstance(value, dict)
                else enumerate(range(value) if isinstance(value, int) else value)
            ):
                run.count_turn()
                run.variables.update(zip(reversed(slots), (each, key), strict=False))
                if body(run, each) == "break":
                    break
            return None

        return control

    def _named(self, word: str) -> _Code:
        if not self._words or self._words[-1][0] not in '"`':
            self._fail(f"{word} needs a quoted name")
        name, defined = self._literal(self._words.pop()), self._defined
        argument = self._pipeline() if self._words and word != "define" else lambda *_: None
        if word != "template":
            outer, self._scope, self._loops = (self._scope, self._loops), {"$": 0}, 0
            defined[name] = self._last_block()
            self._scope, self._loops = outer

        def invoke(run: _Run, dot: Any) -> None:
            if name not in defined:
                raise ValueError(f'template "{name}" not defined')
            run.count_turn()
            dot, outer = argument(run, dot), run.variables
            run.variables = {0: dot}
            defined[name](run, dot)
            run.variables = outer

        return (lambda *_: None) if word == "define" else invoke

    def _declaration(self, most: int) -> tuple[list[int], _Code]:
        """Compile a pipeline that may declare or assign variables, and return their slots too."""
        names, op = list[str](), ""
        while (
            not op
            and len(names) < most
            and self._words[1:]
            and self._words[-1][0] == "$"
            and self._words[-2] in (":=", "=", ",")
        ):
            names.append(self._words.pop())
            op = self._words.pop().strip(",")
        if names and not op:
            self._fail("too many variables in a declaration")
        code = self._pipeline()
        for name in names:
            if op == ":=" or (name in _PREDEFINED and name not in self._scope):
                self._variables += 1
                self._scope[name] = self._variables
        return [*map(self._slot, names)], code

    def _slot(self, name: str) -> int:
        return self._scope[name] if name in self._scope else self._fail(f'undefined variable "{name}"')

    def _pipeline(self) -> _Code:
        code = self._command([])
        while self._take("|"):
            code = self._command([code])
        return code

    def _command(self, piped: list[_Code]) -> _Code:
        arguments = list[_Code]()
        code = self._operand(arguments)
        literal = code.__name__ == "constant"
        while self._words and self._words[-1][0] not in "|)":
            arguments.append(self._operand([]))
        if len(arguments) > _MAX_ARGUMENTS:
            self._fail(f"a function has more than {_MAX_ARGUMENTS} arguments")
        if piped and literal:
            self._fail("a constant cannot take the result of a pipeline")
        arguments += piped
        return code

    def _operand(self, arguments: list[_Code]) -> _Code:
        """Compile an operand. A function or method is called with ``arguments``, which may still grow."""
        word = self._words.pop() if self._words else self._fail("a value is missing")
        if word[0] in "\"'`" or word in _CONSTANTS or re.match(r"[-+]?\.?[0-9]", word):
            value = self._literal(word)

            def constant(*_: Any) -> Any:
                return value

            return constant
        if word == "(":
            code, (head, *names) = self._pipeline(), (self._words.pop() if self._words else "").split(".")
            if head != ")":
                self._fail("a closing parenthesis is missing")
        else:
            head, *names = word.split(".") if word != "." else [""]
            if head in _PREDEFINED and head not in self._scope:
                head, names = "$", [_PREDEFINED[head], *names]
            if head.startswith("$"):
                slot = self._slot(head)
                code = lambda run, _: run.variables[slot]  # noqa: E731
            else:
                code = self._function(head, [] if names else arguments) if head else lambda _, dot: dot

        def chain(run: _Run, dot: Any) -> Any:
            value = code(run, dot)
            for name in names[:-1]:
                value = _member(value, name)
            return _member(value, names[-1], [each(run, dot) for each in arguments])

        return chain if names else code

    def _function(self, name: str, arguments: list[_Code]) -> _Code:
        def first_decisive(run: _Run, dot: Any) -> Any:
            for each in arguments[:-1]:
                if bool(value := each(run, dot)) == (name == "or"):
                    return value
            return arguments[-1](run, dot)

        match name:
            case "and" | "or":
                return first_decisive
            case "query":
                return lambda run, dot: run.query(*(each(run, dot) for each in arguments))
            case "now":
                return lambda run, _: run.now
        function = FUNCTIONS.get(name) or self._fail(f'function "{name}" not defined')
        return lambda run, dot: run.passed(function(*[run.passed(each(run, dot)) for each in arguments]))

    def _literal(self, word: str) -> Any:
        try:
            if word[0] in "\"'`":
                return ord(unquote(word)) if word[0] == "'" else unquote(word)
            return (
                _CONSTANTS[word]
                if word in _CONSTANTS
                else float(word)
                if re.fullmatch(r"[^x]*[.eE].*", word)
                else int(word, 0 if word[1:2].isalpha() else 10)
            )
        except (ValueError, TypeError, OverflowError):
            self._fail(f"invalid constant {word[:50]}")
