"""Reads a bearer token from a file. A flag would show the token to every user of the machine."""

import time
from pathlib import Path

from plasmacloud.base.errors import ConfigError
from plasmacloud.base.files.text_file import read_text_file
from plasmacloud.base.logging import get_logger

MIN_TOKEN_CHARS = 16
_REREAD_S = 1.0

log = get_logger("http")


def read_token(path: Path) -> str:
    """Return the token in a file, or raise `ConfigError` if it is missing, malformed or too short."""
    token = read_text_file(path, "the token").strip()
    if len(token) < MIN_TOKEN_CHARS or not token.isascii() or any(c.isspace() or not c.isprintable() for c in token):
        raise ConfigError(
            f"{path} does not hold a token: one line of at least {MIN_TOKEN_CHARS} printable characters",
            hint="generate one with: openssl rand -hex 32",
        )
    return token


class TokenFile:
    """A server's token, which follows its file. Raises `ConfigError` if the file is unusable at the start."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._token, self._read_s, self._problem = read_token(path), time.monotonic(), ""

    def current(self) -> str:
        """Return the last valid token, so that a missing or empty file never opens the server."""
        if time.monotonic() >= self._read_s + _REREAD_S:
            self._read_s = time.monotonic()
            try:
                self._token, self._problem = read_token(self._path), ""
            except ConfigError as error:
                if self._problem != str(error):
                    log.warning("cannot reload the token; keeping the previous one", problem=str(error))
                self._problem = str(error)
        return self._token
