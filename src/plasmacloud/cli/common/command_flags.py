"""Validation of configuration keys against a command's flags, and their conversion to arguments or variables."""

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import click


def flags_of(command: click.Command) -> dict[str, click.Option]:
    """Return the command's options by long name, without the leading dashes."""
    return {
        name.removeprefix("--"): option
        for option in command.params
        if isinstance(option, click.Option)
        for name in option.opts
        if name.startswith("--")
    }


def find_mistakes(command: click.Command, values: Mapping[str, Any]) -> Iterator[tuple[str, str]]:
    """Yield the key and the reason for each value that its flag rejects. All keys must be known flags."""
    flags = flags_of(command)
    ctx = click.Context(command, info_name=command.name)
    for key, value in values.items():
        option = flags[key]
        if option.is_flag is not isinstance(value, bool):
            yield key, "must be true or false" if option.is_flag else f"{value} is not a valid value"
            continue
        if problem := _shape_problem(option, value):
            yield key, problem
            continue
        try:
            option.type_cast_value(ctx, value if isinstance(value, bool) else _texts(option, value))
        except click.BadParameter as error:
            yield key, error.message


def _shape_problem(option: click.Option, value: object) -> str:
    """Return why a list or table cannot be the option's value, or "". A list of one value stands for that value.

    An option takes a list if it is repeatable, or if its metavar shows comma-separated values.
    """
    items = value if isinstance(value, list | tuple) else [value]
    if any(isinstance(item, dict | list) for item in items):
        return "cannot be a table or a nested list"
    takes_list = option.multiple or (option.metavar or "").endswith((",…", ",..."))
    return "" if takes_list or len(items) == 1 else "takes a single value, not a list"


def to_arguments(command: click.Command, values: Mapping[str, Any]) -> list[str]:
    """Convert flag values to command-line arguments."""
    flags = flags_of(command)
    words: list[str] = []
    for key, value in values.items():
        if isinstance(value, bool):
            words += [f"--{key}"] if value else []
            continue
        given = _texts(flags[key], value)
        for text in [given] if isinstance(given, str) else given:
            words += [f"--{key}", text]
    return words


def to_environment(words: Sequence[str], command: click.Command, values: Mapping[str, Any]) -> dict[str, str]:
    """Convert flag values to environment variables, which other users cannot read. ``words`` is the command path."""
    found = {}
    for key, value in values.items():
        option = flags_of(command)[key]
        given = _texts(option, value)
        name = "_".join(("plasma", *words, str(option.name))).upper().replace("-", "_")
        found[name] = given if isinstance(given, str) else " ".join(given)
    return found


def _texts(option: click.Option, value: Any) -> str | list[str]:
    many = [str(each) for each in value] if isinstance(value, list | tuple) else [str(value)]
    return many if option.multiple else ",".join(many)
