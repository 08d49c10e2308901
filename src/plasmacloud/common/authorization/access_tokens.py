"""Access tokens: JSON Web Tokens (RFC 7519) signed with ES256, and the rules by which one is good.

Stricter than the library: one algorithm, one form of header, no base64 but the canonical one, a bounded size. A key is
looked up among those that are known; nothing that a token says leads to a request.
"""

import binascii
import hashlib
from base64 import urlsafe_b64decode, urlsafe_b64encode
from collections.abc import Mapping
from typing import Any, Final

import jwt
import msgspec
from cryptography.hazmat.primitives.asymmetric.ec import EllipticCurvePrivateKey

from plasmacloud.base.errors import PlasmaError
from plasmacloud.common.authorization.records import PublicKey

ALGORITHM: Final = "ES256"
TYPE: Final = "at+jwt"
AUDIENCE: Final = "plasma"
MAX_CHARS: Final = 4096
LIFETIME_S: Final = 600
SKEW_S: Final = 30
"""How far clocks may differ."""


class TokenRefused(PlasmaError):
    """The token is no good, and why. The message has nothing of the token in it."""


class Confirmation(msgspec.Struct, frozen=True, kw_only=True):
    """The certificate without which a token is good for nothing (RFC 8705, 3.1): its SHA-256."""

    thumbprint: str = msgspec.field(name="x5t#S256")


class Claims(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """What a token says; times in seconds since 1970. ``cnf``: whoever brings it has to show this certificate, too."""

    iss: str
    sub: str
    aud: str
    iat: int
    nbf: int
    exp: int
    jti: str
    epoch: str
    cnf: Confirmation | None = None


class _Header(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    alg: str
    typ: str
    kid: str


def thumbprint(x: str, y: str) -> str:
    """The name of a key, made of the key itself (RFC 7638)."""
    return _encode(hashlib.sha256(f'{{"crv":"P-256","kty":"EC","x":"{x}","y":"{y}"}}'.encode()).digest())


def confirm(certificate: bytes) -> Confirmation:
    """Of a certificate in DER."""
    return Confirmation(thumbprint=_encode(hashlib.sha256(certificate).digest()))


def check_confirmation(claims: Claims, certificate: bytes | None) -> None:
    """Raises `TokenRefused`. ``certificate``: the client's; empty: it has shown none; None: nobody here can see it."""
    if claims.cnf is None or certificate is None or (certificate and confirm(certificate) == claims.cnf):
        return
    what = "another certificate" if certificate else "no certificate"
    raise TokenRefused(
        f"the token is bound to the certificate it was made for, and {what} was shown",
        hint="connect with that certificate, or get a token for this one: plasma token workload",
    )


def as_jwk(key: PublicKey) -> dict[str, str]:
    """As a JSON Web Key (RFC 7517)."""
    parts = {"kty": "EC", "crv": "P-256", "x": key.x, "y": key.y}
    return {**parts, "kid": key.kid, "use": "sig", "alg": ALGORITHM}


def sign(claims: Claims, kid: str, key: EllipticCurvePrivateKey) -> str:
    """The token."""
    return jwt.encode(msgspec.to_builtins(claims), key, algorithm=ALGORITHM, headers={"kid": kid, "typ": TYPE})


def read_signed(token: str, keys: Mapping[str, PublicKey]) -> tuple[Claims, PublicKey]:
    """What a token says, and which of these keys has signed it. Raises `TokenRefused`."""
    if len(token) > MAX_CHARS:
        raise TokenRefused(f"the token has more than {MAX_CHARS} characters")
    parts = token.split(".")
    if len(parts) != 3:
        raise TokenRefused("this is not a token")
    head, body, _signature = map(_decode, parts)
    try:
        header = msgspec.json.decode(head, type=_Header)
    except msgspec.MsgspecError:
        raise TokenRefused("the token's header is not that of an access token") from None
    if header.alg != ALGORITHM or header.typ != TYPE:
        raise TokenRefused(f"the token is not signed with {ALGORITHM}, or not for access")
    key = keys.get(header.kid)
    if key is None:
        raise TokenRefused("the token is signed with a key that is not known here")
    try:
        public: Any = jwt.PyJWK(as_jwk(key)).key
        jwt.PyJWS(algorithms=[ALGORITHM]).decode(token, public, algorithms=[ALGORITHM])
    except (jwt.PyJWTError, ValueError):
        raise TokenRefused("the token's signature is wrong") from None
    try:
        return msgspec.json.decode(body, type=Claims), key
    except msgspec.MsgspecError:
        raise TokenRefused("the token lacks claims of an access token") from None


def check_claims(claims: Claims, *, issuer: str, now_s: float, renewable_s: float, latest_s: float) -> None:
    """Raises `TokenRefused`. ``renewable_s``: when a token could last be renewed: it had to expire later than that.
    ``latest_s``: the latest time that any clock has shown; ours may be behind.
    """
    if claims.iss != issuer:
        raise TokenRefused("the token is of another installation")
    if claims.aud != AUDIENCE:
        raise TokenRefused("the token is for another audience")
    if max(claims.nbf, claims.iat) > latest_s + SKEW_S:
        raise TokenRefused("the token is not valid yet: do the clocks differ?")
    if claims.exp <= min(now_s, renewable_s):
        raise TokenRefused("the token has expired")


def _encode(data: bytes) -> str:
    return urlsafe_b64encode(data).rstrip(b"=").decode()


def _decode(part: str) -> bytes:
    """Base64url as RFC 7515 has it: without padding, and each text in one form only."""
    try:
        data = urlsafe_b64decode(part + "=" * (-len(part) % 4))
    except (binascii.Error, ValueError):
        data = b""
    if not data or _encode(data) != part:
        raise TokenRefused("this is not a token")
    return data
