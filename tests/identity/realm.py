"""An in-memory IAM installation: its records, a cache that can become stale, and signed tokens."""

import json
from base64 import urlsafe_b64encode
from typing import Any

import msgspec
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec

from plasmacloud.client import KeyValue
from plasmacloud.iam.plans import Plan
from plasmacloud.iam.signing import new_key
from plasmacloud.identity import records
from plasmacloud.identity.access_tokens import AUDIENCE, LIFETIME_S, Claims, sign
from plasmacloud.identity.directory import Directory, read_directory
from plasmacloud.identity.records import Binding, PublicKey, Realm, Role, Served, SigningKey, User
from plasmacloud.identity.verifier import Verifier

NOW_S = 1_800_000_000.0
ISSUER = "urn:plasma:iam:here"


def encoded(data: bytes) -> str:
    return urlsafe_b64encode(data).rstrip(b"=").decode()


class Installation:
    """The user ann is an operator of the project shop. ``age_s`` is the time since the cache was last confirmed."""

    def __init__(self) -> None:
        self.found: dict[str, bytes] = {}
        self.revision = 1
        self.age_s = 0.0
        self.now_s = NOW_S
        self.key = new_key(signs_from_s=0.0)
        self.write(self.key)
        self.write({records.REALM: Realm(issuer=ISSUER), records.SERVED: Served(at_s=NOW_S)})
        self.write({records.USERS + "ann": User(name="ann", epoch="e1")})
        self.give("ann", "shop", Role.OPERATOR)
        self.verifier = Verifier(self, now=lambda: self.now_s)

    @property
    def view(self) -> dict[str, KeyValue]:
        return {key: KeyValue(key.encode(), value, 1, self.revision, 1, 0) for key, value in self.found.items()}

    @property
    def directory(self) -> Directory:
        return read_directory(self.found)

    def write(self, plan: Plan) -> None:
        if set(plan) != {records.SERVED}:
            self.revision += 1
            self.found[records.CHANGES] = b"{}"
        for key, record in plan.items():
            self.found.pop(key, None)
            if record is not None:
                self.found[key] = msgspec.json.encode(record)

    def give(self, subject: str, project: str, role: Role) -> None:
        binding = Binding(project=project, subject=subject, role=role)
        self.write({binding.key: binding})

    def token(self, **changed: Any) -> str:
        """Return a valid token for ann, with the given claims overridden."""
        return self.signed(msgspec.to_builtins(self.claims()) | changed)

    def claims(self) -> Claims:
        now_s = int(self.now_s)
        return Claims(
            iss=ISSUER, sub="ann", aud=AUDIENCE, iat=now_s, nbf=now_s, exp=now_s + LIFETIME_S, jti="t1", epoch="e1"
        )

    def signed(self, claims: dict[str, Any]) -> str:
        return sign(msgspec.convert(claims, Claims), self.public.kid, self.private)

    @property
    def public(self) -> PublicKey:
        return next(record for record in self.key.values() if isinstance(record, PublicKey))

    @property
    def private(self) -> ec.EllipticCurvePrivateKey:
        pem = next(record.pem for record in self.key.values() if isinstance(record, SigningKey))
        key = serialization.load_pem_private_key(pem.encode(), None)
        assert isinstance(key, ec.EllipticCurvePrivateKey)
        return key

    def with_header(self, **changed: Any) -> str:
        """A token whose header was changed after it was signed."""
        _, body, signature = self.token().split(".")
        header = {"alg": "ES256", "typ": "at+jwt", "kid": self.public.kid} | changed
        return ".".join((encoded(json.dumps(header).encode()), body, signature))
