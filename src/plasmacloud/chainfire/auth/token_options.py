"""Parsing of etcd's ``--auth-token`` flag: ``simple``, or ``jwt,priv-key=FILE,sign-method=RS256,ttl=10m``."""

from pathlib import Path
from typing import NamedTuple

import msgspec

from plasmacloud.base.errors import ConfigError
from plasmacloud.base.units import parse_duration

_JWT = ("pub-key", "priv-key", "sign-method", "ttl")
METHODS = tuple(f"{family}{bits}" for family in ("HS", "RS", "PS", "ES") for bits in (256, 384, 512))
EXAMPLE = "--auth-token jwt,priv-key=jwt.pem,sign-method=RS256,ttl=10m"
MIN_COST, MAX_COST = 4, 31


class JwtOptions(msgspec.Struct, frozen=True):
    """JWT signing options. One key is enough; without the private key, tokens can only be verified."""

    sign_method: str
    private_key: Path | None = None
    public_key: Path | None = None
    ttl_s: float = 300.0


class Claims(NamedTuple):
    """The claims of a signed token: the user name and the auth revision at which it was issued."""

    name: str
    revision: int


class AuthOptions(msgspec.Struct, frozen=True):
    """Authentication options.

    If ``jwt`` is None, simple tokens are used, which expire ``token_ttl_s`` after their last use. With ``iam``, tokens
    of the identity service are accepted too.
    """

    jwt: JwtOptions | None = None
    token_ttl_s: float = 300.0
    bcrypt_cost: int = 10
    iam: bool = False


def parse_auth_options(token: str, *, token_ttl_s: float, bcrypt_cost: int, iam: bool = False) -> AuthOptions:
    """Parse the authentication flags. Raises `ConfigError` for invalid values."""
    if not MIN_COST <= bcrypt_cost <= MAX_COST:
        raise ConfigError(
            f"--bcrypt-cost {bcrypt_cost} is out of range", hint=f"use {MIN_COST} to {MAX_COST}; the default is 10"
        )
    if token_ttl_s <= 0:
        raise ConfigError("--auth-token-ttl must be greater than zero", hint="use a duration such as 300 or 5m")
    kind, *pairs = token.split(",")
    if kind == "simple" and not pairs:
        return AuthOptions(None, token_ttl_s, bcrypt_cost, iam)
    if kind != "jwt":
        raise ConfigError(f"invalid --auth-token {token!r}", hint=f"use simple, or {EXAMPLE}")
    given: dict[str, str] = {}
    for pair in pairs:
        name, equals, value = pair.partition("=")
        if name not in _JWT or not equals or not value or name in given:
            raise ConfigError(f"--auth-token: invalid or repeated option {pair!r}", hint=EXAMPLE)
        given[name] = value
    method = given.get("sign-method", "")
    if method not in METHODS:
        raise ConfigError(f"--auth-token: unknown sign-method {method!r}", hint=f"use one of {', '.join(METHODS)}")
    private, public = (Path(given[name]) if name in given else None for name in ("priv-key", "pub-key"))
    options = JwtOptions(method, private, public, parse_duration(given.get("ttl", "5m")))
    return AuthOptions(options, token_ttl_s, bcrypt_cost, iam)
