"""AWS Signature Version 4, as S3 uses it. Pure.

Paths are encoded once and never normalised: ``a//../b`` is a key like any other.
"""

import functools
import hashlib
import hmac
import re
from collections.abc import Iterable, Mapping
from typing import Final, NamedTuple
from urllib.parse import quote, unquote_to_bytes

ALGORITHM: Final = "AWS4-HMAC-SHA256"
UNSIGNED: Final = "UNSIGNED-PAYLOAD"
EMPTY_SHA256: Final = hashlib.sha256().hexdigest()
TIME_FORMAT: Final = "%Y%m%dT%H%M%SZ"
UNRESERVED: Final = re.compile("[A-Za-z0-9_.~/-]+")
"""Matches a path of unreserved characters and slashes, which needs no encoding."""


def canonical_path(raw: str) -> str:
    """Percent-encode everything except unreserved characters and slashes. An encoded slash stays encoded."""
    if UNRESERVED.fullmatch(raw):
        return raw
    return "/".join(quote(_bytes(segment), safe="") for segment in raw.split("/")) or "/"


def split_query(raw: str) -> list[tuple[bytes, bytes]]:
    """Split a query string into decoded names and values. A plus sign is a space."""
    pairs = (pair.replace("+", " ").partition("=") for pair in raw.split("&") if pair)
    return [(_bytes(name), _bytes(value)) for name, _, value in pairs]


def canonical_query(raw: str) -> str:
    """Return the encoded, sorted query string without ``X-Amz-Signature``."""
    pairs = sorted((quote(name, safe=""), quote(value, safe="")) for name, value in split_query(raw))
    return "&".join(f"{name}={value}" for name, value in pairs if name != "X-Amz-Signature")


def canonical_request(method: str, target: str, headers: Iterable[tuple[str, str]], payload: str) -> str:
    """Build the canonical request from the raw path and query and the signed headers, with lower-case names."""
    path, _, query = target.partition("?")
    ordered = sorted(headers)
    lines = "".join([f"{name}:{_trimmed(value)}\n" for name, value in ordered])
    names = ";".join([name for name, _ in ordered])
    return f"{method}\n{canonical_path(path)}\n{query and canonical_query(query)}\n{lines}\n{names}\n{payload}"


class Signer(NamedTuple):
    """Computes the signatures of one request. ``scope`` is ``DATE/REGION/SERVICE/aws4_request``."""

    secret: str
    timestamp: str
    scope: str

    def sign(self, text: str) -> str:
        """Return the hex signature of a string."""
        keyed = _keyed(self.secret, self.scope).copy()
        keyed.update(text.encode())
        return keyed.hexdigest()

    def request(self, canonical: str) -> str:
        """Return the signature of a canonical request."""
        digest = hashlib.sha256(canonical.encode(errors="surrogateescape")).hexdigest()
        return self.sign(f"{ALGORITHM}\n{self.timestamp}\n{self.scope}\n{digest}")

    def chunk(self, previous: str, sha256: str) -> str:
        """Return the signature of a body chunk, chained to the previous signature."""
        return self.sign(f"{ALGORITHM}-PAYLOAD\n{self.timestamp}\n{self.scope}\n{previous}\n{EMPTY_SHA256}\n{sha256}")

    def trailer(self, previous: str, lines: bytes) -> str:
        """Return the signature of the trailing headers; each of the ``lines`` ends with a line feed."""
        digest = hashlib.sha256(lines).hexdigest()
        return self.sign(f"{ALGORITHM}-TRAILER\n{self.timestamp}\n{self.scope}\n{previous}\n{digest}")

    def authorization(self, access_key: str, method: str, target: str, headers: Mapping[str, str]) -> str:
        """Return the value of an Authorization header that signs all of ``headers``."""
        signature = self.request(canonical_request(method, target, headers.items(), headers["x-amz-content-sha256"]))
        names = ";".join(sorted(headers))
        return f"{ALGORITHM} Credential={access_key}/{self.scope}, SignedHeaders={names}, Signature={signature}"


def same(expected: str, given: str) -> bool:
    """Compare two signatures in constant time."""
    return given.isascii() and hmac.compare_digest(expected, given)


@functools.lru_cache(maxsize=1024)
def _keyed(secret: str, scope: str) -> hmac.HMAC:
    key = f"AWS4{secret}".encode()
    for part in scope.split("/"):
        key = hmac.digest(key, part.encode(), "sha256")
    return hmac.new(key, digestmod="sha256")


def _trimmed(value: str) -> str:
    if " " not in value and "\t" not in value:
        return value
    return " ".join(filter(None, value.replace("\t", " ").split(" ")))


def _bytes(text: str) -> bytes:
    return unquote_to_bytes(text.encode(errors="surrogateescape"))
