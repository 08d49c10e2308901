"""The name and the password of the guest's default user. Only a salted hash of the password is stored."""

import re
from typing import Final

from plasmacloud.base.errors import ConfigError

_USER: Final = re.compile(r"[A-Za-z_][A-Za-z0-9_.-]{0,31}")
_HASH: Final = re.compile(r"\$(2[aby]|5|6|y)(\$[A-Za-z0-9./=]{1,100}){2,3}")
_ROUNDS: Final = 10
_PREFIX: Final = f"$2y${_ROUNDS}$"
_MAX_PASSWORD_BYTES: Final = 72


def check_user(name: str) -> str:
    """Return a user name, or "" for the image's default. Raises `ConfigError`."""
    if name and _USER.fullmatch(name) is None:
        raise ConfigError(
            f"{name!r} is not a valid user name", hint="use a letter, then up to 31 letters, digits or _.-"
        )
    return name


def check_password_hash(text: str) -> str:
    """Return a hash in a notation that cloud-init does not take for a password. The error never quotes the text."""
    if text and (_HASH.fullmatch(text) is None or text.startswith("$y$")):
        hint = "create one with `openssl passwd -6`"
        raise ConfigError("the guest's password must be a SHA-crypt or bcrypt hash here", hint=hint)
    return re.sub(r"^\$2b", "$2y", text)  # Both name the same algorithm.


def hash_password(password: str, previous: str = "") -> str:
    """Return the hash of a password, unless it is one. Raises `ConfigError`.

    A ``previous`` hash of the same password is kept, so that the stored data does not change.
    """
    import bcrypt

    if not password or _HASH.fullmatch(password):
        return check_password_hash(password)
    if not password.isprintable() or len(password.encode()) > _MAX_PASSWORD_BYTES:
        raise ConfigError(f"the guest's password must be one line of at most {_MAX_PASSWORD_BYTES} bytes")
    is_own = re.fullmatch(rf"{re.escape(_PREFIX)}[A-Za-z0-9./]{{21}}[.Oeu][A-Za-z0-9./]{{31}}", previous)
    if is_own and bcrypt.checkpw(password.encode(), previous.encode()):
        return previous
    return check_password_hash(bcrypt.hashpw(password.encode(), bcrypt.gensalt(_ROUNDS)).decode())
