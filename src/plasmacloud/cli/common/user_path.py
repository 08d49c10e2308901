"""Expansion of ``~`` in every path parameter, whether its value comes from a flag, a variable or a file."""

import os
from typing import Any

import click

from plasmacloud.base.errors import ConfigError
from plasmacloud.base.files.text_file import expand_path


class UserPath(click.Path):
    """A `click.Path` that expands a leading ``~``."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        try:
            return super().convert(expand_path(os.fspath(value)), param, ctx)
        except ConfigError as error:
            self.fail(f"{error}; {error.hint}", param, ctx)


def expand_paths_of(command: click.Command) -> None:
    """Give every path parameter of a command and of its loaded subcommands the type `UserPath`."""
    for param in command.params:
        if type(param.type) is click.Path:
            expanding = UserPath()
            vars(expanding).update(vars(param.type))
            param.type = expanding
    for child in command.commands.values() if isinstance(command, click.Group) else ():
        expand_paths_of(child)
