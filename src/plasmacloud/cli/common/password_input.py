"""Reading of existing passwords, such as that of ``--user``.

Every local user can read a command line with ``ps``, so a file, the environment or a prompt is preferable.
"""

import os
import sys
from pathlib import Path

import click

from plasmacloud.base.errors import ConfigError, reported_as
from plasmacloud.base.files.text_file import decode_text, read_text_file

PASSWORD_VARIABLE = "PLASMA_PASSWORD"
_HINT = f"pass --password-file FILE, set {PASSWORD_VARIABLE}, or run in a terminal to be prompted"


def read_user(user: str | None, password_file: Path | None) -> tuple[str, str] | None:
    """Return the user name and password, or None if no user was given. Raises `ConfigError` without a password."""
    if not user:
        return None
    name, colon, password = user.partition(":")
    if colon:
        return name, password
    if password_file is None and PASSWORD_VARIABLE in os.environ:
        return name, os.environ[PASSWORD_VARIABLE]
    return name, ask_password(password_file, f"password of {name}", f"no password given for user {name}", hint=_HINT)


def ask_password(file: Path | None, prompt: str, problem: str, *, hint: str, twice: bool = False) -> str:
    """Read a password from ``file``, or else at the terminal. Raises `ConfigError` with ``problem`` without either."""
    if file is not None:
        return read_password(file)
    if not sys.stdin.isatty():
        raise ConfigError(problem, hint=hint)
    return str(click.prompt(prompt, hide_input=True, confirmation_prompt=twice, err=True))


def read_password(file: Path) -> str:
    """Return the first line of a file, or of standard input for ``-``. Raises `ConfigError`."""
    if str(file) != "-":
        return read_text_file(file, "the password").partition("\n")[0]
    with reported_as(ConfigError, f"cannot read the password in {file}", OSError, UnicodeDecodeError):
        text = decode_text(sys.stdin.buffer.readline(), errors="strict")  # The rest is left for the command.
    return text.partition("\n")[0]
