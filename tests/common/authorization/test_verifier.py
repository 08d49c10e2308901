"""Which tokens are good, and for how long when the store or the identity service is away."""

import hashlib
import json

import jwt
import msgspec
import pytest
from cryptography.hazmat.primitives.asymmetric.ec import ECDSA
from cryptography.hazmat.primitives.hashes import SHA256
from realm import NOW_S, Installation, encoded

from plasmacloud.common.authorization import records, secret_tokens
from plasmacloud.common.authorization.access_tokens import (
    LIFETIME_S,
    MAX_CHARS,
    SKEW_S,
    TokenRefused,
    as_jwk,
    thumbprint,
)
from plasmacloud.common.authorization.records import ApiToken, Served, User
from plasmacloud.common.authorization.verifier import MAX_STALE_S, Stale


def refusal(here: Installation, token: str) -> str:
    with pytest.raises(TokenRefused) as refused:
        here.verifier.identify(token)
    assert token not in str(refused.value)
    return str(refused.value)


def test_a_good_token_says_who_calls(here: Installation) -> None:
    assert here.verifier.identify(here.token()).name == "ann"
    assert here.verifier.identify(here.token()).token_id == "t1"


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
def test_claims_that_are_no_good(here: Installation, changed: dict[str, object], why: str) -> None:
    assert why in refusal(here, here.token(**changed))


def test_forged_tokens(here: Installation) -> None:
    good = here.token()
    head, body, signature = good.split(".")
    other = Installation()
    claims = msgspec.to_builtins(here.claims())
    in_der = here.private.sign(f"{head}.{body}".encode(), ECDSA(SHA256()))
    forged = {
        "no signature": f"{head}.{body}.",
        "alg none": ".".join((encoded(b'{"alg":"none","typ":"at+jwt"}'), body, "")),
        "alg none, with a key": here.with_header(alg="none"),
        "the public key as a shared secret": jwt.encode(
            claims, as_jwk(here.public)["x"], "HS256", {"kid": here.public.kid, "typ": "at+jwt"}
        ),
        "a key in the header": here.with_header(jwk=as_jwk(other.public)),
        "a critical extension": here.with_header(crit=["b64"], b64=False),
        "not for access": here.with_header(typ="JWT"),
        "an unknown key": other.token(),
        "another key under the name of ours": jwt.encode(
            claims, other.private, "ES256", {"kid": here.public.kid, "typ": "at+jwt"}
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
        "no claims": jwt.encode({"sub": "ann"}, here.private, "ES256", {"kid": here.public.kid, "typ": "at+jwt"}),
    }
    for kind, token in forged.items():
        assert refusal(here, token), kind
    assert here.verifier.identify(good).name == "ann", "none of them has spoilt the good one"


def test_the_name_of_a_key_is_its_thumbprint(here: Installation) -> None:
    """RFC 7638, section 3.2: members in order, no white space."""
    key = as_jwk(here.public)
    canonical = json.dumps({name: key[name] for name in ("crv", "kty", "x", "y")}, separators=(",", ":"))
    assert thumbprint(key["x"], key["y"]) == here.public.kid == encoded(hashlib.sha256(canonical.encode()).digest())


def test_a_revocation_counts_at_once(here: Installation) -> None:
    token = here.token()
    assert here.verifier.identify(token)
    here.write({records.USERS + "ann": User(name="ann", epoch="e1", disabled=True)})
    assert "disabled" in refusal(here, token)
    here.write({records.USERS + "ann": User(name="ann", epoch="e2")})
    assert "revoked" in refusal(here, token)
    here.write({records.USERS + "ann": User(name="ann", epoch="e1"), records.KEYS + here.public.kid: None})
    assert "an unknown key" in refusal(here, token), "though its signature has been checked before"


def test_while_nobody_can_renew_tokens_the_last_ones_stay_good(here: Installation) -> None:
    token = here.token()
    here.now_s += LIFETIME_S + 1
    assert here.verifier.identify(token), "the identity service was last there before the token expired"
    here.write({records.SERVED: Served(at_s=here.now_s)})
    assert "expired" in refusal(here, token), "it is back: the token could be renewed"


def test_a_clock_that_jumps_refuses_nobody(here: Installation) -> None:
    token = here.token()
    for jump_s in (-3 * 3600, 3 * 3600):
        here.now_s = NOW_S + jump_s
        assert here.verifier.identify(token), "the identity service has just been there, by its own clock"


def test_that_ends_after_max_stale(here: Installation) -> None:
    token = here.token()
    here.now_s += MAX_STALE_S
    assert here.verifier.identify(token)
    here.now_s += 1
    assert "expired" in refusal(here, token)


def test_a_copy_that_is_too_old_is_not_believed(here: Installation) -> None:
    here.age_s = MAX_STALE_S
    assert here.verifier.identify(here.token())
    assert here.verifier.stale_s == MAX_STALE_S
    here.age_s += 1
    with pytest.raises(Stale):
        here.verifier.identify(here.token())


def test_api_tokens(here: Installation) -> None:
    made = secret_tokens.make_token(secret_tokens.API)
    record = ApiToken(id=made.id, user="ann", digest=made.digest, expires_s=NOW_S + 10)
    here.write({records.API_TOKENS + made.id: record})
    assert here.verifier.identify(str(made)).token_id == made.id
    for wrong in (str(made)[:-1], str(made).upper(), str(secret_tokens.make_token(secret_tokens.API, made.id))):
        assert refusal(here, wrong)
    assert made.secret not in repr(made)
    here.now_s += 10
    assert "expired" in refusal(here, str(made))
    here.write({records.API_TOKENS + made.id: None})
    assert "revoked" in refusal(here, str(made))


def test_a_token_that_is_bound_to_a_certificate(here: Installation) -> None:
    """RFC 8705, 3.1: the thumbprint is that of the whole certificate."""
    thumbprint = encoded(hashlib.sha256(b"certificate").digest())
    token = here.token(cnf={"x5t#S256": thumbprint})
    assert jwt.decode(token, options={"verify_signature": False})["cnf"] == {"x5t#S256": thumbprint}
    for shown in (b"certificate", None):
        assert here.verifier.identify(token, shown).name == "ann"
    for shown, why in ((b"another", "another certificate was presented"), (b"", "no certificate was presented")):
        with pytest.raises(TokenRefused, match=why):
            here.verifier.identify(token, shown)
    assert here.verifier.identify(here.token(), b"another").name == "ann", "this one is bound to none"
    assert "cnf" not in jwt.decode(here.token(), options={"verify_signature": False})
