"""The headers of server-side encryption: SSE-S3 with the servers' master key, and SSE-C with the customer's key."""

import hashlib
import hmac
from base64 import b64decode, b64encode
from typing import Final

from plasmacloud.lightningstor import encryption
from plasmacloud.lightningstor.api.request import S3Backend, S3Request
from plasmacloud.lightningstor.encryption import BY_CUSTOMER, BY_SERVER
from plasmacloud.lightningstor.errors import S3Error, not_implemented
from plasmacloud.lightningstor.http.message_head import by_names
from plasmacloud.lightningstor.records import Version
from plasmacloud.lightningstor.rules.values import malformed, read_xml

SETTING: Final = "encryption"
HEADER: Final = "x-amz-server-side-encryption"
COPY_SOURCE: Final = "x-amz-copy-source-server-side-encryption"
_ALGORITHM: Final = "AES256"


def check_default(text: str) -> None:
    """Validate a bucket's default encryption."""
    rules = read_xml(text, "ServerSideEncryptionConfiguration").findall("Rule")
    if len(rules) != 1 or not (algorithm := rules[0].findtext("ApplyServerSideEncryptionByDefault/SSEAlgorithm")):
        raise malformed("exactly one Rule with an SSEAlgorithm is required")
    if algorithm != _ALGORITHM or rules[0].findtext("ApplyServerSideEncryptionByDefault/KMSMasterKeyID"):
        raise not_implemented(f"default encryption with {algorithm} or a KMS key, only {_ALGORITHM}")
    if {each.text for each in rules[0].iter("EncryptionType")} - {"NONE"}:
        raise not_implemented("BlockedEncryptionTypes; use a bucket policy")


def require_master_key(backend: S3Backend) -> None:
    """Raise `S3Error` unless every server could read what this one encrypts."""
    if not backend.keys.ids:
        raise S3Error("NotImplemented", "SSE-S3 needs a master key; start the servers with --encryption-key-file")
    for server in backend.peers.layout.servers.values():
        if backend.keys.ids[0] not in server.key_ids:
            raise S3Error("ServiceUnavailable", f"{server.name} lacks this server's key in its --encryption-key-file")


def new_sealed_key(request: S3Request) -> bytes:
    """Return the sealed key for a new version, or b"" if neither the request nor the bucket asks for encryption."""
    if not _mentions_encryption(*request.headers) and SETTING not in request.bucket.settings:
        return b""
    algorithm, customer = request.headers.get(HEADER), _customer_key(request, HEADER)
    with_kms = any(f"{HEADER}-{name}" in request.headers for name in ("aws-kms-key-id", "context"))
    if customer is not None and (algorithm is not None or with_kms):
        raise S3Error("InvalidArgument", "a customer key cannot be combined with another kind of encryption")
    if algorithm is not None and algorithm.startswith("aws:kms"):
        raise not_implemented(f"SSE-KMS; use {HEADER}: {_ALGORITHM}")
    if algorithm not in (None, _ALGORITHM) or with_kms:
        raise S3Error("InvalidArgument", f"{HEADER} must be {_ALGORITHM}, without a KMS key")
    if customer is not None:
        return encryption.seal(BY_CUSTOMER, customer)
    if algorithm is None and SETTING not in request.bucket.settings:
        return b""
    require_master_key(request.backend)
    return request.backend.keys.new_sealed_key()


def data_key(request: S3Request, version: Version, prefix: str = HEADER) -> bytes:
    """Return a version's data key, or b"" if it is not encrypted. ``prefix`` selects the customer key's headers."""
    if not version.sealed_key and not _mentions_encryption(*request.headers):
        return b""
    if HEADER in request.headers and request.http.method in ("GET", "HEAD"):
        raise S3Error("InvalidArgument", f"{HEADER} is not allowed in a read")
    customer = _customer_key(request, prefix)
    if (customer is not None) != version.sealed_key.startswith(BY_CUSTOMER):
        said = "needs its customer key" if customer is None else "is not encrypted with a customer key"
        raise S3Error("InvalidRequest", f"the object {said}")
    if customer is None:
        return version.sealed_key and request.backend.keys.unseal(version.sealed_key)
    if (found := encryption.unseal(version.sealed_key, customer)) is None:
        raise S3Error("InvalidArgument", "the object is encrypted with a different customer key")
    return found


def is_unchanged(request: S3Request, source: Version, draft: Version) -> bool:
    """Return whether a copy would be encrypted in its source's format, and under the same master or customer key."""
    same_customer_key = _customer_key(request, HEADER) == _customer_key(request, COPY_SOURCE)
    return same_customer_key and encryption.wrapping_of(source.sealed_key) == encryption.wrapping_of(draft.sealed_key)


def etag(version: Version, key: bytes, md5: str) -> str:
    """Return the ETag of data with this MD5. Under a customer key it must not reveal the plain data's hash."""
    return hmac.new(key, md5.encode(), "sha256").hexdigest()[:32] if version.sealed_key.startswith(BY_CUSTOMER) else md5


def response_headers(request: S3Request, version: Version) -> dict[str, str]:
    """Return the headers that confirm a version's encryption."""
    if not version.sealed_key:
        return {}
    if version.sealed_key.startswith(BY_SERVER):
        return {HEADER: _ALGORITHM}
    md5 = request.headers.get(f"{HEADER}-customer-key-md5")
    return {f"{HEADER}-customer-algorithm": _ALGORITHM} | ({f"{HEADER}-customer-key-MD5": md5} if md5 else {})


def is_requested(request: S3Request) -> bool:
    return _mentions_encryption(*request.headers)


@by_names
def _mentions_encryption(*names: str) -> bool:
    return any(name.startswith((HEADER, COPY_SOURCE)) for name in names)


def _customer_key(request: S3Request, prefix: str) -> bytes | None:
    given = [request.headers.get(f"{prefix}-customer-{name}") for name in ("algorithm", "key", "key-md5")]
    if given == [None] * 3:
        return None
    if not request.client.is_private:
        raise S3Error("InvalidRequest", "a customer key must be sent over HTTPS")
    try:
        key = b64decode(given[1] or "", validate=True)
    except ValueError:
        key = b""
    if given[0] != _ALGORITHM or len(key) != encryption.KEY_BYTES:
        raise S3Error("InvalidArgument", f"a customer key needs the algorithm {_ALGORITHM} and 32 bytes in base64")
    if given[2] != b64encode(hashlib.md5(key, usedforsecurity=False).digest()).decode():
        raise S3Error("InvalidArgument", "the customer key does not match its MD5")
    return key
