"""Validates configuration keys against a command's flags, and converts them to defaults, arguments or variables."""

from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import click

from plasmacloud.base.errors import ConfigError
from plasmacloud.base.files.toml_file import read_toml

_NO_SETTINGS = frozenset({"config", "help", "version"})  # flags that make no sense in a configuration file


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


def read_config(ctx: click.Context, _param: click.Parameter, path: Path | None) -> None:
    """Load the configuration file into click's defaults. Raises `ConfigError` if it is unreadable or invalid."""
    if path is None or ctx.resilient_parsing:
        return
    values = read_toml(path)
    assert isinstance(ctx.command, click.Group)
    ctx.default_map = _defaults(ctx.command, values, ctx, f"configuration file {path}", ())


def _defaults(
    command: click.Command, values: dict[str, Any], ctx: click.Context, file: str, section: tuple[str, ...]
) -> dict[str, Any]:
    """Map configuration keys to parameter names, rejecting unknown ones. Imports only the commands in the file."""
    no_settings = _NO_SETTINGS if section else _NO_SETTINGS | {"all"}  # `plasma --all` shows the help.
    flags = {name: it for name, it in flags_of(command).items() if name not in no_settings}
    place = f"{file}, [{'.'.join(section)}]" if section else file
    defaults: dict[str, Any] = {}
    for key, value in values.items():
        if isinstance(value, dict):
            child = command.get_command(ctx, key) if isinstance(command, click.Group) else None
            if child is None:
                raise ConfigError(f"{place}: unknown command {key!r}")
            defaults[key] = _defaults(child, value, ctx, file, (*section, key))
        elif key not in flags:
            known = ", ".join(sorted(flags))
            raise ConfigError(f"{place}: unknown flag --{key}", hint=f"known flags: {known}" if known else None)
        else:
            flag = flags[key]
            assert flag.name is not None
            many = isinstance(value, list) and not flag.multiple
            if many and len(value) != 1 and isinstance(flag.type, click.Path):
                raise ConfigError(f"{place}: {key} takes a single path, not a list")
            defaults[flag.name] = ",".join(map(str, value)) if many else value
    return defaults
