"""Whose requests the commands send: ``--user``, and where his password comes from.

What stands on a command line, every user of the machine can read (``ps``). So the password is better in a file, in the
environment, or typed in.
"""

import os
import sys
from pathlib import Path
from typing import Any

import click

from plasmacloud.base.errors import ConfigError
from plasmacloud.cli.common.settings import Duration

PASSWORD_VARIABLE = "PLASMA_PASSWORD"
_HINT = f"--password-file FILE, the environment variable {PASSWORD_VARIABLE}, or a terminal to ask at"


class Seconds(Duration):
    """As `Duration`; a bare number counts seconds, as in etcd's flag of the same name."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> float:
        """Seconds; refuses zero."""
        return super().convert(f"{value}s" if str(value).isdigit() else value, param, ctx)


def read_user(user: str | None, password_file: Path | None) -> tuple[str, str] | None:
    """Name and password; None: nobody was named. Raises `ConfigError` when there is no password."""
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
        raise ConfigError(f"there is no password for the user {name}", hint=_HINT)
    return name, click.prompt(f"password of {name}", hide_input=True, err=True)


def read_password(file: Path) -> str:
    """The first line of a file; ``-``: of standard input. Raises `ConfigError`."""
    try:
        text = sys.stdin.readline() if str(file) == "-" else file.read_text()
    except (OSError, UnicodeDecodeError) as error:
        raise ConfigError(f"cannot read the password in {file}: {error}") from error
    return text.partition("\n")[0].rstrip("\r")


def new_password(name: str, file: Path | None) -> str:
    """What a user shall have as his password: of a file, or typed in twice. Raises `ConfigError`."""
    if file is not None:
        password = read_password(file)
    elif sys.stdin.isatty():
        password = click.prompt(f"new password of {name}", hide_input=True, confirmation_prompt=True, err=True)
    else:
        raise ConfigError(
            f"there is no new password for {name}", hint="--new-password-file FILE (- is standard input), or a terminal"
        )
    if not password:
        raise ConfigError(f"the new password of {name} is empty")
    return password
