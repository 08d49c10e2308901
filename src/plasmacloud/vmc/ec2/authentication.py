"""Verifies a request's Signature Version 4 against the access keys of IAM users."""

import hashlib
import re
from collections.abc import Callable, Mapping, Sequence
from datetime import UTC, datetime
from typing import Final, NamedTuple

import msgspec

from plasmacloud.client import Client
from plasmacloud.common.s3_protocol.access_keys import ACCESS_KEYS, STORE_LINK, AccessKey
from plasmacloud.common.s3_protocol.signing import ALGORITHM, TIME_FORMAT, Signer, canonical_request, same
from plasmacloud.identity.verifier import Caller, Suspended, Verifier
from plasmacloud.vmc.ec2.errors import Ec2Error

Connect = Callable[[Sequence[str]], Client]
"""Creates a client for other endpoints, with the credentials of the main store."""

SKEW_S: Final = 900
_HINT: Final = "create a key with: plasma s3 user create NAME --iam"
_HEADER: Final = re.compile(
    rf"{ALGORITHM} +Credential=(?P<key>[\w.@+-]{{1,128}})/"
    r"(?P<scope>\d{8}/(?P<region>[\w-]{1,64})/(?P<service>\w+)/aws4_request),"
    r" *SignedHeaders=(?P<names>[^,]+), *Signature=(?P<signature>\S+)",
    re.ASCII,
)


class Claim(NamedTuple):
    """The unverified signature of a request, and the canonical request that it must cover."""

    access_key: str
    region: str
    scope: str
    timestamp: str
    signature: str
    canonical: str


class _StoreLink(msgspec.Struct, frozen=True):
    endpoints: list[str]


def read_claim(target: str, headers: Mapping[str, str], body: bytes, now_s: float, service: str = "ec2") -> Claim:
    """Parse the signature of a POST request, whose header names are in lower case. Raises `Ec2Error`."""
    found = _HEADER.fullmatch(headers.get("authorization", ""))
    if found is None or found["service"] != service:
        raise Ec2Error("AuthFailure", f"the request needs an {ALGORITHM} signature for the service {service}; {_HINT}")
    if "x-amz-security-token" in headers:
        raise Ec2Error("AuthFailure", f"temporary credentials are valid for S3 only; {_HINT}")
    timestamp, names = headers.get("x-amz-date", ""), found["names"].split(";")
    try:
        ahead_s = datetime.strptime(timestamp, TIME_FORMAT).replace(tzinfo=UTC).timestamp() - now_s
    except ValueError:
        raise Ec2Error("AuthFailure", "X-Amz-Date must be a time such as 20300131T235959Z") from None
    if abs(ahead_s) > SKEW_S:
        raise Ec2Error("RequestExpired", f"the request time differs from the server's by {ahead_s:+.0f} s")
    if "host" not in names or found["scope"][:8] != timestamp[:8]:
        raise Ec2Error("AuthFailure", "the signature must cover the Host header and have the date of the request")
    signed = [(name, headers.get(name, "")) for name in names]
    canonical = canonical_request("POST", target, signed, hashlib.sha256(body).hexdigest())
    return Claim(found["key"], found["region"], found["scope"], timestamp, found["signature"], canonical)


async def read_key(client: Client, connect: Connect | None, key_id: str) -> AccessKey | None:
    """Read an access key from the store that holds LightningStor's metadata. It is never cached."""
    name = ACCESS_KEYS + key_id.encode()
    if (link := (await client.get(STORE_LINK)).first) is None:
        stored = (await client.get(name)).first
    elif connect is None:
        raise Ec2Error("AuthFailure", "the access keys are in a separate store, which this server cannot reach")
    else:
        async with connect(msgspec.json.decode(link.value, type=_StoreLink).endpoints) as separate:
            stored = (await separate.get(name)).first
    return None if stored is None else msgspec.json.decode(stored.value, type=AccessKey)


def identify(claim: Claim, key: AccessKey | None, verifier: Verifier) -> Caller:
    """Return the IAM user who has signed a request. Raises `Ec2Error`."""
    if key is None or not same(
        Signer(key.secret, claim.timestamp, claim.scope).request(claim.canonical), claim.signature
    ):
        raise Ec2Error("AuthFailure", "the access key does not exist, or the signature does not match its secret")
    try:
        verifier.check_reviewed()
    except Suspended as suspended:
        raise Ec2Error("Unavailable", str(suspended)) from None
    if key.iam_since_s is None:
        raise Ec2Error("AuthFailure", f"this access key belongs to no IAM user; {_HINT}")
    if key.policies:  # They restrict the key in terms that mean nothing here, and must not be ignored.
        raise Ec2Error("AuthFailure", f"an access key with an S3 policy is valid for S3 only; {_HINT}")
    if "ec2" not in key.services:
        allow = f"an administrator can run: plasma s3 user set {key.id} --service s3 --service ec2"
        raise Ec2Error("AuthFailure", f"this access key is valid for S3 only; {allow}")
    user = verifier.directory.users.get(key.user)
    if user is None or user.created_s != key.iam_since_s or user.disabled:
        raise Ec2Error("AuthFailure", "the user of this access key is disabled or has been deleted")
    return Caller(name=user.name, token_id=key.id)
