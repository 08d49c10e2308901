"""Validation of OpenID ID tokens (OpenID Connect Core, section 3.1.3.7).

Signatures are verified only with the provider's public keys. The `none` algorithm and shared-secret signatures are
rejected even if the provider offers them.
"""

from collections.abc import Mapping, Sequence
from typing import Any, Final

import jwt
import msgspec

from plasmacloud.iam.plans import LoginRefused

ALGORITHMS: Final = ("RS256", "ES256", "PS256", "EdDSA", "RS384", "ES384", "PS384", "RS512", "ES512", "PS512")
MAX_CHARS: Final = 32_768
LEEWAY_S: Final = 60
"""The tolerated skew of the provider's clock."""


class UnknownKey(LoginRefused):
    """The token's signing key is not among the provider's cached keys, which may have been rotated."""


class _Claims(msgspec.Struct, frozen=True, kw_only=True):
    iss: str
    sub: str
    aud: str | list[str]
    exp: float
    iat: float
    nbf: float = 0.0
    azp: str | None = None
    nonce: str | None = None


class Expected(msgspec.Struct, frozen=True, kw_only=True):
    """The values that an ID token must contain. ``nonce`` is None if the request had none, as in the device flow."""

    issuer: str
    client_id: str
    nonce: str | None


def read_keys(data: bytes) -> list[dict[str, Any]]:
    """Return the signature keys of a JSON Web Key Set (RFC 7517). Raises `ValueError` if the data is not one."""
    document = msgspec.json.decode(data, type=dict[str, Any])
    keys = document.get("keys")
    if not isinstance(keys, list):
        raise ValueError("it has no keys")
    return [key for key in keys if isinstance(key, dict) and _is_for_signatures(key)]


def _is_for_signatures(key: Mapping[str, Any]) -> bool:
    operations = key.get("key_ops", ["verify"])
    return (
        key.get("kty") in ("RSA", "EC", "OKP")
        and key.get("use", "sig") == "sig"
        and isinstance(operations, list)
        and "verify" in operations
    )


def read_id_token(token: str, keys: Sequence[Mapping[str, Any]], expected: Expected, now_s: float) -> dict[str, Any]:
    """Validate an ID token and return all its claims. Raises `LoginRefused` or its subclass `UnknownKey`."""
    if len(token) > MAX_CHARS:
        raise LoginRefused(f"the provider's ID token has more than {MAX_CHARS} characters")
    payload = _check_signature(token, keys)
    try:
        claims = msgspec.json.decode(payload, type=_Claims)
        everything = msgspec.json.decode(payload, type=dict[str, Any])
    except (msgspec.MsgspecError, UnicodeDecodeError):
        raise LoginRefused("the provider's ID token lacks required claims") from None
    _check(claims, expected, now_s)
    return everything


def _check_signature(token: str, keys: Sequence[Mapping[str, Any]]) -> bytes:
    try:
        header = jwt.get_unverified_header(token)
    except (jwt.PyJWTError, ValueError):
        raise LoginRefused("the provider's ID token is malformed") from None
    algorithm, kid = header.get("alg"), header.get("kid")
    if algorithm not in ALGORITHMS or "crit" in header:
        raise LoginRefused(
            f"the provider's ID token is signed with {str(algorithm)[:20]!r}, which is not accepted",
            hint=f"configure the provider to sign this client's tokens with one of {', '.join(ALGORITHMS[:4])}",
        )
    fitting = [key for key in keys if kid is None or key.get("kid") == kid]
    fitting = [key for key in fitting if key.get("alg", algorithm) == algorithm]
    if not fitting:
        raise UnknownKey("the provider's ID token is signed with a key that the provider does not publish")
    for key in fitting:
        try:
            public: Any = jwt.PyJWK(dict(key), algorithm=algorithm).key
            return bytes(jwt.PyJWS(algorithms=[algorithm]).decode(token, public, algorithms=[algorithm]))
        except (jwt.PyJWTError, ValueError, TypeError):
            continue
    raise LoginRefused("the signature of the provider's ID token is invalid")


def _check(claims: _Claims, expected: Expected, now_s: float) -> None:
    audiences = [claims.aud] if isinstance(claims.aud, str) else claims.aud
    clocks = "if the token was just issued, check for clock skew"
    if claims.iss != expected.issuer:
        raise LoginRefused("the ID token was issued by another provider")
    if expected.client_id not in audiences:
        raise LoginRefused("the ID token is for another client", hint="compare --client-id with the provider's")
    if claims.azp not in (None, expected.client_id) or (len(audiences) > 1 and claims.azp is None):
        raise LoginRefused("the ID token was issued to another client")
    if claims.exp + LEEWAY_S <= now_s:
        raise LoginRefused("the ID token has expired", hint=clocks)
    if max(claims.iat, claims.nbf) - LEEWAY_S > now_s:
        raise LoginRefused("the ID token is not valid yet", hint=clocks)
    if expected.nonce is not None and claims.nonce != expected.nonce:
        raise LoginRefused("the ID token belongs to another login (nonce mismatch)")
    if not 0 < len(claims.sub) <= 255:  # Core, section 2
        raise LoginRefused("the ID token has no valid subject")
