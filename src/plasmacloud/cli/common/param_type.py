"""The base classes of parameter types."""

from collections.abc import Callable
from typing import TYPE_CHECKING, Any, TypeVar

import click

from plasmacloud.base.errors import ConfigError

if TYPE_CHECKING:
    from click import ParamType
else:

    class ParamType(click.ParamType):
        """A parameter type that is subscriptable, which click's own is not before version 8.4."""

        def __class_getitem__(cls, _values: type) -> type:
            return cls


__all__ = ["ParamType", "Parsed"]

T = TypeVar("T")


class Parsed(ParamType[T]):
    """A type whose text is converted by ``parse``. Its `ConfigError` becomes a usage error."""

    def __init__(self, name: str, parse: Callable[[str], T]) -> None:
        self.name = name
        self._parse = parse

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> T:
        try:
            return self._parse(str(value))
        except ConfigError as error:
            self.fail(f"{error}: {error.hint}" if error.hint else str(error), param, ctx)
