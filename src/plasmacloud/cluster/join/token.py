"""What a machine needs to know to come into a cluster, in one word that can be copied: whom to ask, a secret that is
good once, and the fingerprint by which it knows the cluster's authority before it trusts anybody.
"""

import base64
import binascii
import hashlib
import secrets
from datetime import UTC, datetime

import msgspec

from plasmacloud.base.errors import ConfigError

_BEGIN = "plasma1."
_SECRET_BYTES = 16
_CHECK_BYTES = 4


class JoinToken(msgspec.Struct, frozen=True, array_like=True):
    """``ask``: ``host:port`` of machines that let others in. ``until_s``: wall-clock seconds, only for words."""

    ask: tuple[str, ...]
    secret: bytes
    authority: bytes
    until_s: int

    def __repr__(self) -> str:
        return f"JoinToken({', '.join(self.ask)})"

    @property
    def until(self) -> str:
        """As people read it."""
        return f"{datetime.fromtimestamp(self.until_s, UTC):%F %H:%M} UTC"


def new_secret() -> bytes:
    """Nobody can guess it."""
    return secrets.token_bytes(_SECRET_BYTES)


def name_of(secret: bytes) -> str:
    """Under which the store knows it: who reads the store cannot use it."""
    return hashlib.sha256(b"plasma join " + secret).hexdigest()


def encode_token(token: JoinToken) -> str:
    """One word. With a checksum, because it is copied by hand."""
    data = msgspec.msgpack.encode(token)
    check = hashlib.sha256(data).digest()[:_CHECK_BYTES]
    return _BEGIN + base64.urlsafe_b64encode(check + data).decode().rstrip("=")


def decode_token(text: str) -> JoinToken:
    """Raises `ConfigError`, without the text: it may be nearly right."""
    word = "".join(text.split())
    if not word.startswith(_BEGIN):
        raise ConfigError("that is no token", hint="`plasma cluster token`, on a machine of the cluster, makes one")
    encoded = word.removeprefix(_BEGIN)
    try:
        data = base64.b64decode(encoded + "=" * (-len(encoded) % 4), altchars=b"-_", validate=True)
        check, content = data[:_CHECK_BYTES], data[_CHECK_BYTES:]
        if hashlib.sha256(content).digest()[:_CHECK_BYTES] != check:
            raise ValueError
        return msgspec.msgpack.decode(content, type=JoinToken)
    except (ValueError, binascii.Error, msgspec.MsgspecError):
        raise ConfigError(
            "the token is incomplete or was changed on its way", hint="copy all of it, in one piece"
        ) from None
