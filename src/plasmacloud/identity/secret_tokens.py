"""Opaque random tokens: API tokens, refresh tokens and sign-in links.

The format is ``KIND_ID_SECRET``. The ID locates the record, which holds a digest of the secret. The kind prefix lets
secret scanners find leaked tokens.
"""

import hashlib
import hmac
import re
import secrets
from typing import Final, NamedTuple

API: Final = "plasma-api"
REFRESH: Final = "plasma-refresh"
LINK: Final = "plasma-link"

_FORM: Final = re.compile(r"(plasma-api|plasma-refresh|plasma-link)_([0-9a-f]{24})_([0-9a-f]{64})")
_FAMILY_DIGITS: Final = 32

_SECRETS: Final = re.compile(r"(plasma-(?:api|refresh|link)_[0-9a-f]{1,24})_\w+|eyJ[\w-]+\.[\w-]+\.[\w-]*")
"""Matches opaque tokens and JSON Web Tokens."""


def without_secrets(text: str) -> str:
    """Redact tokens from text that will be logged, since users sometimes put them in the wrong field."""
    return _SECRETS.sub(lambda found: f"{found[1] or 'a token'}…", text)


class SecretToken(NamedTuple):
    """A parsed opaque token."""

    kind: str
    id: str
    secret: str

    def __str__(self) -> str:
        return f"{self.kind}_{self.id}_{self.secret}"

    def __repr__(self) -> str:
        return f"SecretToken({self.kind}, {self.id})"

    @property
    def digest(self) -> str:
        """The SHA-256 of the secret. With 256 random bits, a slow hash is unnecessary."""
        return hashlib.sha256(self.secret.encode()).hexdigest()

    def fits(self, digest: str) -> bool:
        """Compare the secret with a stored digest in constant time."""
        return hmac.compare_digest(self.digest, digest)

    @property
    def family(self) -> str:
        """The SHA-256 of the half of the secret that this token shares with all its successors."""
        return hashlib.sha256(self.secret[:_FAMILY_DIGITS].encode()).hexdigest()

    def successor(self) -> "SecretToken":
        """Generate the next token of this family. The other half of its secret has 128 new random bits."""
        return self._replace(secret=self.secret[:_FAMILY_DIGITS] + secrets.token_hex(16))


def make_token(kind: str, token_id: str = "") -> SecretToken:
    """Generate a token, or a new secret for an existing ID."""
    return SecretToken(kind, token_id or secrets.token_hex(12), secrets.token_hex(32))


def parse_token(text: str, kind: str) -> SecretToken | None:
    """Parse a token, returning None if the text is not a token of this kind."""
    found = _FORM.fullmatch(text)
    return SecretToken(*found.groups()) if found and found[1] == kind else None
