"""The join token and its text encoding.

A token contains the machines to contact, a single-use secret, and the CA fingerprint with which the joining machine
authenticates the cluster.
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
    """A decoded join token.

    ``ask`` lists the ``host:port`` of machines that accept joins. ``until_s`` is the expiry in wall-clock seconds, used
    only in messages.
    """

    ask: tuple[str, ...]
    secret: bytes
    authority: bytes
    until_s: int

    def __repr__(self) -> str:
        return f"JoinToken({', '.join(self.ask)})"

    @property
    def until(self) -> str:
        """The expiry time, formatted for messages."""
        return f"{datetime.fromtimestamp(self.until_s, UTC):%F %H:%M} UTC"


def new_secret() -> bytes:
    return secrets.token_bytes(_SECRET_BYTES)


def name_of(secret: bytes) -> str:
    """Return the hash under which a secret is stored, so that reading the store does not reveal a usable token."""
    return hashlib.sha256(b"plasma join " + secret).hexdigest()


def encode_token(token: JoinToken) -> str:
    """Encode a token as one word, with a checksum to catch copying errors."""
    data = msgspec.msgpack.encode(token)
    check = hashlib.sha256(data).digest()[:_CHECK_BYTES]
    return _BEGIN + base64.urlsafe_b64encode(check + data).decode().rstrip("=")


def decode_token(text: str) -> JoinToken:
    """Decode a token. Raises `ConfigError`, which never quotes the text because it may contain the secret."""
    word = "".join(text.split())
    if not word.startswith(_BEGIN):
        raise ConfigError("not a join token", hint="create one on a cluster machine with: plasma cluster token")
    encoded = word.removeprefix(_BEGIN)
    try:
        data = base64.b64decode(encoded + "=" * (-len(encoded) % 4), altchars=b"-_", validate=True)
        check, content = data[:_CHECK_BYTES], data[_CHECK_BYTES:]
        if hashlib.sha256(content).digest()[:_CHECK_BYTES] != check:
            raise ValueError
        return msgspec.msgpack.decode(content, type=JoinToken)
    except (ValueError, binascii.Error, msgspec.MsgspecError):
        raise ConfigError("join token is incomplete or corrupted", hint="copy the whole token in one piece") from None
