"""Parameter types for flags shared with etcd. They accept etcd's values, PlasmaCloud's units and ``none``."""

from typing import Any

import click

from plasmacloud.cli.common.param_type import ParamType
from plasmacloud.cli.common.settings import Duration, Size

_DEFAULT = "8GiB"


class QuotaSize(ParamType[int]):
    """A quota in bytes, with 0 for no quota.

    As in etcd, a plain number is in bytes, ``0`` selects the default, and a negative number disables the quota.
    """

    name = "size"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> int:
        text = str(value).strip()
        if text.lower() == "none" or (text.startswith("-") and text[1:].isdecimal()):
            return 0
        if text == "0":
            text = _DEFAULT
        return Size().convert(f"{text}B" if text.isdecimal() else text, param, ctx)


class Interval(ParamType[float]):
    """An interval in seconds. As in etcd, 0 means never."""

    name = "duration"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> float:
        return (
            0.0 if str(value).strip().lower() in ("0", "0s", "0.0", "none") else Duration().convert(value, param, ctx)
        )


class Timer(ParamType[float]):
    """A duration in seconds. As in etcd, a plain number is in milliseconds."""

    name = "duration"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> float:
        return Duration().convert(f"{value}ms" if str(value).isdecimal() else value, param, ctx)


class ByteSize(ParamType[int]):
    """A size in bytes. As in etcd, it needs no unit."""

    name = "size"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> int:
        return Size().convert(f"{value}B" if str(value).isdecimal() else value, param, ctx)
