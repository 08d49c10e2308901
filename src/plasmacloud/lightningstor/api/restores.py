"""The private requests with which `plasma backup` puts back a version exactly as it was, which S3 cannot express.

``PUT ?plasma-restore`` carries the data of a version that was uploaded whole, or nothing for a delete marker. For a
multipart version, ``POST ?plasma-restore`` returns an upload ID for ordinary part uploads, and
``PUT ?plasma-restore=ID`` completes it. The bucket's defaults do not apply, and no events are sent.
"""

import os
from base64 import b64decode

from msgspec.structs import replace

from plasmacloud.client import delete, put
from plasmacloud.lightningstor import records
from plasmacloud.lightningstor.api import sse
from plasmacloud.lightningstor.api.bodies import Digests, payload
from plasmacloud.lightningstor.api.multipart import multipart_etag
from plasmacloud.lightningstor.api.object_writes import store_blob
from plasmacloud.lightningstor.api.request import S3Request
from plasmacloud.lightningstor.errors import S3Error
from plasmacloud.lightningstor.http.exchange import Response
from plasmacloud.lightningstor.metadata.limits import weight
from plasmacloud.lightningstor.metadata.object_change import ObjectChange, is_retained
from plasmacloud.lightningstor.metadata.restoring import SUBRESOURCE, VERSION_HEADER, fallback_place, place_version
from plasmacloud.lightningstor.records import NULL, Blob, Part, Upload, Version, now_ms, pack
from plasmacloud.lightningstor.rules import object_lock


async def begin_restore(request: S3Request) -> Response:
    draft = replace(_saved_version(request), modified_ms=now_ms())
    upload_id = f"{now_ms():012x}{os.urandom(10).hex()}"

    async def decide(change: ObjectChange) -> None:
        change.metadata += weight(request.key, draft)
        key = records.upload_key(request.bucket_name, request.key, upload_id)
        change.ops.append(put(key, pack(Upload(draft, request.user, ""))))

    await request.change(request.key, decide)
    return request.reply(body=upload_id.encode())


async def restore_version(request: S3Request) -> Response:
    """Commit a version. The answer is PreconditionFailed if the bucket does not need it."""
    saved = _saved_version(request)
    digests = Digests("", request.headers)

    async def with_blob(change: ObjectChange, blob: Blob) -> None:
        if blob.plain_size != saved.size or saved.etag not in ("", digests.md5.hexdigest()):
            raise S3Error("BadDigest", "the data does not match the version's size and ETag")
        change.adopt(blob)
        await _add(change, replace(saved, blob=blob, etag=digests.md5.hexdigest()))

    if upload_id := request.query[SUBRESOURCE]:
        await request.change(request.key, lambda change: _complete(change, saved, upload_id))
    elif saved.marker:
        await request.change(request.key, lambda change: _add(change, saved))
    else:
        await store_blob(request, digests, payload(request), with_blob, sse.data_key(request, saved))
    return request.reply()


def _saved_version(request: S3Request) -> Version:
    """Authorize the request and return its version, with a new data key if it was encrypted."""
    if request.caller is None or not request.caller.for_backup:
        raise S3Error("AccessDenied", "only plasma backup may restore versions")
    try:
        saved = records.decode_for_change(b64decode(request.headers.get(VERSION_HEADER, "")), Version)
    except ValueError:
        raise S3Error("InvalidArgument", f"{VERSION_HEADER} is missing or invalid") from None
    if saved.legal_hold == "ON" or is_retained(saved, bypass=False):
        object_lock.require_lock(request.bucket)
    if saved.sealed_key:
        sse.require_master_key(request.backend)
        saved = replace(saved, sealed_key=request.backend.keys.new_sealed_key())
    return replace(saved, blob=None, upload_id="", shared=False)


async def _complete(change: ObjectChange, saved: Version, upload_id: str) -> None:
    upload_key, parts_key = records.upload_key(change.bucket.name, change.key, upload_id), records.part_key(upload_id)
    if (record := await change.read(upload_key)) is None:
        raise S3Error("NoSuchUpload", "the upload has been completed or aborted")
    draft = records.decode_for_change(record, Upload).draft
    parts = [records.decode_for_change(each, records.Part) for each in await change.read_all(parts_key)]
    if sum(part.blob.plain_size for part in parts) != saved.size or saved.etag not in ("", multipart_etag(parts)):
        raise S3Error("BadDigest", "the parts do not match the version's size and ETag")
    manifest = pack([Part(part.number, part.blob, part.checksum) for part in parts])
    change.ops += [
        delete(upload_key),
        delete(parts_key, prefix=True),
        put(records.MANIFESTS + upload_id.encode(), manifest),
    ]
    change.metadata -= weight(change.key, draft)
    await _add(change, replace(saved, upload_id=upload_id, sealed_key=draft.sealed_key, etag=multipart_etag(parts)))


async def _add(change: ObjectChange, saved: Version) -> None:
    existing = [await change.find(each) for each in (None, NULL, saved.place, fallback_place(saved.place))]
    version = place_version(saved, list(filter(None, existing)), versioned=bool(change.bucket.versioning))
    if version is None:
        raise S3Error("PreconditionFailed", "the bucket already has this object")
    if version.place:
        change.insert(version)
    else:
        await change.add(version)
