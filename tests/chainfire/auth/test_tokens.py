"""Simple tokens, JWTs, and the ``--auth-token`` flag that selects between them."""

import hmac
import json
from base64 import urlsafe_b64encode
from pathlib import Path
from typing import Any

import jwt
import pytest
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec, rsa

from plasmacloud.base.errors import ConfigError
from plasmacloud.chainfire.auth.errors import CANNOT_SIGN
from plasmacloud.chainfire.auth.signed_tokens import SignedTokens
from plasmacloud.chainfire.auth.simple_tokens import SimpleTokens
from plasmacloud.chainfire.auth.token_options import AuthOptions, Claims, JwtOptions, parse_auth_options
from plasmacloud.chainfire.mvcc.errors import RpcRefusal

ANN = Claims("ann", 7)


class Clock:
    def __init__(self) -> None:
        self.now = 1000.0

    def __call__(self) -> float:
        return self.now


@pytest.fixture
def clock() -> Clock:
    return Clock()


def test_a_simple_token_expires_unless_it_is_used_within_its_ttl(clock: Clock) -> None:
    tokens = SimpleTokens(300, clock)
    tokens.assign("a.1", "ann")
    for _ in range(3):
        clock.now += 299
        assert tokens.name_of("a.1") == "ann"
    clock.now += 300
    assert tokens.name_of("a.1") is None
    assert tokens.name_of("b.1") is None


def test_simple_tokens_can_be_revoked_for_one_user_or_for_all(clock: Clock) -> None:
    tokens = SimpleTokens(300, clock)
    for token, name in (("a.1", "ann"), ("b.2", "bob"), ("c.3", "ann"), ("d.4", "dan")):
        tokens.assign(token, name)
    tokens.forget("ann")
    assert [tokens.name_of(token) for token in ("a.1", "b.2", "c.3")] == [None, "bob", None]
    tokens.forget_all()
    assert len(tokens) == 0


def test_expired_and_least_recently_used_simple_tokens_are_evicted(clock: Clock) -> None:
    tokens = SimpleTokens(300, clock, most=3)
    for number in range(5):
        tokens.assign(f"a.{number}", "ann")
        tokens.name_of("a.0")
    assert [tokens.name_of(f"a.{number}") for number in range(5)] == ["ann", None, None, "ann", "ann"]
    clock.now += 300
    tokens.assign("b.9", "bob")
    assert len(tokens) == 1


def write_keys(directory: Path, key: Any) -> tuple[Path, Path]:
    private, public = directory / "private.pem", directory / "public.pem"
    private.write_bytes(
        key.private_bytes(serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    )
    public.write_bytes(
        key.public_key().public_bytes(serialization.Encoding.PEM, serialization.PublicFormat.SubjectPublicKeyInfo)
    )
    return private, public


@pytest.fixture(scope="module")
def rsa_keys(tmp_path_factory: pytest.TempPathFactory) -> tuple[Path, Path]:
    return write_keys(tmp_path_factory.mktemp("rsa"), rsa.generate_private_key(65537, 2048))


@pytest.mark.parametrize("method", ["RS256", "PS512"])
def test_a_jwt_yields_its_claims_until_it_expires(method: str, rsa_keys: tuple[Path, Path], clock: Clock) -> None:
    private, public = rsa_keys
    made = SignedTokens(JwtOptions(method, private, None, 60), clock).make(ANN)
    claims = jwt.decode(made, options={"verify_signature": False})
    assert claims == {"username": "ann", "revision": 7, "exp": 1060}
    for files in ((private, None), (None, public), (private, public)):
        tokens = SignedTokens(JwtOptions(method, *files), clock)
        assert tokens.claims_of(made) == ANN
        assert tokens.claims_of(made[:-8] + "AAAAAAAA") is None
        assert tokens.claims_of("nonsense") is None
    clock.now += 60
    assert tokens.claims_of(made) is None


def test_hs256_and_es256_tokens_round_trip(tmp_path: Path, clock: Clock) -> None:
    secret = tmp_path / "secret"
    secret.write_bytes(b"s" * 64)
    private, public = write_keys(tmp_path, ec.generate_private_key(ec.SECP256R1()))
    for options in (JwtOptions("HS256", secret), JwtOptions("ES256", private, public)):
        tokens = SignedTokens(options, clock)
        assert tokens.claims_of(tokens.make(ANN)) == ANN


def test_signing_is_refused_without_a_private_key(rsa_keys: tuple[Path, Path], clock: Clock) -> None:
    with pytest.raises(RpcRefusal) as refused:
        SignedTokens(JwtOptions("RS256", None, rsa_keys[1]), clock).make(ANN)
    assert refused.value.refusal == CANNOT_SIGN


def test_a_jwt_signed_with_another_algorithm_is_rejected(rsa_keys: tuple[Path, Path], clock: Clock) -> None:
    """This includes algorithm confusion: an HMAC whose secret is the public key."""
    private, public = rsa_keys
    tokens = SignedTokens(JwtOptions("RS256", private), clock)
    assert tokens.claims_of(SignedTokens(JwtOptions("RS512", private), clock).make(ANN)) is None
    claims = {"username": "root", "revision": 7, "exp": 9999}
    head, body = (urlsafe_b64encode(json.dumps(part).encode()).rstrip(b"=") for part in ({"alg": "HS256"}, claims))
    signature = hmac.digest(public.read_bytes(), head + b"." + body, "sha256")
    forged = b".".join((head, body, urlsafe_b64encode(signature).rstrip(b"=")))
    assert tokens.claims_of(forged.decode()) is None


def test_missing_or_unsuitable_jwt_keys_are_a_config_error(
    rsa_keys: tuple[Path, Path], tmp_path: Path, clock: Clock
) -> None:
    other_private, _ = write_keys(tmp_path, rsa.generate_private_key(65537, 2048))
    for options, why in (
        (JwtOptions("RS256"), "neither priv-key nor pub-key"),
        (JwtOptions("HS256"), "secret"),
        (JwtOptions("RS256", tmp_path / "none"), "cannot read"),
        (JwtOptions("RS256", rsa_keys[1]), "contains no valid key"),
        (JwtOptions("ES256", rsa_keys[0]), "is invalid for ES256"),
        (JwtOptions("RS256", other_private, rsa_keys[1]), "does not match the private key"),
    ):
        with pytest.raises(ConfigError, match=why):
            SignedTokens(options, clock)


def test_the_auth_token_flag_uses_etcd_syntax() -> None:
    def parse(text: str) -> AuthOptions:
        return parse_auth_options(text, token_ttl_s=300, bcrypt_cost=10)

    assert parse("simple") == AuthOptions()
    assert parse("jwt,pub-key=a.pem,priv-key=b.pem,sign-method=RS256,ttl=10m").jwt == JwtOptions(
        "RS256", Path("b.pem"), Path("a.pem"), 600
    )
    for wrong in ("", "other", "simple,ttl=1m", "jwt", "jwt,sign-method=none", "jwt,sign-method=RS256,key", "jwt,a=b",
                  "jwt,sign-method=RS256,ttl=5", "jwt,sign-method=RS256,sign-method=RS256"):  # fmt: skip
        with pytest.raises(ConfigError):
            parse(wrong)
    for cost in (3, 32):
        with pytest.raises(ConfigError, match="bcrypt-cost"):
            parse_auth_options("simple", token_ttl_s=300, bcrypt_cost=cost)
