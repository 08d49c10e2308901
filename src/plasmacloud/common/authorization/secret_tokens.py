"""Random tokens that are looked up: API tokens of machines, and refresh tokens.

``KIND_ID_SECRET``: the ID finds the record, which has a digest of the secret. The kind lets scanners find lost ones.
"""

import hashlib
import hmac
import re
import secrets
from typing import Final, NamedTuple

API: Final = "plasma-api"
REFRESH: Final = "plasma-refresh"

_FORM: Final = re.compile(r"(plasma-api|plasma-refresh)_([0-9a-f]{24})_([0-9a-f]{64})")


_SECRETS: Final = re.compile(r"(plasma-(?:api|refresh)_[0-9a-f]{1,24})_\w+|eyJ[\w-]+\.[\w-]+\.[\w-]*")
"""These, and JSON Web Tokens."""


def without_secrets(text: str) -> str:
    """For logs: users put tokens where something else belongs."""
    return _SECRETS.sub(lambda found: f"{found[1] or 'a token'}…", text)


class SecretToken(NamedTuple):
    """Taken apart."""

    kind: str
    id: str
    secret: str

    def __str__(self) -> str:
        return f"{self.kind}_{self.id}_{self.secret}"

    def __repr__(self) -> str:
        return f"SecretToken({self.kind}, {self.id})"

    @property
    def digest(self) -> str:
        """The secret has 256 random bits, so that no slow hash is needed."""
        return hashlib.sha256(self.secret.encode()).hexdigest()

    def fits(self, digest: str) -> bool:
        """In constant time."""
        return hmac.compare_digest(self.digest, digest)


def make_token(kind: str, token_id: str = "") -> SecretToken:
    """A new one, or a new secret for an ID."""
    return SecretToken(kind, token_id or secrets.token_hex(12), secrets.token_hex(32))


def parse_token(text: str, kind: str) -> SecretToken | None:
    """None: it is not one of this kind."""
    found = _FORM.fullmatch(text)
    return SecretToken(*found.groups()) if found and found[1] == kind else None
