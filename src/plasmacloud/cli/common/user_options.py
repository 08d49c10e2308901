"""Password input for ``--user`` and for commands that set a password.

Every local user can read a command line with ``ps``, so a file, the environment or a prompt is preferable.
"""

import os
import sys
from pathlib import Path
from typing import Any

import click

from plasmacloud.base.errors import ConfigError
from plasmacloud.cli.common.settings import Duration

PASSWORD_VARIABLE = "PLASMA_PASSWORD"
_HINT = f"pass --password-file FILE, set {PASSWORD_VARIABLE}, or run in a terminal to be prompted"


class Seconds(Duration):
    """A `Duration` in which a bare number means seconds, as in etcd's flags."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> float:
        return super().convert(f"{value}s" if str(value).isdigit() else value, param, ctx)


def read_user(user: str | None, password_file: Path | None) -> tuple[str, str] | None:
    """Return the user name and password, or None if no user was given. Raises `ConfigError` without a password."""
    if not user:
        return None
    name, colon, password = user.partition(":")
    if password_file is not None:
        return name, read_password(password_file)
    if colon:
        return name, password
    if PASSWORD_VARIABLE in os.environ:
        return name, os.environ[PASSWORD_VARIABLE]
    if not sys.stdin.isatty():
        raise ConfigError(f"no password given for user {name}", hint=_HINT)
    return name, click.prompt(f"password of {name}", hide_input=True, err=True)


def read_password(file: Path) -> str:
    """Return the first line of a file, or of standard input for ``-``. Raises `ConfigError`."""
    try:
        text = sys.stdin.readline() if str(file) == "-" else file.read_text()
    except (OSError, UnicodeDecodeError) as error:
        raise ConfigError(f"cannot read the password in {file}: {error}") from error
    return text.partition("\n")[0].rstrip("\r")


def new_password(name: str, file: Path | None) -> str:
    """Read a new password from a file, or prompt for it twice. Raises `ConfigError`."""
    if file is not None:
        password = read_password(file)
    elif sys.stdin.isatty():
        password = click.prompt(f"new password of {name}", hide_input=True, confirmation_prompt=True, err=True)
    else:
        raise ConfigError(
            f"no new password given for {name}", hint="pass --new-password-file FILE (- for stdin), or use a terminal"
        )
    if not password:
        raise ConfigError(f"the new password of {name} is empty")
    return password
