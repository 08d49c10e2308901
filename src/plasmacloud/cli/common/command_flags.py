"""The flags of a command as keys of a file: what they are called, whether their values will do, and how a process gets
them.
"""

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import click


def flags_of(command: click.Command) -> dict[str, click.Option]:
    """By their long names, without the dashes."""
    return {
        name.removeprefix("--"): option
        for option in command.params
        if isinstance(option, click.Option)
        for name in option.opts
        if name.startswith("--")
    }


def find_mistakes(command: click.Command, values: Mapping[str, Any]) -> Iterator[tuple[str, str]]:
    """Each value that its flag would refuse, and why. The keys are known."""
    flags = flags_of(command)
    ctx = click.Context(command, info_name=command.name)
    for key, value in values.items():
        option = flags[key]
        if option.is_flag is not isinstance(value, bool):
            yield key, "is true or false" if option.is_flag else f"{value} is no value for it"
            continue
        try:
            option.type_cast_value(ctx, value if isinstance(value, bool) else _texts(option, value))
        except click.BadParameter as error:
            yield key, error.message


def to_words(command: click.Command, values: Mapping[str, Any]) -> list[str]:
    """Of a command line with these values."""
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
    """The same as variables, which other users cannot see. ``words``: the command as it is entered."""
    found = {}
    for key, value in values.items():
        option = flags_of(command)[key]
        given = _texts(option, value)
        name = "_".join(("plasma", *words, str(option.name))).upper().replace("-", "_")
        found[name] = given if isinstance(given, str) else " ".join(given)
    return found


def _texts(option: click.Option, value: Any) -> str | list[str]:
    """As they would come from a command line."""
    many = [str(each) for each in value] if isinstance(value, list | tuple) else [str(value)]
    return many if option.multiple else ",".join(many)
