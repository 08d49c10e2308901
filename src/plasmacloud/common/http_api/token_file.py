"""Reads a bearer token from a file. A flag would show the token to every user of the machine."""

from pathlib import Path

from plasmacloud.base.errors import ConfigError

MIN_TOKEN_CHARS = 16


def read_token(path: Path) -> str:
    """Return the token in a file, or raise `ConfigError` if it is missing, malformed or too short."""
    try:
        token = path.read_text().strip()
    except (OSError, UnicodeDecodeError) as error:
        reason = error.strerror if isinstance(error, OSError) else "it is not text"
        raise ConfigError(f"cannot read the token in {path}: {reason}") from None
    if len(token) < MIN_TOKEN_CHARS or not token.isascii() or any(c.isspace() or not c.isprintable() for c in token):
        raise ConfigError(
            f"{path} does not hold a token: one line of at least {MIN_TOKEN_CHARS} printable characters",
            hint="generate one with: openssl rand -hex 32",
        )
    return token
