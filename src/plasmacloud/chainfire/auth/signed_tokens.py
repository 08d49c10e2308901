"""Signed auth tokens: JSON Web Tokens (RFC 7519) with etcd's claims.

A token contains the auth revision, so any change to users or roles invalidates all tokens and clients log in again. The
private key can issue a token for any user; a member with only the public key can verify tokens but not issue them.
"""

from collections import OrderedDict
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

import jwt
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives.serialization import load_pem_private_key, load_pem_public_key
from cryptography.x509 import load_pem_x509_certificate

from plasmacloud.base.errors import ConfigError, reported_as
from plasmacloud.chainfire.auth.errors import CANNOT_SIGN
from plasmacloud.chainfire.auth.token_options import EXAMPLE, Claims, JwtOptions

_MOST_KNOWN: Final = 10_000


class SignedTokens:
    """An issuer and verifier of JWTs. Raises `ConfigError` for unsuitable keys."""

    def __init__(self, options: JwtOptions, now: Callable[[], float]) -> None:
        """Load and test the keys. ``now`` returns the Unix time, which is used for expiry."""
        self._method = options.sign_method
        self._ttl_s = options.ttl_s
        self._now = now
        self._signing, self._checking = _load_keys(options)
        self._known: OrderedDict[str, tuple[Claims, float]] = OrderedDict()  # verified tokens and their expiry
        algorithm = jwt.get_algorithm_by_name(self._method)
        try:
            for key in (self._signing, self._checking):
                if key is not None:
                    algorithm.prepare_key(key)
            if self._signing is not None:
                self._parse(self._sign("check", 1))
        except jwt.InvalidSignatureError as error:
            raise ConfigError("--auth-token: the public key does not match the private key") from error
        except (jwt.PyJWTError, TypeError, ValueError) as error:
            raise ConfigError(f"--auth-token: the key is invalid for {self._method}: {error}", hint=EXAMPLE) from error

    def make(self, who: Claims) -> str:
        """Issue a token for an authenticated user. Raises `RpcRefusal` if there is no private key."""
        if self._signing is None:
            raise CANNOT_SIGN()
        return self._sign(*who)

    def _sign(self, name: str, revision: int) -> str:
        claims = {"username": name, "revision": revision, "exp": int(self._now() + self._ttl_s)}
        return jwt.encode(claims, self._signing, algorithm=self._method)

    def claims_of(self, token: str) -> Claims | None:
        """Return the claims of a token, or None if it is invalid or expired."""
        known = self._known.get(token)
        if known is None:
            try:
                known = self._parse(token)
            except jwt.PyJWTError:
                return None
            self._known[token] = known
            if len(self._known) > _MOST_KNOWN:
                self._known.popitem(last=False)
        claims, end = known
        return claims if end > self._now() else None

    def _parse(self, token: str) -> tuple[Claims, float]:
        # Times are compared above, with a clock that tests can set.
        claims: dict[str, Any] = jwt.decode(
            token, self._checking, algorithms=[self._method], options={"verify_exp": False, "verify_iat": False}
        )
        name, revision, end = claims.get("username"), claims.get("revision"), claims.get("exp", float("inf"))
        if not isinstance(name, str) or not isinstance(revision, int | float) or not isinstance(end, int | float):
            raise jwt.InvalidTokenError("missing or invalid username, revision or exp claim")
        return Claims(name, int(revision)), float(end)


def _load_keys(options: JwtOptions) -> tuple[Any, Any]:
    """Return (signing key, verification key). A shared secret is read from the private key file, as in etcd."""
    private, public = (None if file is None else _read(file) for file in (options.private_key, options.public_key))
    if options.sign_method.startswith("HS"):
        if not private:
            raise ConfigError(
                f"--auth-token: {options.sign_method} needs a secret",
                hint="add priv-key=FILE; the content of the file is the secret",
            )
        return private, private
    if private is None and public is None:
        raise ConfigError("--auth-token: neither priv-key nor pub-key is set", hint=EXAMPLE)
    signing = None if private is None else _parse_key(options.private_key, lambda: load_pem_private_key(private, None))
    if public is None:
        assert signing is not None
        return signing, signing.public_key()
    is_certificate = b"BEGIN CERTIFICATE" in public
    return signing, _parse_key(
        options.public_key,
        lambda: load_pem_x509_certificate(public).public_key() if is_certificate else load_pem_public_key(public),
    )


def _read(file: Path) -> bytes:
    with reported_as(ConfigError, f"--auth-token: cannot read {file}"):
        return file.read_bytes()


def _parse_key(file: Path | None, load: Callable[[], Any]) -> Any:
    problem, hint = f"--auth-token: {file} contains no valid key", "use an unencrypted PEM file"
    with reported_as(ConfigError, problem, ValueError, TypeError, UnsupportedAlgorithm, hint=hint):
        return load()
