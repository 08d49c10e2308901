"""Translates msgspec's validation errors into sentences that name the field and say what is allowed.

The API, the CLI, the console and files each have their own name for a field, so `InvalidValue` keeps it apart from
the rule. What is allowed comes from the field's type, because msgspec reports only the first bound that is violated.
"""

import difflib
import re
from typing import Any, Final

import msgspec
from msgspec import inspect as types

from plasmacloud.base.errors import ConfigError

_ERROR: Final = re.compile(r"(.*?)(?: - at (`key` in )?`\$(.*)`)?", re.DOTALL)
_STEP: Final = re.compile(r"\.([^.\[]+)|\[[^\]]*\]")
_ABOUT_FIELD: Final = re.compile(r"Object (contains unknown|missing required) field `(.*)`", re.DOTALL)
_SIZES: Final = {"TiB": 1 << 40, "GiB": 1 << 30, "MiB": 1 << 20, "KiB": 1 << 10, "B": 1}
_UNITS: Final[dict[str, tuple[str, int, dict[str, int]]]] = {
    "_s": ("a duration", 1, {"d": 86_400, "h": 3600, "m": 60, "s": 1}),
    "_bytes": ("a size", 1, _SIZES),
    "_mib": ("a size", 1 << 20, _SIZES),
}
"""The noun, the factor and the units of a quantity, by the suffix of its field's name."""
_PATTERNS: Final[dict[str, str]] = {}


def pattern(regex: str, allowed: str) -> str:
    """Return a regular expression for a constraint. An error then says "must be ALLOWED" instead of quoting it."""
    _PATTERNS[regex] = allowed
    return regex


class InvalidValue(ConfigError):
    """A value that its type does not allow. The message is ``field`` followed by the rule for that field's number.

    ``rule`` is the same rule for people, who write a quantity with its unit: "must be a duration of at most 1d".
    """

    def __init__(self, field: str, plain_rule: str, rule: str = "", *, hint: str | None = None) -> None:
        super().__init__(f"{field} {plain_rule}".lstrip(), hint=hint)
        self.field, self.rule = field, rule or plain_rule

    def named(self, name: str) -> str:
        """Return the message for an interface in which the field has another name and is written with a unit."""
        return f"{name} {self.rule}"


def convert(value: object, annotation: Any, name: str = "", *, strict: bool = True) -> Any:
    """Work like `msgspec.convert`, but raise `InvalidValue`. ``name`` is what the whole value is called."""
    try:
        return msgspec.convert(value, annotation, strict=strict)
    except msgspec.ValidationError as error:
        raise explain(str(error), annotation, name) from None


def explain(error: str, annotation: Any, name: str = "") -> InvalidValue:
    """Translate the message of a `msgspec.ValidationError` about a value of this type."""
    found = _ERROR.fullmatch(error)
    assert found is not None
    problem, steps = found[1], _STEP.findall(found[3] or "")
    kinds = _alternatives(types.type_info(annotation))
    for step in steps:
        kinds = [each for kind in kinds for inner in _inside(kind, step) for each in _alternatives(inner)]
    path = [*filter(None, (name, *steps))]
    if about := _ABOUT_FIELD.fullmatch(problem):
        field = ".".join([*path, about[2][:80]])
        if about[1] == "missing required":
            return InvalidValue(field, "is missing")
        known = [each.encode_name for kind in kinds if isinstance(kind, types.StructType) for each in kind.fields]
        close = difflib.get_close_matches(about[2][:80], known, n=1)
        hint = f"did you mean {close[0]!r}?" if close else f"the only fields known are {', '.join(known)}"
        return InvalidValue(field, "is not a known field", hint=hint)
    field = ".".join(path)
    if found[2]:
        kinds = [it for kind in kinds if isinstance(kind, types.DictType) for it in _alternatives(kind.key_type)]
    plain = [*filter(None, (describe(kind) for kind in kinds))]
    if not plain or not problem.startswith(("Expected", "Invalid")):  # The type's own check has refused the value.
        return InvalidValue(field, f"is not valid: {problem[:1].lower()}{problem[1:]}")
    must = "must have names that are" if found[2] else "must have items that are" if steps[-1:] == [""] else "must be"
    with_units = filter(None, (describe(kind, field) for kind in kinds))
    return InvalidValue(field, f"{must} {' or '.join(plain)}", f"{must} {' or '.join(with_units)}")


def describe(kind: types.Type, field: str = "") -> str:
    """Return the values that a type allows, or "" if that is unknown. The name of a ``field`` selects its unit."""
    match kind:
        case types.IntType() | types.FloatType():
            return _number(kind, field)
        case types.StrType(pattern=str(regex)):
            longest = f", in at most {kind.max_length} characters" if kind.max_length else ""
            return _PATTERNS.get(regex, f"text that matches {regex}") + longest
        case types.StrType():
            return f"text{_length(kind.min_length, kind.max_length, 'character')}"
        case types.BoolType():
            return "true or false"
        case types.LiteralType() | types.EnumType():
            values = kind.values if isinstance(kind, types.LiteralType) else [each.value for each in kind.cls]
            return f"one of {', '.join(str(value) for value in values if value != '')}"
        case types.CollectionType():
            return f"a list{_length(kind.min_length, kind.max_length, 'item')}"
        case types.DictType():
            return f"a mapping{_length(kind.min_length, kind.max_length, 'item')}"
        case types.StructType():
            return "a mapping of fields"
        case _:
            return ""


def _alternatives(kind: types.Type) -> list[types.Type]:
    if isinstance(kind, types.Metadata):
        return _alternatives(kind.type)
    return [it for each in kind.types for it in _alternatives(each)] if isinstance(kind, types.UnionType) else [kind]


def _inside(kind: types.Type, step: str) -> list[types.Type]:
    """Return the type of a field, or for an empty ``step`` that of an item."""
    if isinstance(kind, types.StructType):
        return [each.type for each in kind.fields if each.encode_name == step]
    if isinstance(kind, types.DictType):
        return [kind.value_type]
    return [kind.item_type] if isinstance(kind, types.CollectionType) else []


def _number(kind: types.IntType | types.FloatType, field: str) -> str:
    plain = "a whole number" if isinstance(kind, types.IntType) else "a number", 1, {"": 1}
    noun, factor, units = next((unit for suffix, unit in _UNITS.items() if field.endswith(suffix)), plain)

    def text(bound: float) -> str:
        whole = (unit for unit, size in units.items() if bound and not bound * factor % size)
        unit = next(whole, [*units][-1])
        return f"{bound * factor / units[unit]:.20g}{unit}" if bound % 1 == 0 else f"{bound:g}{unit}"

    if kind.ge is not None and kind.le is not None:
        return f"{noun} from {text(kind.ge)} to {text(kind.le)}"
    bounds = {"of at least": kind.ge, "above": kind.gt, "of at most": kind.le, "below": kind.lt}
    limits = " and ".join(f"{words} {text(bound)}" for words, bound in bounds.items() if bound is not None)
    return f"{noun} {limits}".rstrip()


def _length(least: int | None, most: int | None, noun: str) -> str:
    if least and most:
        return f" of {least} to {most} {noun}s"
    count = least or most
    return f" of at {'least' if least else 'most'} {count} {noun}{'s' * (count != 1)}" if count else ""
