"""Request admission: one store read for access key, bucket and object, then the signature and policy checks.

Plain uploads and listings need not wait for that read. They are checked optimistically against the key and bucket
cached from a recent request, and the transaction that commits or lists verifies that both are unchanged. If either has
changed, or the check fails, the request is checked again after a fresh read, so the cache never decides the outcome.
A bucket with a quota is not cached, because an upload is checked against it before the transaction.
"""

import contextlib
import functools
import time
from typing import Final, NamedTuple

from plasmacloud.lightningstor import records
from plasmacloud.lightningstor.api.authentication import SignatureClaim, find_key, read_claim, stored_key_id, verify
from plasmacloud.lightningstor.api.authorization import authorize, may
from plasmacloud.lightningstor.api.bodies import DECODED_LENGTH
from plasmacloud.lightningstor.api.listings import list_objects
from plasmacloud.lightningstor.api.object_headers import refuse_missing
from plasmacloud.lightningstor.api.object_writes import put_object
from plasmacloud.lightningstor.api.request import OptimisticAdmission, S3Request
from plasmacloud.lightningstor.api.routes import SUBRESOURCES, S3Route, find_route
from plasmacloud.lightningstor.errors import S3Error
from plasmacloud.lightningstor.http.message_head import by_names
from plasmacloud.lightningstor.metadata.limits import has_quota
from plasmacloud.lightningstor.metadata.object_change import ModRevisions, find_version
from plasmacloud.lightningstor.rules.cors import cors_headers
from plasmacloud.lightningstor.rules.values import integer

_REMEMBERED_S: Final = 1.0
_MOST_PRESUMED_BYTES: Final = 1 << 20
"""The most that a just-revoked key can upload before it is rejected. For larger bodies the read is negligible."""
_NOT_PLAIN: Final = (
    "if-",
    "origin",
    "x-amz-copy-source",
    "x-amz-tagging",
    "x-amz-object-lock-",
    "x-amz-grant-",
    "x-amz-server-side-",
)

_decode_bucket: Final = functools.lru_cache(maxsize=64)(records.decode_bucket)


class _Remembered(NamedTuple):
    """A recently read bucket and encoded access key ``record``, with their revisions."""

    revision: int
    bucket: records.Bucket
    record: bytes | None
    mod_revisions: ModRevisions


class S3Admission:
    """Authenticates and authorizes one server's requests. Raises `S3Error` and `ClientError`."""

    def __init__(self) -> None:
        self._remembered: dict[tuple[str, str], _Remembered] = {}  # by access key and bucket
        self._since_s = 0.0

    async def admit(self, request: S3Request) -> S3Route:
        """Check a request and return its route. The handler must confirm `S3Request.presumption` if it is set."""
        claim = read_claim(request)
        if (now_s := time.monotonic()) - self._since_s > _REMEMBERED_S:
            self._remembered, self._since_s = {}, now_s
        if claim is not None and (known := self._remembered.get((claim.access_key, request.bucket_name))):
            with contextlib.suppress(S3Error):
                if _may_presume(request, claim) and (route := find_route(request)).answer in (put_object, list_objects):
                    request.revision, request.found_bucket, request.read_at_s = known.revision, known.bucket, now_s
                    request.presumption = OptimisticAdmission(
                        known.mod_revisions, functools.partial(self._admit_fresh, claim)
                    )
                    request.headers = dict(request.headers)
                    return await _judge(request, claim, known.record, route)
        return await self._admit_fresh(claim, request)

    async def _admit_fresh(self, claim: SignatureClaim | None, request: S3Request) -> S3Route:
        access_key = "" if claim is None else claim.access_key
        request.headers = request.http.headers  # as they were signed: a trailer may have joined the copy
        record, mod_revisions = await load(request, stored_key_id(access_key, "" if claim is None else claim.token))
        if "origin" in request.headers and request.found_bucket and (cors := request.bucket.settings.get("cors")):
            request.answer |= cors_headers(cors, request.headers["origin"], request.http.method, "")
        self._remembered.pop((access_key, request.bucket_name), None)
        route = await _judge(request, claim, record)
        if claim is not None and request.found_bucket is not None and not has_quota(request.found_bucket):
            known = _Remembered(request.revision, request.found_bucket, record, mod_revisions)
            self._remembered[access_key, request.bucket_name] = known
        return route


async def load(request: S3Request, access_key: str) -> tuple[bytes | None, ModRevisions]:
    """Load the bucket and object head into the request.

    Return the access key's record, and the mod revisions of the key and the bucket.
    """
    key, bucket = records.ACCESS_KEYS + access_key.encode()[:256], records.BUCKETS + request.bucket_name.encode()[:64]
    head = records.head_key(request.bucket_name[:64], request.key)
    request.presumption = request.caller = request.found_bucket = None
    request.revision, found, mod_revisions = await request.catalog.read(key, bucket, head)
    request.head_revision, request.read_at_s = mod_revisions.get(head, 0), time.monotonic()
    if bucket in found:
        request.found_bucket = _decode_bucket(found[bucket])
        request.stored_head = found.get(head, b"")
        request.head = records.decode_version(found[head]) if head in found else None
    return found.get(key), ((key, mod_revisions.get(key, 0)), (bucket, mod_revisions.get(bucket, 0)))


async def _judge(
    request: S3Request, claim: SignatureClaim | None, record: bytes | None, route: S3Route | None = None
) -> S3Route:
    if claim is not None:
        await verify(request, claim, find_key(request, claim.access_key, claim.token, record), SUBRESOURCES)
    route = route or find_route(request)
    request.action = route.action
    if route.guarded:
        version = None if route.action in ("PutObject", "DeleteObject") else request.head
        if request.key and "versionId" in request.query:
            names = request.bucket.name, request.key
            version_id = request.query["versionId"]
            version = await find_version(request.catalog.client, request.revision, *names, request.head, version_id)
        is_absent = route.action == "GetObject" and (version is None or version.marker)
        if not (is_absent and may(request, "ListBucket", request.bucket, "")):  # as in S3, a lister gets 404
            authorize(request, route.action, request.bucket, request.key, version)
    if (owner := request.headers.get("x-amz-expected-bucket-owner")) and owner != request.bucket.owner:
        raise S3Error("AccessDenied", "the bucket has another owner")
    refuse_missing(request.headers)
    return route


def _may_presume(request: S3Request, claim: SignatureClaim) -> bool:
    """Return whether a request can be checked twice, and needs no bucket or object state before its transaction."""
    http = request.http
    if claim.presigned or (http.method == "PUT") != bool(request.key) or not _are_plain(*request.headers):
        return False
    if request.headers.get("x-amz-acl", "private") != "private":
        return False
    if http.length is None:  # as boto3 sends over TLS; a body is held to this header
        return integer(request.headers.get(DECODED_LENGTH, ""), DECODED_LENGTH) <= _MOST_PRESUMED_BYTES
    return http.length <= _MOST_PRESUMED_BYTES


@by_names
def _are_plain(*names: str) -> bool:
    """Return whether the headers allow an optimistic check. Without a payload hash, verifying consumes the body."""
    return "x-amz-content-sha256" in names and not any(name.startswith(_NOT_PLAIN) for name in names)
