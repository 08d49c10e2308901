"""Handlers for the tags, retention and legal hold of an existing version."""

from collections.abc import Callable
from urllib.parse import urlencode

from msgspec.structs import replace

from plasmacloud.common.s3_protocol.documents import fields
from plasmacloud.lightningstor.api.authorization import authorize
from plasmacloud.lightningstor.api.bodies import read_document
from plasmacloud.lightningstor.api.object_headers import future_ms, version_headers
from plasmacloud.lightningstor.api.object_reads import existing, requested_version
from plasmacloud.lightningstor.api.object_writes import bypasses_governance
from plasmacloud.lightningstor.api.request import S3Request
from plasmacloud.lightningstor.errors import S3Error
from plasmacloud.lightningstor.http.exchange import Response
from plasmacloud.lightningstor.metadata.object_change import ObjectChange, find_version, is_retained
from plasmacloud.lightningstor.records import Version
from plasmacloud.lightningstor.rules.object_lock import MODES, require_lock
from plasmacloud.lightningstor.rules.values import iso_time, malformed, read_xml, tags_in

_LOCK = "x-amz-object-lock-"


async def get_tagging(request: S3Request) -> Response:
    version = await requested_version(request)
    tags = fields(Tag=[fields(Key=key, Value=value) for key, value in version.tags.items()])
    return request.xml("Tagging", fields(TagSet=tags), headers=version_headers(request.bucket, version))


async def put_tagging(request: S3Request) -> Response:
    """Handle PutObjectTagging, which replaces all tags."""
    tags = tags_in(read_xml(await read_document(request), "Tagging"))
    await _authorize(request, {"x-amz-tagging": urlencode(tags)})
    return await _update(request, lambda version: replace(version, tags=tags), event="ObjectTagging:Put")


async def delete_tagging(request: S3Request) -> Response:
    return await _update(request, lambda version: replace(version, tags={}), 204, "ObjectTagging:Delete")


async def get_retention(request: S3Request) -> Response:
    """Handle GetObjectRetention. An expired retention is returned too."""
    require_lock(request.bucket)
    version = await requested_version(request)
    if not version.lock_mode:
        raise S3Error("NoSuchObjectLockConfiguration", "this version has no retention")
    return request.xml("Retention", fields(Mode=version.lock_mode, RetainUntilDate=iso_time(version.locked_until_ms)))


async def put_retention(request: S3Request) -> Response:
    """Handle PutObjectRetention. An active retention can only be extended, unless it is bypassed."""
    root = read_xml(await read_document(request), "Retention", "ObjectLockRetention")
    mode, until = root.findtext("Mode", ""), root.findtext("RetainUntilDate", "")
    await _authorize(request, {f"{_LOCK}mode": mode, f"{_LOCK}retain-until-date": until} if until else {})
    require_lock(request.bucket)
    if mode not in (MODES if until else ("",)):
        raise malformed("Retention needs both Mode and RetainUntilDate, or neither")
    until_ms, bypass = future_ms(until), bypasses_governance(request, request.key)

    def retain(version: Version) -> Version:
        if is_retained(version, bypass=bypass) and (mode != version.lock_mode or until_ms < version.locked_until_ms):
            raise S3Error("AccessDenied", "this version is protected by object lock")
        return replace(version, lock_mode=mode, locked_until_ms=until_ms)

    return await _update(request, retain)


async def get_legal_hold(request: S3Request) -> Response:
    """Handle GetObjectLegalHold, which fails if a hold was never set."""
    require_lock(request.bucket)
    if not (status := (await requested_version(request)).legal_hold):
        raise S3Error("NoSuchObjectLockConfiguration", "this version has no legal hold")
    return request.xml("LegalHold", fields(Status=status))


async def put_legal_hold(request: S3Request) -> Response:
    status = read_xml(await read_document(request), "LegalHold", "ObjectLockLegalHold").findtext("Status", "")
    await _authorize(request, {f"{_LOCK}legal-hold": status})
    require_lock(request.bucket)
    if status not in ("ON", "OFF"):
        raise malformed("Status must be ON or OFF")
    return await _update(request, lambda version: replace(version, legal_hold=status))


async def _authorize(request: S3Request, implied: dict[str, str]) -> None:
    """Authorize a request whose body holds values that policy conditions can test."""
    bucket, request.implied = request.bucket, implied
    client, version_id = request.catalog.client, request.query.get("versionId")
    version = await find_version(client, request.revision, bucket.name, request.key, request.head, version_id)
    authorize(request, request.action, bucket, request.key, version)


async def _update(
    request: S3Request, update: Callable[[Version], Version], status: int = 200, event: str = ""
) -> Response:
    version_id = request.query.get("versionId")

    async def decide(change: ObjectChange) -> Version:
        before = existing(change.bucket, await change.find(version_id), version_id)
        authorize(request, request.action, change.bucket, request.key, before)  # It may have been replaced meanwhile.
        change.update(before, version := update(before))
        if event:
            request.notify(change, event, version)
        return version

    version = await request.change(request.key, decide)
    return request.reply(status, version_headers(request.bucket, version))
