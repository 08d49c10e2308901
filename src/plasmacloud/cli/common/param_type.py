"""A generic `click.ParamType` for click versions before 8.4, where it is not subscriptable."""

from typing import TYPE_CHECKING

import click

if TYPE_CHECKING:
    from click import ParamType
else:

    class ParamType(click.ParamType):
        """A parameter type whose type argument is ignored at run time."""

        def __class_getitem__(cls, _values: type) -> type:
            return cls


__all__ = ["ParamType"]
