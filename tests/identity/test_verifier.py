"""Token verification, including outages of the store and the identity service."""

import hashlib
import json

import jwt
import msgspec
import pytest
from cryptography.hazmat.primitives.asymmetric.ec import ECDSA
from cryptography.hazmat.primitives.hashes import SHA256
from realm import NOW_S, Installation, encoded

from plasmacloud.identity import records, secret_tokens
from plasmacloud.identity.access_tokens import (
    LIFETIME_S,
    MAX_CHARS,
    SKEW_S,
    TokenRefused,
    as_jwk,
    thumbprint,
)
from plasmacloud.identity.records import ApiToken, Served, User
from plasmacloud.identity.verifier import MAX_STALE_S, Stale


def refusal(installation: Installation, token: str) -> str:
    with pytest.raises(TokenRefused) as refused:
        installation.verifier.identify(token)
    assert token not in str(refused.value)
    return str(refused.value)


def test_a_valid_token_identifies_its_user(installation: Installation) -> None:
    assert installation.verifier.identify(installation.token()).name == "ann"
    assert installation.verifier.identify(installation.token()).token_id == "t1"


@pytest.mark.parametrize(
    ("changed", "why"),
    [
        ({"exp": int(NOW_S)}, "expired"),
        ({"nbf": int(NOW_S) + SKEW_S + 1}, "not valid yet"),
        ({"iat": int(NOW_S) + SKEW_S + 1}, "not valid yet"),
        ({"iss": "urn:plasma:iam:elsewhere"}, "another installation"),
        ({"aud": "shop"}, "another audience"),
        ({"epoch": "e0"}, "revoked"),
        ({"epoch": "e2"}, "revoked"),
        ({"sub": "bob"}, "has been deleted"),
    ],
)
def test_invalid_claims_are_refused(installation: Installation, changed: dict[str, object], why: str) -> None:
    assert why in refusal(installation, installation.token(**changed))


def test_forged_tokens_are_refused(installation: Installation) -> None:
    good = installation.token()
    head, body, signature = good.split(".")
    other = Installation()
    claims = msgspec.to_builtins(installation.claims())
    in_der = installation.private.sign(f"{head}.{body}".encode(), ECDSA(SHA256()))
    forged = {
        "no signature": f"{head}.{body}.",
        "alg none": ".".join((encoded(b'{"alg":"none","typ":"at+jwt"}'), body, "")),
        "alg none, with a key": installation.with_header(alg="none"),
        "the public key as a shared secret": jwt.encode(
            claims, as_jwk(installation.public)["x"], "HS256", {"kid": installation.public.kid, "typ": "at+jwt"}
        ),
        "a key in the header": installation.with_header(jwk=as_jwk(other.public)),
        "a critical extension": installation.with_header(crit=["b64"], b64=False),
        "not for access": installation.with_header(typ="JWT"),
        "an unknown key": other.token(),
        "another key under the name of ours": jwt.encode(
            claims, other.private, "ES256", {"kid": installation.public.kid, "typ": "at+jwt"}
        ),
        "another body": f"{head}.{encoded(msgspec.json.encode(claims | {'sub': 'root'}))}.{signature}",
        "padding": f"{head}.{body}.{signature}==",
        "white space": f"{head}.{body}.{signature}\n",
        "the other alphabet": f"{head}.{body}.{'+/' + signature[2:]}",
        "spare bits": f"{head}.{body}.{signature[:-1]}{chr(ord(signature[-1]) + 1)}",
        "a signature of zeros": f"{head}.{body}.{encoded(bytes(64))}",
        "a signature as in certificates": f"{head}.{body}.{encoded(in_der)}",
        "half a token": f"{head}.{body}",
        "four parts": f"{good}.{signature}",
        "nothing": "..",
        "not ASCII": "ä.ö.ü",
        "oversized": "a" * (MAX_CHARS + 1),
        "no claims": jwt.encode(
            {"sub": "ann"}, installation.private, "ES256", {"kid": installation.public.kid, "typ": "at+jwt"}
        ),
    }
    for kind, token in forged.items():
        assert refusal(installation, token), kind
    assert installation.verifier.identify(good).name == "ann", "the valid token must still be accepted"


def test_a_key_id_is_the_jwk_thumbprint(installation: Installation) -> None:
    """RFC 7638, section 3.2: members in order, no white space."""
    key = as_jwk(installation.public)
    canonical = json.dumps({name: key[name] for name in ("crv", "kty", "x", "y")}, separators=(",", ":"))
    assert (
        thumbprint(key["x"], key["y"])
        == installation.public.kid
        == encoded(hashlib.sha256(canonical.encode()).digest())
    )


def test_a_revocation_takes_effect_immediately(installation: Installation) -> None:
    token = installation.token()
    assert installation.verifier.identify(token)
    installation.write({records.USERS + "ann": User(name="ann", epoch="e1", disabled=True)})
    assert "disabled" in refusal(installation, token)
    installation.write({records.USERS + "ann": User(name="ann", epoch="e2")})
    assert "revoked" in refusal(installation, token)
    installation.write(
        {records.USERS + "ann": User(name="ann", epoch="e1"), records.KEYS + installation.public.kid: None}
    )
    assert "an unknown key" in refusal(installation, token), "a cached signature check must not outlive its key"


def test_an_expired_token_is_accepted_while_the_identity_service_is_down(installation: Installation) -> None:
    token = installation.token()
    installation.now_s += LIFETIME_S + 1
    assert installation.verifier.identify(token), "the identity service was last there before the token expired"
    installation.write({records.SERVED: Served(at_s=installation.now_s)})
    assert "expired" in refusal(installation, token), "it is back: the token could be renewed"


def test_a_local_clock_jump_does_not_invalidate_tokens(installation: Installation) -> None:
    token = installation.token()
    for jump_s in (-3 * 3600, 3 * 3600):
        installation.now_s = NOW_S + jump_s
        assert installation.verifier.identify(token), "the identity service has just been there, by its own clock"


def test_an_expired_token_is_refused_after_max_stale_even_during_an_outage(installation: Installation) -> None:
    token = installation.token()
    installation.now_s += MAX_STALE_S
    assert installation.verifier.identify(token)
    installation.now_s += 1
    assert "expired" in refusal(installation, token)


def test_verification_fails_when_the_cache_is_older_than_max_stale(installation: Installation) -> None:
    installation.age_s = MAX_STALE_S
    assert installation.verifier.identify(installation.token())
    assert installation.verifier.stale_s == MAX_STALE_S
    installation.age_s += 1
    with pytest.raises(Stale):
        installation.verifier.identify(installation.token())


def test_an_api_token_is_valid_until_it_expires_or_is_revoked(installation: Installation) -> None:
    made = secret_tokens.make_token(secret_tokens.API)
    record = ApiToken(id=made.id, user="ann", digest=made.digest, expires_s=NOW_S + 10)
    installation.write({records.API_TOKENS + made.id: record})
    assert installation.verifier.identify(str(made)).token_id == made.id
    for wrong in (str(made)[:-1], str(made).upper(), str(secret_tokens.make_token(secret_tokens.API, made.id))):
        assert refusal(installation, wrong)
    assert made.secret not in repr(made)
    installation.now_s += 10
    assert "expired" in refusal(installation, str(made))
    installation.write({records.API_TOKENS + made.id: None})
    assert "revoked" in refusal(installation, str(made))


def test_the_api_token_of_a_disabled_or_deleted_user_is_refused(installation: Installation) -> None:
    made = secret_tokens.make_token(secret_tokens.API)
    installation.write({records.API_TOKENS + made.id: ApiToken(id=made.id, user="ann", digest=made.digest)})
    for user, reason in ((User(name="ann", epoch="e1", disabled=True), "disabled"), (None, "deleted")):
        installation.write({records.USERS + "ann": user})
        assert reason in refusal(installation, str(made))


def test_a_certificate_bound_token_requires_its_certificate(installation: Installation) -> None:
    """RFC 8705, 3.1: the thumbprint is that of the whole certificate."""
    thumbprint = encoded(hashlib.sha256(b"certificate").digest())
    token = installation.token(cnf={"x5t#S256": thumbprint})
    assert jwt.decode(token, options={"verify_signature": False})["cnf"] == {"x5t#S256": thumbprint}
    assert installation.verifier.identify(token, b"certificate").name == "ann"
    assert installation.verifier.identify(token, certified_name="ann").name == "ann"
    for name in ("", "bob"):
        with pytest.raises(TokenRefused, match="this service requests none"):
            installation.verifier.identify(token, certified_name=name)
    for shown, why in ((b"another", "another certificate was presented"), (b"", "no certificate was presented")):
        with pytest.raises(TokenRefused, match=why):
            installation.verifier.identify(token, shown)
    assert installation.verifier.identify(installation.token(), b"another").name == "ann", (
        "an unbound token must work with any certificate"
    )
    assert "cnf" not in jwt.decode(installation.token(), options={"verify_signature": False})


def test_a_stale_cache_accepts_no_api_token(installation: Installation) -> None:
    made = secret_tokens.make_token(secret_tokens.API)
    installation.write({records.API_TOKENS + made.id: ApiToken(id=made.id, user="ann", digest=made.digest)})
    installation.age_s = MAX_STALE_S + 1
    with pytest.raises(Stale):
        installation.verifier.identify(str(made))


def test_a_certificate_bound_token_is_temporary_and_gets_no_grace_period(installation: Installation) -> None:
    bound, expired_s = {"x5t#S256": "thumbprint"}, int(NOW_S) - 1
    assert installation.verifier.identify(installation.token(cnf=bound), certified_name="ann").temporary
    assert installation.verifier.identify(installation.token(exp=expired_s), grace_s=60)
    with pytest.raises(TokenRefused, match="expired"):
        installation.verifier.identify(installation.token(exp=expired_s, cnf=bound), grace_s=60)
