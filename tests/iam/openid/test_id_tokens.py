"""Validation of ID tokens (OpenID Connect Core, 3.1.3.7). The tokens are created by joserfc."""

import hmac
import json
from base64 import urlsafe_b64encode
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st
from joserfc import jwt
from joserfc.jwk import ECKey, Key, OKPKey, RSAKey

from plasmacloud.iam.openid.id_tokens import LEEWAY_S, MAX_CHARS, Expected, UnknownKey, read_id_token, read_keys
from plasmacloud.iam.plans import LoginRefused

NOW_S = 1_800_000_000
EXPECTED = Expected(issuer="https://login.example", client_id="plasma", nonce="n1")
CLAIMS = {"iss": "https://login.example", "aud": "plasma", "sub": "u1", "iat": NOW_S, "exp": NOW_S + 300, "nonce": "n1"}
RSA = RSAKey.generate_key(2048, {"kid": "rsa"})
EC = ECKey.generate_key("P-256", {"kid": "ec"})
ED = OKPKey.generate_key("Ed25519", {"kid": "ed"})
KEYS = read_keys(json.dumps({"keys": [key.as_dict(private=False) for key in (RSA, EC, ED)]}).encode())


def signed(algorithm: str = "ES256", key: Key = EC, header: dict[str, Any] | None = None, **claims: Any) -> str:
    said = {name: value for name, value in (CLAIMS | claims).items() if value is not None}
    head = {"alg": algorithm, "kid": key.kid} | (header or {})
    return jwt.encode(head, said, key, algorithms=[algorithm])


def encoded(value: object) -> str:
    return urlsafe_b64encode(json.dumps(value).encode()).rstrip(b"=").decode()


def refusal(token: str, expected: Expected = EXPECTED) -> str:
    with pytest.raises(LoginRefused) as refused:
        read_id_token(token, KEYS, expected, NOW_S)
    assert token[:20] not in str(refused.value)
    return str(refused.value)


@pytest.mark.parametrize(
    ("algorithm", "key"), [("RS256", RSA), ("PS256", RSA), ("RS512", RSA), ("ES256", EC), ("EdDSA", ED)]
)
@pytest.mark.filterwarnings("ignore:EdDSA is deprecated")
def test_a_valid_token_is_accepted_with_each_algorithm(algorithm: str, key: Key) -> None:
    assert read_id_token(signed(algorithm, key, email="a@b"), KEYS, EXPECTED, NOW_S)["email"] == "a@b"


def test_permitted_variations_of_the_claims_are_accepted() -> None:
    without_nonce = Expected(issuer=EXPECTED.issuer, client_id="plasma", nonce=None)
    for token, expected in (
        (signed(aud=["plasma"]), EXPECTED),
        (signed(aud=["plasma", "other"], azp="plasma"), EXPECTED),
        (signed(exp=NOW_S - LEEWAY_S + 1), EXPECTED),
        (signed(iat=NOW_S + LEEWAY_S), EXPECTED),
        (signed(nonce=None), without_nonce),
    ):
        assert read_id_token(token, KEYS, expected, NOW_S)["sub"] == "u1"


@pytest.mark.parametrize(
    ("claims", "why"),
    [
        ({"iss": "https://login.example/"}, "another provider"),
        ({"aud": "other"}, "another client"),
        ({"aud": []}, "another client"),
        ({"aud": "other", "azp": "plasma"}, "another client"),
        ({"azp": "other"}, "issued to another client"),
        ({"aud": ["plasma", "other"]}, "issued to another client"),
        ({"exp": NOW_S - LEEWAY_S}, "expired"),
        ({"iat": NOW_S + LEEWAY_S + 1}, "not valid yet"),
        ({"nbf": NOW_S + LEEWAY_S + 1}, "not valid yet"),
        ({"nonce": "n2"}, "another login"),
        ({"nonce": None}, "another login"),
        ({"sub": ""}, "no valid subject"),
        ({"sub": "u" * 256}, "no valid subject"),
        ({"sub": None}, "lacks required claims"),
        ({"exp": None}, "lacks required claims"),
        ({"exp": "soon"}, "lacks required claims"),
    ],
)
def test_invalid_claims_are_refused_with_the_reason(claims: dict[str, Any], why: str) -> None:
    assert why in refusal(signed(**claims))


def test_missing_and_forged_signatures_are_refused() -> None:
    unsigned = f"{encoded({'alg': 'none'})}.{encoded(CLAIMS)}."
    assert "is not accepted" in refusal(unsigned)
    signing = f"{encoded({'alg': 'HS256', 'kid': 'rsa'})}.{encoded(CLAIMS)}"
    by_public_key = hmac.digest(RSA.as_pem(private=False), signing.encode(), "sha256")
    assert "is not accepted" in refusal(f"{signing}.{urlsafe_b64encode(by_public_key).rstrip(b'=').decode()}")
    head, _, signature = signed().split(".")
    assert "signature" in refusal(f"{head}.{encoded(CLAIMS | {'sub': 'u2'})}.{signature}")
    stranger = ECKey.generate_key("P-256", {"kid": "ec"})
    assert "signature" in refusal(signed(key=stranger))
    mixed = f"{encoded({'alg': 'RS256', 'kid': 'ec'})}.{encoded(CLAIMS)}.{signature}"
    assert "signature" in refusal(mixed)
    for nonsense in ("", "a.b.c", "..", "ä.ö.ü", f"{head}.{encoded([])}", "a" * (MAX_CHARS + 1)):
        assert refusal(nonsense + "?")


def test_an_unpublished_signing_key_raises_unknown_key() -> None:
    with pytest.raises(UnknownKey):
        read_id_token(signed(key=ECKey.generate_key("P-256", {"kid": "new"})), KEYS, EXPECTED, NOW_S)


def test_keys_that_are_not_for_signing_are_ignored() -> None:
    key = EC.as_dict(private=False)
    others = [key | {"use": "enc"}, key | {"key_ops": ["encrypt"]}, {"kty": "oct", "k": "AAAA"}, "no key"]
    assert read_keys(json.dumps({"keys": [*others, key]}).encode()) == [key]
    for nonsense in (b"", b"[]", b"{}", b'{"keys": {}}', b"\xff"):
        with pytest.raises(ValueError):
            read_keys(nonsense)


JSON = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats(allow_nan=False, allow_infinity=False) | st.text(max_size=8),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.text(max_size=5), inner, max_size=3),
    max_leaves=5,
)
HEADERS = st.fixed_dictionaries(
    {"alg": st.sampled_from(["ES256", "RS256", "EdDSA", "none"]) | JSON},
    optional={"kid": st.just("ec") | JSON, "typ": JSON},
)
FIELDS = st.sampled_from(["crv", "x", "y", "n", "e", "kid", "alg", "use", "key_ops", "d"])
ODD_KEYS = st.builds(
    lambda kind, fields: {"kty": kind, "kid": "ec"} | fields,
    st.sampled_from(["EC", "RSA", "OKP"]) | JSON,
    st.dictionaries(FIELDS, st.sampled_from(["P-256", "Ed25519", "AQAB", "sig"]) | JSON),
)


@given(HEADERS | JSON, JSON, st.binary(max_size=70), st.lists(ODD_KEYS | JSON, max_size=3))
def test_a_malformed_token_raises_only_login_refused(
    header: object, claims: object, signature: bytes, odd: list[Any]
) -> None:
    keys = read_keys(json.dumps({"keys": [*odd, EC.as_dict(private=False)]}).encode())
    token = f"{encoded(header)}.{encoded(claims)}.{urlsafe_b64encode(signature).rstrip(b'=').decode()}"
    with pytest.raises(LoginRefused):
        read_id_token(token, keys, EXPECTED, NOW_S)
