"""Multipart uploads. Completing one moves no bytes: its parts become the manifest of a version, in one transaction."""

import contextlib
import hashlib
import os
from collections.abc import AsyncIterator
from itertools import pairwise
from typing import Final
from urllib.parse import quote, urlencode
from xml.etree.ElementTree import Element

from msgspec.structs import replace

from plasmacloud.base.keys import prefix_end
from plasmacloud.client import delete, put
from plasmacloud.common.s3_protocol.documents import fields
from plasmacloud.lightningstor import records
from plasmacloud.lightningstor.api import checksums, conditions, sse
from plasmacloud.lightningstor.api.acls import with_grants
from plasmacloud.lightningstor.api.authorization import as_upload_headers, authorize
from plasmacloud.lightningstor.api.bodies import MOST_BYTES, Digests, declared_bytes, payload, read_document
from plasmacloud.lightningstor.api.listings import person
from plasmacloud.lightningstor.api.object_headers import draft_of, with_default_retention, written_headers
from plasmacloud.lightningstor.api.object_reads import bytes_of, copy_source
from plasmacloud.lightningstor.api.object_writes import store_blob
from plasmacloud.lightningstor.api.request import S3Request
from plasmacloud.lightningstor.encryption import read_data
from plasmacloud.lightningstor.errors import S3Error
from plasmacloud.lightningstor.http.exchange import Response
from plasmacloud.lightningstor.metadata.limits import weight
from plasmacloud.lightningstor.metadata.object_change import ObjectChange
from plasmacloud.lightningstor.records import Blob, Part, Upload, Version, decode_part, now_ms, pack, part_key
from plasmacloud.lightningstor.rules.values import integer, iso_time, malformed, read_xml
from plasmacloud.lightningstor.sites.precedence import MARK
from plasmacloud.rpc.bulk import Bytes

_MOST_PARTS: Final = 10_000
_LEAST_BYTES: Final = 5 << 20


async def create_upload(request: S3Request) -> Response:
    """Handle CreateMultipartUpload. The ID starts with a timestamp, so that a key's uploads sort by age."""
    algorithm = checksums.algorithm_of(request.headers)
    kinds = checksums.TYPES.get(algorithm, ("",))
    kind = request.headers.get("x-amz-checksum-type", kinds[0]).upper()
    if kind not in kinds:
        raise S3Error("InvalidRequest", f"checksum type {kind} is invalid with {algorithm or 'no algorithm'}")
    draft = await with_grants(request, draft_of(request))
    upload = Upload(replace(draft, algorithm=algorithm, modified_ms=now_ms()), request.user, kind)
    upload_id = f"{now_ms():012x}{os.urandom(10).hex()}"

    async def decide(change: ObjectChange) -> None:
        change.metadata += weight(request.key, draft)
        change.ops.append(put(records.upload_key(request.bucket_name, request.key, upload_id), pack(upload)))

    await request.change(request.key, decide)
    headers = {"x-amz-checksum-algorithm": algorithm, "x-amz-checksum-type": kind} if algorithm else {}
    result = fields(Bucket=request.bucket_name, Key=request.key, UploadId=upload_id)
    return request.xml("InitiateMultipartUploadResult", result, headers=headers | sse.response_headers(request, draft))


async def upload_part(request: S3Request) -> Response:
    """Handle UploadPart and UploadPartCopy. A part replaces an earlier one with the same number."""
    number = integer(request.query.get("partNumber", ""), "partNumber", 1, _MOST_PARTS)
    draft = _existing(await _authorize(request)).draft
    wanted, sent, data_key = draft.algorithm, checksums.algorithm_of(request.headers), sse.data_key(request, draft)
    if wanted and sent and wanted != sent:
        raise S3Error("InvalidRequest", f"the parts of this upload must use {wanted}, not {sent}")
    data: AsyncIterator[Bytes]
    if copied := "x-amz-copy-source" in request.headers:
        _, _, source = await copy_source(request)
        span = conditions.copied_range(request.headers.get("x-amz-copy-source-range"), source.size)
        source_key = sse.data_key(request, source, sse.COPY_SOURCE)
        digests, data = Digests(wanted, {}), await bytes_of(request, source, *span, source_key)
        size_bytes = span[1] - span[0]
    else:
        digests, data = Digests(wanted or sent, request.headers), payload(request)
        size_bytes = declared_bytes(request)
    key = part_key(request.query["uploadId"], number)

    async def decide(change: ObjectChange, blob: Blob) -> Part:
        _existing(await change.read(_key(request)))
        if (before := await change.read(key)) is not None:
            change.discard(decode_part(before).blob)
        etag = sse.etag(draft, data_key, digests.md5.hexdigest())
        part = Part(number, blob, digests.checksum.text() if wanted else "", etag, now_ms())
        if MARK in draft.headers and change.head and not change.keeps_head:  # The source may not have needed parts.
            change.credit = replace(change.credit, size=min(change.credit.size, -change.head.size))
        change.adopt(blob)
        change.ops.append(put(key, pack(part)))
        return part

    request.answer |= sse.response_headers(request, draft)
    async with request.kept_alive() if copied else contextlib.nullcontext():
        part = await store_blob(request, digests, data, decide, data_key, size_bytes=size_bytes, part=key)
    if copied:
        return request.xml("CopyPartResult", fields(**_part_fields(part, wanted)))
    checksum = checksums.as_headers(digests.checksum.algorithm, digests.checksum.text())
    return request.reply(headers={"ETag": f'"{part.etag}"', **checksum})


async def complete_upload(request: S3Request) -> Response:
    """Handle CompleteMultipartUpload. A retry gets the same response while that version is the newest."""
    record = await _authorize(request)
    listed = read_xml(await read_document(request, 4 << 20, own_checksum=False), "CompleteMultipartUpload").findall(
        "Part"
    )
    if not listed:
        raise malformed("no parts are listed")
    upload_id = request.query["uploadId"]
    manifest_key = records.MANIFESTS + upload_id.encode()
    algorithm, _, checksum = request.headers.get(checksums.WHOLE_OBJECT, "").partition(":")
    verified = await _verify_whole(request, _existing(record), algorithm, checksum) if algorithm and record else None

    async def decide(change: ObjectChange) -> Version:
        if upload_id and change.head is not None and change.head.upload_id == upload_id:
            if (stored_manifest := await change.read(manifest_key)) is not None:
                change.ops.append(put(manifest_key, stored_manifest))
            change.update(change.head, change.head)  # the first attempt may have failed to reach the disks
            return change.head
        upload = _existing(await change.read(_key(request)))
        if sse.is_requested(request):  # the customer key is optional here, since no data is read
            sse.data_key(request, upload.draft)
        conditions.check_write(request.headers, change.head)
        uploaded = [records.decode_for_change(each, Part) for each in await change.read_all(part_key(upload_id))]
        stored = {part.number: part for part in uploaded}
        parts = _choose(listed, stored, upload.draft.algorithm)
        for number in stored.keys() - {part.number for part in parts}:
            change.discard(stored[number].blob)
        manifest = pack([Part(part.number, part.blob, part.checksum) for part in parts])
        change.ops += [delete(_key(request)), delete(part_key(upload_id), prefix=True)]
        change.ops.append(put(manifest_key, manifest))
        change.metadata -= weight(request.key, upload.draft)
        version = _assemble(request, upload, parts)
        if algorithm:
            if parts != verified:
                raise S3Error("InvalidPart", f"the listed parts are not those that match {checksums.WHOLE_OBJECT}")
            version = replace(version, algorithm=algorithm, checksum=checksum)
        version = await change.add(with_default_retention(change.bucket, version))
        request.notify(change, "ObjectCreated:CompleteMultipartUpload", version)
        return version

    version = await request.change(request.key, decide)
    result = fields(
        Location=quote(f"/{request.bucket_name}/{request.key}"),
        Bucket=request.bucket_name,
        Key=request.key,
        ETag=f'"{version.etag}"',
        ChecksumType=checksums.type_of(version.checksum) if version.checksum else None,
        **checksums.as_fields(version.algorithm, version.checksum),
    )
    return request.xml("CompleteMultipartUploadResult", result, headers=written_headers(request, version))


async def abort_upload(request: S3Request) -> Response:
    """Handle AbortMultipartUpload. A part still in flight is rejected once it has arrived."""
    if not await request.catalog.abort_upload(request.bucket, request.key, request.query["uploadId"]):
        _existing(None)
    return request.reply(204)


async def list_parts(request: S3Request) -> Response:
    upload, upload_id = await _find(request), request.query["uploadId"]
    marker = min(_MOST_PARTS, integer(request.query.get("part-number-marker") or "0", "part-number-marker"))
    most = min(1000, integer(request.query.get("max-parts", "1000"), "max-parts"))
    found = await request.catalog.client.get(
        part_key(upload_id, marker + 1), range_end=prefix_end(part_key(upload_id)), limit=most + 1
    )
    parts, algorithm = [decode_part(kv.value) for kv in found.kvs[:most]], upload.draft.algorithm
    result = fields(
        Bucket=request.bucket_name,
        Key=request.key,
        UploadId=upload_id,
        Initiator=person(upload.initiator),
        Owner=person(request.bucket.owner),
        StorageClass=upload.draft.storage_class,
        ChecksumAlgorithm=algorithm or None,
        ChecksumType=upload.checksum_type or None,
        PartNumberMarker=marker,
        NextPartNumberMarker=parts[-1].number if parts else marker,
        MaxParts=most,
        IsTruncated=len(found.kvs) > most,
        Part=[
            fields(PartNumber=part.number, Size=part.blob.plain_size, **_part_fields(part, algorithm)) for part in parts
        ],
    )
    return request.xml("ListPartsResult", result)


async def _verify_whole(request: S3Request, upload: Upload, algorithm: str, checksum: str) -> list[Part]:
    """Read an upload's parts back and return them if they match. A SHA cannot be derived from those of the parts."""
    stored = request.catalog.client.scan(part_key(request.query["uploadId"]), prefix=True)
    parts = [decode_part(record.value) async for record in stored]
    size = sum(part.blob.plain_size for part in parts)
    if algorithm not in checksums.TYPES or upload.draft.algorithm or size > MOST_BYTES:
        raise S3Error("InvalidRequest", f"{checksums.WHOLE_OBJECT} is invalid for this upload")
    data = read_data(request.backend.blobs, [part.blob for part in parts], 0, size, sse.data_key(request, upload.draft))
    async with request.kept_alive():
        if await checksums.compute(algorithm, data) != checksum:
            raise S3Error("BadDigest", f"the object does not match its {algorithm}")
    return parts


def _choose(listed: list[Element], stored: dict[int, Part], algorithm: str) -> list[Part]:
    numbers = [integer(each.findtext("PartNumber", ""), "PartNumber") for each in listed]
    if any(first >= second for first, second in pairwise(numbers)):
        raise S3Error("InvalidPartOrder", "parts must be listed in ascending order")
    for number, element in zip(numbers, listed, strict=True):
        part = stored.get(number)
        if part is None or element.findtext("ETag", "").strip().strip('"') != part.etag:
            raise S3Error("InvalidPart", f"there is no part {number} with this ETag")
        if element.findtext(f"Checksum{algorithm}", part.checksum) != part.checksum:
            raise S3Error("InvalidPart", f"part {number} does not match its {algorithm}")
        if part.blob.plain_size < _LEAST_BYTES and number != numbers[-1]:
            raise S3Error("EntityTooSmall", f"part {number} has less than 5 MiB, and is not the last")
    return [stored[number] for number in numbers]


def _assemble(request: S3Request, upload: Upload, parts: list[Part]) -> Version:
    size, algorithm = sum(part.blob.plain_size for part in parts), upload.draft.algorithm
    checksum = checksums.combine(algorithm, upload.checksum_type, parts)
    if checksums.algorithm_of(request.headers) not in ("", algorithm):
        raise S3Error("InvalidRequest", "the upload was not created with this checksum algorithm")
    if request.headers.get(checksums.HEADER + algorithm.lower()) not in (None, checksum, checksum.partition("-")[0]):
        raise S3Error("BadDigest", f"the object does not match its {algorithm}")
    if request.headers.get("x-amz-mp-object-size") not in (None, str(size)):
        raise S3Error("InvalidRequest", f"x-amz-mp-object-size does not match the parts' {size} bytes")
    upload_id = request.query["uploadId"]
    return replace(upload.draft, size=size, etag=multipart_etag(parts), checksum=checksum, upload_id=upload_id)


def multipart_etag(parts: list[Part]) -> str:
    md5 = hashlib.md5(bytes.fromhex("".join(part.etag for part in parts)), usedforsecurity=False).hexdigest()
    return f"{md5}-{len(parts)}"


def _part_fields(part: Part, algorithm: str) -> dict[str, str]:
    checksum = checksums.as_fields(algorithm, part.checksum)
    return {"LastModified": iso_time(part.modified_ms), "ETag": f'"{part.etag}"', **checksum}


def _key(request: S3Request) -> bytes:
    return records.upload_key(request.bucket_name, request.key, request.query["uploadId"])


async def _authorize(request: S3Request) -> bytes | None:
    """Authorize a request that continues an upload by the headers which created it, and return the upload's record."""
    bucket, record = request.bucket, (await request.catalog.read(_key(request))).values.get(_key(request))
    draft = None if record is None else records.decode_upload(record).draft
    if request.head is not None and request.head.upload_id == request.query["uploadId"] != "":
        draft = request.head
    if draft is not None:
        request.implied = as_upload_headers(draft) | {"x-amz-tagging": urlencode(draft.tags)}
    authorize(request, "PutObject", bucket, request.key)
    return record


async def _find(request: S3Request) -> Upload:
    found = (await request.catalog.read(_key(request))).values
    return _existing(found.get(_key(request)))


def _existing(record: bytes | None) -> Upload:
    if record is None:
        raise S3Error("NoSuchUpload", "there is no such upload; it may have been completed or aborted")
    return records.decode_for_change(record, Upload)
