"""Reads a bearer token from a file. A flag would show the token to every user of the machine."""

from pathlib import Path

from plasmacloud.base.errors import ConfigError
from plasmacloud.base.files.text_file import read_text_file

MIN_TOKEN_CHARS = 16


def read_token(path: Path) -> str:
    """Return the token in a file, or raise `ConfigError` if it is missing, malformed or too short."""
    token = read_text_file(path, "the token").strip()
    if len(token) < MIN_TOKEN_CHARS or not token.isascii() or any(c.isspace() or not c.isprintable() for c in token):
        raise ConfigError(
            f"{path} does not hold a token: one line of at least {MIN_TOKEN_CHARS} printable characters",
            hint="generate one with: openssl rand -hex 32",
        )
    return token
