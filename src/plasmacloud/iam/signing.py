"""Rotation and use of the keys that sign access tokens.

The next key is published before it starts signing, so that all services know it by then. A retired key is kept for as
long as one of its tokens may still be accepted.
"""

import itertools
from base64 import urlsafe_b64encode
from collections.abc import Mapping
from typing import Final

import msgspec
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec

from plasmacloud.client import Client
from plasmacloud.iam.plans import IamError, Plan
from plasmacloud.identity import records
from plasmacloud.identity.access_tokens import Claims, sign, thumbprint
from plasmacloud.identity.records import PublicKey, SigningKey

_DAY_S: Final = 24 * 3600.0
SIGNS_FOR_S: Final = 30 * _DAY_S
KNOWN_BEFORE_S: Final = _DAY_S
KEPT_FOR_S: Final = 3 * _DAY_S


def rotate(keys: Mapping[str, PublicKey], now_s: float) -> Plan:
    """Plan the key creations and deletions that are due, usually none."""
    in_order = sorted(keys.values(), key=lambda key: key.signs_from_s)
    if not in_order:
        return new_key(signs_from_s=now_s)
    plan: Plan = {}
    for key, successor in itertools.pairwise(in_order):
        if successor.signs_from_s + KEPT_FOR_S <= now_s:
            plan |= {records.KEYS + key.kid: None, records.SIGNING_KEYS + key.kid: None}
    if in_order[-1].signs_from_s + SIGNS_FOR_S - KNOWN_BEFORE_S <= now_s:
        plan |= new_key(signs_from_s=now_s + KNOWN_BEFORE_S)
    return plan


def replace(keys: Mapping[str, PublicKey], now_s: float) -> Plan:
    """Plan replacing all keys with a new one, which makes stolen keys useless."""
    gone: Plan = {key: None for kid in keys for key in (records.KEYS + kid, records.SIGNING_KEYS + kid)}
    return gone | new_key(signs_from_s=now_s)


def new_key(*, signs_from_s: float) -> Plan:
    """Generate a key pair and plan its public and private records."""
    private = ec.generate_private_key(ec.SECP256R1())
    numbers = private.public_key().public_numbers()
    x, y = (urlsafe_b64encode(number.to_bytes(32)).rstrip(b"=").decode() for number in (numbers.x, numbers.y))
    kid = thumbprint(x, y)
    pem = private.private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )
    return {
        records.KEYS + kid: PublicKey(kid=kid, x=x, y=y, signs_from_s=signs_from_s),
        records.SIGNING_KEYS + kid: SigningKey(pem=pem.decode()),
    }


def signing_now(keys: Mapping[str, PublicKey], now_s: float) -> PublicKey:
    """Return the newest active key, or the first if the clock is behind. Raises `IamError` if there is none."""
    if not keys:
        raise IamError("there is no key to sign tokens with", hint="plasma iam init ADMINISTRATOR")
    in_order = sorted(keys.values(), key=lambda key: key.signs_from_s)
    return [in_order[0], *(key for key in in_order if key.signs_from_s <= now_s)][-1]


class Signer:
    """Signs tokens with the private keys in the store, caching each key."""

    def __init__(self, client: Client) -> None:
        self._client = client
        self._private: dict[str, ec.EllipticCurvePrivateKey] = {}

    async def sign(self, claims: Claims, keys: Mapping[str, PublicKey]) -> str:
        """Sign claims with the active key and return the token. Raises `IamError` and `ClientError`."""
        kid = signing_now(keys, claims.iat).kid
        if kid not in self._private:
            found = (await self._client.get(records.SIGNING_KEYS + kid)).kvs
            if not found:
                raise IamError("the active signing key has been removed")
            pem = msgspec.json.decode(found[0].value, type=SigningKey).pem
            private = serialization.load_pem_private_key(pem.encode(), None)
            assert isinstance(private, ec.EllipticCurvePrivateKey)
            self._private[kid] = private
        return sign(claims, kid, self._private[kid])
