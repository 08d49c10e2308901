"""`click.ParamType` with the type of its values, which click itself takes from 8.4 on only."""

from typing import TYPE_CHECKING

import click

if TYPE_CHECKING:
    from click import ParamType
else:

    class ParamType(click.ParamType):
        """The type is for type checkers."""

        def __class_getitem__(cls, _values: type) -> type:
            return cls


__all__ = ["ParamType"]
