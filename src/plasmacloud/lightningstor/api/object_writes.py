"""PutObject, CopyObject, DeleteObject and DeleteObjects."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import TypeVar
from xml.etree.ElementTree import Element

from msgspec.structs import replace

from plasmacloud.client import ClientError, Txn
from plasmacloud.common.s3_protocol.documents import Xml, fields
from plasmacloud.lightningstor.api import checksums, conditions, sse
from plasmacloud.lightningstor.api.acls import with_grants
from plasmacloud.lightningstor.api.authorization import authorize, may
from plasmacloud.lightningstor.api.bodies import MOST_BYTES, Digests, declared_bytes, payload, read_document
from plasmacloud.lightningstor.api.object_headers import (
    draft_of,
    version_headers,
    with_default_retention,
    written_headers,
)
from plasmacloud.lightningstor.api.object_reads import bytes_of, copy_source
from plasmacloud.lightningstor.api.request import S3Request, check_key
from plasmacloud.lightningstor.api.reservations import reserving
from plasmacloud.lightningstor.encryption import Encryptor
from plasmacloud.lightningstor.errors import S3Error, not_implemented
from plasmacloud.lightningstor.http.exchange import Response
from plasmacloud.lightningstor.metadata.object_change import ObjectChange, move_to_trash
from plasmacloud.lightningstor.metadata.quotas import Reservation
from plasmacloud.lightningstor.records import STORAGE_CLASS, Blob, Trash, Version
from plasmacloud.lightningstor.rules.values import iso_time, malformed, read_xml
from plasmacloud.lightningstor.sites.precedence import portable_headers
from plasmacloud.rpc.bulk import Bytes

T = TypeVar("T")


class _EncryptionEnabled(S3Error):
    """The bucket got default encryption after an optimistic admission, so the data must be stored again."""


async def store_blob(
    request: S3Request,
    digests: Digests,
    data: AsyncIterator[Bytes],
    decide: Callable[[ObjectChange, Blob], Awaitable[T]],
    data_key: bytes,
    *,
    size_bytes: int = 0,
    part: bytes | None = None,
) -> T:
    """Reserve space for a version or a ``part``, write its data, and commit its metadata.

    Data beyond the announced ``size_bytes`` is reserved before each stripe. If the commit definitely fails, the data
    is moved to the trash.
    """
    async with reserving(request, size_bytes, part) as reservation:
        return await _write_and_commit(request, digests, data, decide, data_key, reservation)


async def _write_and_commit(
    request: S3Request,
    digests: Digests,
    data: AsyncIterator[Bytes],
    decide: Callable[[ObjectChange, Blob], Awaitable[T]],
    data_key: bytes,
    reservation: Reservation | None,
) -> T:
    async def finish() -> T:
        blob = await writer.finish()
        if encryptor is not None:
            blob = replace(blob, tag_bytes=encryptor.tag_bytes)

        def settle(change: ObjectChange) -> Awaitable[T]:
            if reservation is not None:
                reservation.settle(change)
            return decide(change, blob)

        return await _commit(request, settle, encrypted=bool(data_key))

    writer = request.backend.blobs.begin()
    encryptor = Encryptor(data_key, writer.id) if data_key else None
    try:
        async for piece in data:
            digests.update(piece)
            has_stripe = writer.add(piece if encryptor is None else encryptor.update(piece))
            if reservation is not None:
                await reservation.cover(digests.size if has_stripe else 0)
            if has_stripe:
                await writer.write_stripes()
        digests.verify()
        if reservation is not None:
            await reservation.cover(digests.size)
        if encryptor is not None and writer.add(encryptor.finish()):
            await writer.write_stripes()
        return await (request.backend.writers.run(finish) if writer.is_small else finish())
    except S3Error as error:
        if error.code != "InternalError":
            with contextlib.suppress(ClientError):
                await request.catalog.client.txn(Txn().then(move_to_trash(Trash([writer.id], []))), timeout=0.5)
        raise


async def _commit(request: S3Request, decide: Callable[[ObjectChange], Awaitable[T]], *, encrypted: bool) -> T:
    """Commit a change. An optimistic admission gets one attempt; if that fails, the request is admitted afresh."""
    if (presumption := request.presumption) is not None:
        untried = [presumption.mod_revisions]

        def decide_once(change: ObjectChange) -> Awaitable[T]:
            if not untried:
                raise S3Error("OperationAborted", "the access key, bucket or object changed concurrently")
            change.presumed = untried.pop()
            return decide(change)

        try:
            return await request.change(request.key, decide_once, request.recent_head)
        except S3Error as error:
            if error.status >= 500:
                raise
        await presumption.readmit(request)
        if not encrypted and sse.SETTING in request.bucket.settings:
            raise _EncryptionEnabled("OperationAborted", "the bucket's encryption changed concurrently")
    return await request.change(request.key, decide, request.recent_head)


async def store_object(
    request: S3Request, draft: Version, digests: Digests, data: AsyncIterator[Bytes], how: str, size_bytes: int = 0
) -> Version:
    """Store the data as the newest version, if the request's preconditions hold at commit time.

    ``how`` names the event: Put, Post or Copy.
    """
    draft, data_key = await with_grants(request, draft), sse.data_key(request, draft)

    async def decide(change: ObjectChange, blob: Blob) -> Version:
        conditions.check_write(request.headers, change.head)
        change.adopt(blob)
        etag, checksum = sse.etag(draft, data_key, digests.md5.hexdigest()), digests.checksum
        version = replace(
            draft, size=blob.plain_size, blob=blob, etag=etag, algorithm=checksum.algorithm, checksum=checksum.text()
        )
        version = await change.add(with_default_retention(change.bucket, version))
        request.notify(change, f"ObjectCreated:{how}", version)
        return version

    return await store_blob(request, digests, data, decide, data_key, size_bytes=size_bytes)


async def put_object(request: S3Request) -> Response:
    if "partNumber" in request.query or "versionId" in request.query:
        raise S3Error("InvalidArgument", "partNumber needs an uploadId, and versionId is not allowed in PUT")
    if "x-amz-copy-source" in request.headers:
        return await _copy_object(request)
    if "content-length" not in request.headers and "transfer-encoding" not in request.headers:
        raise S3Error("MissingContentLength", "the Content-Length header is required")
    digests = Digests(checksums.algorithm_of(request.headers), request.headers)
    draft = draft_of(request)
    conditions.check_write(request.headers, request.head)  # before the body is asked for
    if request.presumption is None:
        version = await store_object(request, draft, digests, payload(request), "Put", declared_bytes(request))
    else:
        body = [piece async for piece in payload(request)]  # it is small
        try:
            version = await store_object(request, draft, digests, _replay(body), "Put", sum(map(len, body)))
        except _EncryptionEnabled:
            digests = Digests(digests.checksum.algorithm, {})
            version = await store_object(request, draft_of(request), digests, _replay(body), "Put", sum(map(len, body)))
    headers = written_headers(request, version) | checksums.as_headers(version.algorithm, version.checksum)
    return request.reply(headers=headers)


async def _replay(pieces: list[bytes]) -> AsyncIterator[bytes]:
    for piece in pieces:
        yield piece


async def _copy_object(request: S3Request) -> Response:
    bucket, key, source = await copy_source(request)
    draft, algorithm = draft_of(request), checksums.algorithm_of(request.headers)
    metadata, tagging = (request.headers.get(f"x-amz-{name}-directive", "COPY") for name in ("metadata", "tagging"))
    if {metadata, tagging} - {"COPY", "REPLACE"}:
        raise S3Error("InvalidArgument", "a metadata or tagging directive must be COPY or REPLACE")
    onto_itself = (bucket, key) == (request.bucket_name, request.key) and "?" not in request.headers[
        "x-amz-copy-source"
    ]
    if (
        onto_itself
        and metadata == "COPY"
        and not (algorithm or draft.sealed_key or sse.is_requested(request) or STORAGE_CLASS in request.headers)
    ):
        raise S3Error("InvalidRequest", "copying an object onto itself must change its metadata, class or encryption")
    if source.size > MOST_BYTES:
        raise S3Error("InvalidRequest", "an object over 5 GiB must be copied with a multipart upload")
    copied = portable_headers(source)
    copied |= {name: value for name, value in draft.headers.items() if name == STORAGE_CLASS}
    draft = replace(
        draft,
        headers=copied if metadata == "COPY" else draft.headers,
        tags=(source if tagging == "COPY" else draft).tags,
    )
    conditions.check_write(request.headers, request.head)
    source_key, version = sse.data_key(request, source, sse.COPY_SOURCE), None
    request.answer |= sse.response_headers(request, draft)
    if (
        source.has_data_of(request.head)
        and _has_checksum(source, algorithm)
        and sse.is_unchanged(request, source, draft)
    ):
        version = await _replace_metadata(request, source, draft)
    if version is None:
        data = await bytes_of(request, source, 0, source.size, source_key)
        async with request.kept_alive(new_version=True):
            digests = Digests(algorithm or source.algorithm, {})
            version = await store_object(request, draft, digests, data, "Copy", source.size)
    checksum = checksums.as_fields(version.algorithm, version.checksum)
    result = fields(LastModified=iso_time(version.modified_ms), ETag=f'"{version.etag}"', **checksum)
    return request.xml("CopyObjectResult", result, headers=written_headers(request, version))


def _has_checksum(source: Version, algorithm: str) -> bool:
    """Return whether a version already has the checksum that a copy asks for, if it asks for one."""
    is_full = checksums.type_of(source.checksum) == checksums.FULL_OBJECT
    return not algorithm or (algorithm == source.algorithm and is_full)


async def _replace_metadata(request: S3Request, source: Version, draft: Version) -> Version | None:
    """Copy the current version onto itself without moving its data. Return None if the data must be copied."""
    draft = await with_grants(request, draft)

    async def decide(change: ObjectChange) -> Version | None:
        conditions.check_write(request.headers, change.head)
        if not source.has_data_of(change.head) or (change.keeps_head and not request.bucket.versioning):
            return None
        if reservation is not None:
            reservation.settle(change)
        version = await change.add_with_current_data(with_default_retention(change.bucket, draft))
        request.notify(change, "ObjectCreated:Copy", version)
        return version

    async with reserving(request, source.size if request.bucket.versioning else 0) as reservation:
        version = await request.change(request.key, decide)
        if version is None and reservation is not None:
            await reservation.release()
    return version


def bypasses_governance(request: S3Request, key: str) -> bool:
    """Return whether the caller asks to bypass governance retention and is allowed to."""
    asked = request.headers.get("x-amz-bypass-governance-retention", "").lower() == "true"
    return asked and may(request, "BypassGovernanceRetention", request.bucket, key)


async def delete_object(request: S3Request) -> Response:
    """Handle DeleteObject. Deleting a missing object succeeds, unless the request names an ETag."""
    wanted = (
        request.headers.get(name) for name in ("if-match", "x-amz-if-match-size", "x-amz-if-match-last-modified-time")
    )
    version = await _delete(request, request.key, request.query.get("versionId"), conditions.DeleteConditions(*wanted))
    return request.reply(204, None if version is None else version_headers(request.bucket, version))


async def delete_objects(request: S3Request) -> Response:
    """Handle DeleteObjects. Each key is deleted separately and gets its own result."""
    if request.caller is None and "policy" not in request.bucket.settings and not request.bucket.grants:
        authorize(request, "DeleteObject", request.bucket, "")
    root = read_xml(await read_document(request, 2 << 20), "Delete")
    wanted, quiet = root.findall("Object"), root.findtext("Quiet") == "true"
    if not 0 < len(wanted) <= 1000 or not all(each.findtext("Key") for each in wanted):
        raise malformed("Delete must list 1 to 1000 keys")

    async def one(element: Element) -> Xml:
        key, version_id = element.findtext("Key", ""), element.findtext("VersionId") or None
        try:
            if unknown := {child.tag for child in element} - {"Key", "VersionId", "ETag", "Size", "LastModifiedTime"}:
                raise not_implemented(f"{min(unknown)} as a condition")
            authorize(request, "DeleteObjectVersion" if version_id else "DeleteObject", request.bucket, check_key(key))
            wanted = conditions.DeleteConditions(*map(element.findtext, ("ETag", "Size", "LastModifiedTime")))
            version = await _delete(request, key, version_id, wanted)
        except S3Error as error:
            return fields(Error=fields(Key=key, VersionId=version_id, Code=error.code, Message=str(error)))
        marker = {"DeleteMarker": True, "DeleteMarkerVersionId": version.id} if version and version.marker else {}
        return fields(Deleted=None if quiet else fields(Key=key, VersionId=version_id, **marker))

    return request.xml("DeleteResult", *await asyncio.gather(*map(one, wanted)))


async def _delete(
    request: S3Request, key: str, version_id: str | None, wanted: conditions.DeleteConditions
) -> Version | None:
    """Delete a key or version, and return the removed version or the new delete marker."""

    async def decide(change: ObjectChange) -> Version | None:
        version = await change.find(version_id)
        if version_id is None and wanted.etags is not None:  # Only one of two clients may claim an object.
            if version is None:
                raise S3Error("NoSuchKey", "there is no such object")
            if version.marker:
                raise conditions.failed()
        if version is not None and not wanted.hold(version):
            raise conditions.failed()
        if version_id is None:
            marker = await change.delete_current()
            if subject := marker or version:
                request.notify(change, f"ObjectRemoved:{'DeleteMarkerCreated' if marker else 'Delete'}", subject)
            return marker
        if version is not None:
            await change.remove(version, bypass=bypasses_governance(request, key))
            request.notify(change, "ObjectRemoved:Delete", version)
        return version

    return await request.change(key, decide)
