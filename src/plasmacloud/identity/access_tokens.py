"""Access tokens: JSON Web Tokens (RFC 7519) signed with ES256, and their validation.

Validation is stricter than the library's: one algorithm, one header form, canonical base64 only, and a bounded size.
Keys are looked up among the known ones, so nothing in a token can trigger a network request.

The library is imported where it is used, because a command that serves its own requests sees no token.
"""

import binascii
import hashlib
from base64 import urlsafe_b64decode, urlsafe_b64encode
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, Final

import msgspec

from plasmacloud.base.errors import PlasmaError
from plasmacloud.identity.records import PublicKey

if TYPE_CHECKING:
    from cryptography.hazmat.primitives.asymmetric.ec import EllipticCurvePrivateKey

ALGORITHM: Final = "ES256"
TYPE: Final = "at+jwt"
AUDIENCE: Final = "plasma"
MAX_CHARS: Final = 4096
LIFETIME_S: Final = 600
SKEW_S: Final = 30
"""The tolerated clock skew."""


class TokenRefused(PlasmaError):
    """A token was rejected. The message gives the reason and never quotes the token."""


class Confirmation(msgspec.Struct, frozen=True, kw_only=True):
    """The SHA-256 thumbprint of the certificate to which a token is bound (RFC 8705, section 3.1)."""

    thumbprint: str = msgspec.field(name="x5t#S256")


class Claims(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The claims of an access token, with Unix times. ``cnf`` binds the token to a client certificate.

    ``auth_time`` is when the user logged in. Tokens from releases up to 0.2.0 do not have it.
    ``sid`` identifies the login session, in releases after 0.3.0.
    """

    iss: str
    sub: str
    aud: str
    iat: int
    nbf: int
    exp: int
    jti: str
    epoch: str
    cnf: Confirmation | None = None
    auth_time: int | None = None
    sid: str = ""


class _Header(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    alg: str
    typ: str
    kid: str


def thumbprint(x: str, y: str) -> str:
    """Return the JWK thumbprint (RFC 7638) that serves as a key's ID."""
    return _encode(hashlib.sha256(f'{{"crv":"P-256","kty":"EC","x":"{x}","y":"{y}"}}'.encode()).digest())


def confirm(certificate: bytes) -> Confirmation:
    """Return the confirmation claim for a DER certificate."""
    return Confirmation(thumbprint=_encode(hashlib.sha256(certificate).digest()))


def check_confirmation(claims: Claims, certificate: bytes | None) -> None:
    """Raise `TokenRefused` if the token is bound to a certificate other than the client's.

    ``certificate`` is empty if the client presented none, and None if this server cannot see client certificates.
    """
    if claims.cnf is None or (certificate and confirm(certificate) == claims.cnf):
        return
    if certificate is None:
        raise TokenRefused(
            "the token is bound to a certificate, but this service requests none",
            hint="start the service with --client-ca, or use an API token: plasma token create",
        )
    what = "another certificate" if certificate else "no certificate"
    raise TokenRefused(
        f"the token is bound to the certificate it was issued for, but {what} was presented",
        hint="connect with that certificate, or get a token for this one: plasma token workload",
    )


def as_jwk(key: PublicKey) -> dict[str, str]:
    """Return a public key as a JSON Web Key (RFC 7517)."""
    parts = {"kty": "EC", "crv": "P-256", "x": key.x, "y": key.y}
    return {**parts, "kid": key.kid, "use": "sig", "alg": ALGORITHM}


def sign(claims: Claims, kid: str, key: "EllipticCurvePrivateKey") -> str:
    import jwt

    return jwt.encode(msgspec.to_builtins(claims), key, algorithm=ALGORITHM, headers={"kid": kid, "typ": TYPE})


def read_signed(token: str, keys: Mapping[str, PublicKey]) -> tuple[Claims, PublicKey]:
    """Verify a token's signature, and return its claims and signing key. Raises `TokenRefused`."""
    import jwt

    if len(token) > MAX_CHARS:
        raise TokenRefused(f"the token has more than {MAX_CHARS} characters")
    parts = token.split(".")
    if len(parts) != 3:
        raise TokenRefused("the token is malformed")
    head, body, _signature = map(_decode, parts)
    try:
        header = msgspec.json.decode(head, type=_Header)
    except (msgspec.MsgspecError, UnicodeDecodeError):
        raise TokenRefused("the token's header is not that of an access token") from None
    if header.alg != ALGORITHM or header.typ != TYPE:
        raise TokenRefused(f"the token is not signed with {ALGORITHM}, or is not an access token")
    key = keys.get(header.kid)
    if key is None:
        raise TokenRefused("the token is signed with an unknown key")
    try:
        public: Any = jwt.PyJWK(as_jwk(key)).key
        jwt.PyJWS(algorithms=[ALGORITHM]).decode(token, public, algorithms=[ALGORITHM])
    except (jwt.PyJWTError, ValueError):
        raise TokenRefused("the token's signature is invalid") from None
    try:
        return msgspec.json.decode(body, type=Claims), key
    except (msgspec.MsgspecError, UnicodeDecodeError):
        raise TokenRefused("the token lacks the required claims of an access token") from None


def check_claims(claims: Claims, *, issuer: str, now_s: float, renewable_s: float, latest_s: float) -> None:
    """Check a token's issuer, audience and validity period. Raises `TokenRefused`.

    ``renewable_s`` is the last time at which tokens could be renewed; a token that expired after it is still accepted.
    ``latest_s`` is the latest time seen on any clock, since the local one may be behind.
    """
    if claims.iss != issuer:
        raise TokenRefused("the token was issued by another installation")
    if claims.aud != AUDIENCE:
        raise TokenRefused("the token is for another audience")
    if max(claims.nbf, claims.iat) > latest_s + SKEW_S:
        raise TokenRefused("the token is not valid yet; check for clock skew")
    if claims.exp <= min(now_s, renewable_s):
        raise TokenRefused("the token has expired")


def _encode(data: bytes) -> str:
    return urlsafe_b64encode(data).rstrip(b"=").decode()


def _decode(part: str) -> bytes:
    """Decode unpadded base64url (RFC 7515), rejecting non-canonical encodings."""
    try:
        data = urlsafe_b64decode(part + "=" * (-len(part) % 4))
    except (binascii.Error, ValueError):
        data = b""
    if not data or _encode(data) != part:
        raise TokenRefused("the token is malformed")
    return data
