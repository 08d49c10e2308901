"""Option helpers for commands that manage users and their tokens."""

from pathlib import Path
from typing import Any

import click

from plasmacloud.base.errors import ConfigError
from plasmacloud.cli.common.password_input import ask_password
from plasmacloud.cli.common.settings import Duration


class Seconds(Duration):
    """A `Duration` in which a bare number means seconds, as in etcd's flags."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> float:
        return super().convert(f"{value}s" if str(value).isdigit() else value, param, ctx)


def new_password(name: str, file: Path | None) -> str:
    """Read a new password from a file, or prompt for it twice. Raises `ConfigError`."""
    hint = "pass --new-password-file FILE (- for stdin), or use a terminal"
    password = ask_password(file, f"new password of {name}", f"no new password given for {name}", hint=hint, twice=True)
    if not password:
        raise ConfigError(f"the new password of {name} is empty")
    return password
