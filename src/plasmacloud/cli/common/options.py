"""The building blocks of option declarations."""

from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any, Protocol, TypeVar

import click

Command = TypeVar("Command", bound=Callable[..., Any])

FILE = click.Path(dir_okay=False, path_type=Path)
FOLDER = click.Path(file_okay=False, path_type=Path)
EXISTING_FILE = click.Path(exists=True, dir_okay=False, path_type=Path)
EXISTING_FOLDER = click.Path(exists=True, file_okay=False, path_type=Path)
PORT = click.IntRange(1, 65535)


class Decorator(Protocol):
    def __call__(self, command: Command, /) -> Command: ...


def option(*names: str, **attributes: Any) -> Decorator:
    """Work like `click.option`, but show the default in the help unless it is empty, a boolean or computed."""
    if (default := attributes.get("default")) and default is not True and not callable(default):
        attributes.setdefault("show_default", True)
    return click.option(*names, **attributes)


address_option = partial(option, metavar="HOST:PORT")


def options(*decorators: Callable[[Any], Any]) -> Decorator:
    """Combine parameters into one decorator, in the order in which the help lists them."""

    def decorate(command: Command) -> Command:
        for decorator in reversed(decorators):
            command = decorator(command)
        return command

    return decorate


def is_default(parameter: str) -> bool:
    """Return whether the user has left a parameter of the current command unset."""
    return click.get_current_context().get_parameter_source(parameter) is click.core.ParameterSource.DEFAULT
