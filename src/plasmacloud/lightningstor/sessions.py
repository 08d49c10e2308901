"""Temporary credentials. They take no space in the store: the session token describes the session.

The secret key is an HMAC of the token, under the secrets of the installation and of the parent access key. A changed
token therefore has an unknown secret, and revoking the parent ends its sessions at once.
"""

import hashlib
import hmac
import time
from base64 import urlsafe_b64decode, urlsafe_b64encode
from typing import Final

import msgspec

from plasmacloud.lightningstor.errors import S3Error

_PREFIX: Final = "PLSTS"


class Session(msgspec.Struct, frozen=True, array_like=True):
    """A session of the access key ``parent``, or else of an IAM user at that ``iam_epoch``.

    ``policy`` restricts it. It ends with the API token ``iam_token`` or the login ``iam_login`` that requested it.
    """

    nonce: bytes
    expires_s: int
    policy: str
    parent: str = ""
    iam_user: str = ""
    iam_epoch: str = ""
    iam_token: str = ""
    iam_login: str = ""


def token_of(session: Session) -> str:
    return urlsafe_b64encode(msgspec.msgpack.encode(session)).decode().rstrip("=")


def access_key_of(token: str) -> str:
    return _PREFIX + hashlib.sha256(token.encode()).hexdigest()[:15].upper()


def secret_of(token: str, installation_secret: bytes, parent_secret: str) -> str:
    return hmac.new(installation_secret, f"session\0{token}\0{parent_secret}".encode(), "sha256").hexdigest()[:40]


def read_session(access_key: str, token: str) -> Session | None:
    """Return the session that a request claims, or None for a permanent key. It is proven only by the signature."""
    if not token or not access_key.startswith(_PREFIX):
        return None
    try:
        session = msgspec.msgpack.decode(urlsafe_b64decode(token + "=="), type=Session)
    except (ValueError, msgspec.MsgspecError):
        session = None
    if session is None or access_key_of(token) != access_key:
        raise S3Error("InvalidToken", "the session token does not belong to this access key")
    if session.expires_s <= time.time():
        raise S3Error("ExpiredToken", "the temporary credentials have expired")
    return session
