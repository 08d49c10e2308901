"""The private requests with which `plasma backup` puts back a version exactly as it was, which S3 cannot express.

``PUT ?plasma-restore`` carries the data of a version that was uploaded whole, or nothing for a delete marker. For a
multipart version, ``POST ?plasma-restore`` returns an upload ID for ordinary part uploads, and
``PUT ?plasma-restore=ID`` completes it. The bucket's defaults do not apply, and no events are sent.

A version that comes with its wrapped data key travels as its ciphertext, which ``GET ?plasma-restore`` reads. Each
``PUT`` with such data describes it in `PART_HEADER`, and ``PUT ?plasma-restore=ID`` with that header uploads a part.
"""

import os
from base64 import b64decode
from typing import Final, TypeVar

from msgspec.structs import replace

from plasmacloud.client import delete, put
from plasmacloud.lightningstor import records
from plasmacloud.lightningstor.api import conditions, sse
from plasmacloud.lightningstor.api.bodies import MOST_BYTES, Digests, payload
from plasmacloud.lightningstor.api.multipart import multipart_etag
from plasmacloud.lightningstor.api.object_reads import requested_version
from plasmacloud.lightningstor.api.object_writes import store_blob
from plasmacloud.lightningstor.api.request import S3Request
from plasmacloud.lightningstor.encryption import BY_SERVER
from plasmacloud.lightningstor.errors import S3Error
from plasmacloud.lightningstor.http.exchange import Response
from plasmacloud.lightningstor.metadata.limits import weight
from plasmacloud.lightningstor.metadata.object_change import ObjectChange, is_retained
from plasmacloud.lightningstor.metadata.restoring import (
    PART_HEADER,
    SUBRESOURCE,
    VERSION_HEADER,
    fallback_place,
    place_version,
)
from plasmacloud.lightningstor.records import NULL, Blob, Part, Upload, Version, now_ms, pack
from plasmacloud.lightningstor.rules import object_lock

_MOST_CIPHERTEXT_BYTES: Final = MOST_BYTES + MOST_BYTES // 1024
_T = TypeVar("_T")


async def get_ciphertext(request: S3Request) -> Response:
    """Return the stored bytes of an encrypted version."""
    _authorize(request)
    version = await requested_version(request)
    if not conditions.is_modified(request.headers, version) or not version.sealed_key:
        raise conditions.failed()
    blobs = [part.blob for part in await request.catalog.parts_of(version)]
    if not (size := sum(blob.size for blob in blobs)):
        return request.reply()
    stripes = request.backend.blobs.read(blobs, 0, size)
    return Response(200, request.answer | {"Content-Length": str(size)}, await anext(stripes), stripes)


async def begin_restore(request: S3Request) -> Response:
    draft = replace(_saved_version(request)[0], modified_ms=now_ms())
    upload_id = f"{now_ms():012x}{os.urandom(10).hex()}"

    async def decide(change: ObjectChange) -> None:
        change.metadata += weight(request.key, draft)
        key = records.upload_key(request.bucket_name, request.key, upload_id)
        change.ops.append(put(key, pack(Upload(draft, request.user, ""))))

    await request.change(request.key, decide)
    return request.reply(body=upload_id.encode())


async def restore_version(request: S3Request) -> Response:
    """Commit a version. The answer is PreconditionFailed if the bucket does not need it."""
    saved, is_ciphertext = _saved_version(request)
    digests = Digests("", request.headers)

    async def with_blob(change: ObjectChange, blob: Blob) -> None:
        if blob.plain_size != saved.size or saved.etag not in ("", digests.md5.hexdigest()):
            raise S3Error("BadDigest", "the data does not match the version's size and ETag")
        change.adopt(blob)
        await _add(change, replace(saved, blob=blob, etag=digests.md5.hexdigest()))

    upload_id = request.query[SUBRESOURCE]
    if is_ciphertext and (PART_HEADER in request.headers or not upload_id):
        await _store_ciphertext(request, saved, upload_id)
    elif upload_id:
        await request.change(request.key, lambda change: _complete(change, saved, upload_id, is_ciphertext))
    elif saved.marker:
        await request.change(request.key, lambda change: _add(change, saved))
    else:
        await store_blob(request, digests, payload(request), with_blob, sse.data_key(request, saved))
    return request.reply()


async def _store_ciphertext(request: S3Request, saved: Version, upload_id: str) -> None:
    """Store a whole encrypted version, or one of its parts. Its tags authenticate the data whenever it is read."""
    part = _decode_header(request, PART_HEADER, Part)
    part_key = records.part_key(upload_id, part.number)

    async def decide(change: ObjectChange, written: Blob) -> None:
        if written.size != part.blob.size:
            raise S3Error("BadDigest", "the ciphertext does not match its size")
        change.adopt(blob := replace(written, tag_bytes=part.blob.tag_bytes, original_id=part.blob.encrypted_as))
        if not upload_id:
            await _add(change, replace(saved, blob=blob))
            return
        await _read_draft(change, upload_id)
        if (before := await change.read(part_key)) is not None:
            change.discard(records.decode_part(before).blob)
        change.ops.append(put(part_key, pack(Part(part.number, blob, part.checksum, modified_ms=now_ms()))))

    digests = Digests("", request.headers, _MOST_CIPHERTEXT_BYTES)
    await store_blob(request, digests, payload(request, _MOST_CIPHERTEXT_BYTES), decide, b"")


def _authorize(request: S3Request) -> None:
    if request.caller is None or not request.caller.for_backup:
        raise S3Error("AccessDenied", "only plasma backup may restore versions or read ciphertext")


def _decode_header(request: S3Request, name: str, kind: type[_T]) -> _T:
    try:
        return records.decode_for_change(b64decode(request.headers.get(name, "")), kind)
    except ValueError:
        raise S3Error("InvalidArgument", f"{name} is missing or invalid") from None


def _saved_version(request: S3Request) -> tuple[Version, bool]:
    """Authorize the request, and return its version and whether the data is ciphertext. SSE-S3 plaintext gets a key."""
    _authorize(request)
    saved = _decode_header(request, VERSION_HEADER, Version)
    if saved.legal_hold == "ON" or is_retained(saved, bypass=False):
        object_lock.require_lock(request.bucket)
    is_ciphertext = saved.sealed_key not in (b"", BY_SERVER)
    if saved.sealed_key.startswith(BY_SERVER):
        sse.require_master_key(request.backend)
        if is_ciphertext:
            request.backend.keys.unseal(saved.sealed_key)  # Without its master key, the version would be unreadable.
        else:
            saved = replace(saved, sealed_key=request.backend.keys.new_sealed_key())
    return replace(saved, blob=None, upload_id="", shared=False), is_ciphertext


async def _read_draft(change: ObjectChange, upload_id: str) -> Version:
    if (record := await change.read(records.upload_key(change.bucket.name, change.key, upload_id))) is None:
        raise S3Error("NoSuchUpload", "the upload has been completed or aborted")
    return records.decode_for_change(record, Upload).draft


async def _complete(change: ObjectChange, saved: Version, upload_id: str, is_ciphertext: bool) -> None:
    upload_key, parts_key = records.upload_key(change.bucket.name, change.key, upload_id), records.part_key(upload_id)
    draft = await _read_draft(change, upload_id)
    parts = [records.decode_for_change(each, records.Part) for each in await change.read_all(parts_key)]
    etag = saved.etag if is_ciphertext else multipart_etag(parts)  # It needs the data key.
    if sum(part.blob.plain_size for part in parts) != saved.size or saved.etag not in ("", etag):
        raise S3Error("BadDigest", "the parts do not match the version's size and ETag")
    manifest = pack([Part(part.number, part.blob, part.checksum) for part in parts])
    change.ops += [
        delete(upload_key),
        delete(parts_key, prefix=True),
        put(records.MANIFESTS + upload_id.encode(), manifest),
    ]
    change.metadata -= weight(change.key, draft)
    await _add(change, replace(saved, upload_id=upload_id, sealed_key=draft.sealed_key, etag=etag))


async def _add(change: ObjectChange, saved: Version) -> None:
    existing = [await change.find(each) for each in (None, NULL, saved.place, fallback_place(saved.place))]
    version = place_version(saved, list(filter(None, existing)), versioned=bool(change.bucket.versioning))
    if version is None:
        raise S3Error("PreconditionFailed", "the bucket already has this object")
    if version.place:
        change.insert(version)
    else:
        await change.add(version)
