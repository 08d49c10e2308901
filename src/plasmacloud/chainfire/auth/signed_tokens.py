"""Tokens that prove themselves: JSON Web Tokens (RFC 7519), with the claims of etcd's.

They name the revision of the users. So every change of users and roles outdates them all, and clients log in again.
Whoever has the private key can make one for anybody; a member with the public key alone can check and not make them.
"""

from collections import OrderedDict
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

import jwt
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives.serialization import load_pem_private_key, load_pem_public_key
from cryptography.x509 import load_pem_x509_certificate

from plasmacloud.base.errors import ConfigError
from plasmacloud.chainfire.auth.errors import CANNOT_SIGN
from plasmacloud.chainfire.auth.token_options import EXAMPLE, Claims, JwtOptions

_MOST_KNOWN: Final = 10_000


class SignedTokens:
    """Makes and checks them. Raises `ConfigError` for keys that do not fit."""

    def __init__(self, options: JwtOptions, now: Callable[[], float]) -> None:
        """``now``: seconds since 1970, which tokens expire by."""
        self._method = options.sign_method
        self._ttl_s = options.ttl_s
        self._now = now
        self._signing, self._checking = _load_keys(options)
        self._known: OrderedDict[str, tuple[Claims, float]] = OrderedDict()  # checked before, with their end
        algorithm = jwt.get_algorithm_by_name(self._method)
        try:
            for key in (self._signing, self._checking):
                if key is not None:
                    algorithm.prepare_key(key)
            if self._signing is not None:
                self._parse(self._sign("check", 1))
        except jwt.InvalidSignatureError as error:
            raise ConfigError("--auth-token: the public key is not that of the private key") from error
        except (jwt.PyJWTError, TypeError, ValueError) as error:
            raise ConfigError(f"--auth-token: the key does not fit {self._method}: {error}", hint=EXAMPLE) from error

    def make(self, who: Claims) -> str:
        """A token for who has shown his password. Raises `RpcRefusal` without the private key."""
        if self._signing is None:
            raise CANNOT_SIGN()
        return self._sign(*who)

    def _sign(self, name: str, revision: int) -> str:
        claims = {"username": name, "revision": revision, "exp": int(self._now() + self._ttl_s)}
        return jwt.encode(claims, self._signing, algorithm=self._method)

    def claims_of(self, token: str) -> Claims | None:
        """Whose it is; None: it is none, or over."""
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
            raise jwt.InvalidTokenError("it does not say whose it is")
        return Claims(name, int(revision)), float(end)


def _load_keys(options: JwtOptions) -> tuple[Any, Any]:
    """(to sign with, to check with). Shared secrets are in the file of the private key, as in etcd."""
    private, public = (None if file is None else _read(file) for file in (options.private_key, options.public_key))
    if options.sign_method.startswith("HS"):
        if not private:
            raise ConfigError(f"--auth-token: {options.sign_method} needs a secret", hint="priv-key=FILE, any bytes")
        return private, private
    if private is None and public is None:
        raise ConfigError("--auth-token: no key is named", hint=EXAMPLE)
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
    try:
        return file.read_bytes()
    except OSError as error:
        raise ConfigError(f"--auth-token: cannot read {file}: {error.strerror}") from error


def _parse_key(file: Path | None, load: Callable[[], Any]) -> Any:
    try:
        return load()
    except (ValueError, TypeError, UnsupportedAlgorithm) as error:
        raise ConfigError(f"--auth-token: {file} has no such key: {error}", hint="PEM, without a password") from error
