"""Values of flags that etcd has, too: what it takes, what else is taken here, and ``none``."""

from typing import Any

import click

from plasmacloud.cli.common.param_type import ParamType
from plasmacloud.cli.common.settings import Duration, Size

_DEFAULT = "8GiB"


class QuotaSize(ParamType[int]):
    """Bytes; 0: no quota. As in etcd a plain number is bytes, ``0`` the default, and what is negative no quota."""

    name = "size"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> int:
        """Bytes."""
        text = str(value).strip()
        if text.lower() == "none" or (text.startswith("-") and text[1:].isdecimal()):
            return 0
        if text == "0":
            text = _DEFAULT
        return Size().convert(f"{text}B" if text.isdecimal() else text, param, ctx)


class Interval(ParamType[float]):
    """Seconds; 0: never, as in etcd."""

    name = "duration"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> float:
        """Seconds."""
        return (
            0.0 if str(value).strip().lower() in ("0", "0s", "0.0", "none") else Duration().convert(value, param, ctx)
        )
