"""GetObject, HeadObject and GetObjectAttributes; and the source of a copy."""

from collections.abc import AsyncGenerator
from urllib.parse import parse_qsl

from plasmacloud.common.s3_protocol.documents import Xml, fields
from plasmacloud.lightningstor import records
from plasmacloud.lightningstor.api import checksums, conditions, sse
from plasmacloud.lightningstor.api.authorization import authorize
from plasmacloud.lightningstor.api.object_headers import read_headers, version_headers
from plasmacloud.lightningstor.api.request import S3Request, split_path
from plasmacloud.lightningstor.data.stripes import STRIPE_BYTES
from plasmacloud.lightningstor.encryption import read_data
from plasmacloud.lightningstor.errors import S3Error, no_such_bucket
from plasmacloud.lightningstor.http.exchange import Response
from plasmacloud.lightningstor.metadata.manifests import Manifest
from plasmacloud.lightningstor.metadata.object_change import find_version
from plasmacloud.lightningstor.records import Bucket, Version
from plasmacloud.lightningstor.rules.values import integer
from plasmacloud.rpc.bulk import Bytes


def existing(bucket: Bucket, version: Version | None, version_id: str | None) -> Version:
    """Return the version, or raise `S3Error` if it is missing or a delete marker."""
    if version is None:
        raise S3Error("NoSuchKey" if version_id is None else "NoSuchVersion", "there is no such object")
    if version.marker:
        code = "NoSuchKey" if version_id is None else "MethodNotAllowed"
        raise S3Error(code, "the object was deleted", version_headers(bucket, version))
    return version


async def requested_version(request: S3Request) -> Version:
    """Return the version that a request addresses."""
    bucket, version_id = request.bucket, request.query.get("versionId")
    client, found = request.catalog.client, request.head
    if version_id is not None:
        found = await find_version(client, request.revision, bucket.name, request.key, found, version_id)
    return existing(bucket, found, version_id)


async def copy_source(request: S3Request) -> tuple[str, str, Version]:
    """Return the bucket, key and version of a copy's source, after checking permission and preconditions."""
    path, _, query = request.headers["x-amz-copy-source"].partition("?")
    (name, key), version_id = split_path(path), dict(parse_qsl(query)).get("versionId")
    if not key:
        raise S3Error("InvalidArgument", "x-amz-copy-source must be BUCKET/KEY")
    bucket_key, head_key = records.BUCKETS + name.encode(), records.head_key(name, key)
    revision, found, _ = await request.catalog.read(bucket_key, head_key)
    if bucket_key not in found:
        raise no_such_bucket(name)
    bucket = records.decode_bucket(found[bucket_key])
    head = records.decode_version(found[head_key]) if head_key in found else None
    version = await find_version(request.catalog.client, revision, name, key, head, version_id)
    authorize(request, "GetObject" if version_id is None else "GetObjectVersion", bucket, key, version)
    version = existing(bucket, version, version_id)
    if not conditions.is_modified(request.headers, version, "x-amz-copy-source-"):
        raise conditions.failed()
    if bucket.versioning:
        request.answer["x-amz-copy-source-version-id"] = version.id
    return name, key, version


async def bytes_of(
    request: S3Request, version: Version, start: int, end: int, data_key: bytes
) -> AsyncGenerator[Bytes, None]:
    """Return a generator of the version's bytes from ``start`` to ``end``, one stripe at a time."""
    manifest = await request.catalog.manifest_of(version)
    return read_data(request.backend.blobs, *manifest.locate(start, end), data_key)


async def get_object(request: S3Request) -> Response:
    version = await requested_version(request)
    data_key, headers = sse.data_key(request, version), read_headers(request, version)
    if not conditions.is_modified(request.headers, version):
        return request.reply(304, headers)
    span = conditions.requested_range(request.headers, version)
    checksum = "" if span else version.checksum
    if "partNumber" in request.query:
        if span is not None:
            raise S3Error("InvalidRequest", "Range and partNumber cannot be combined")
        manifest = await request.catalog.manifest_of(version)
        span, checksum = _part(manifest, integer(request.query["partNumber"], "partNumber", 1, 10_000))
        headers |= {"x-amz-mp-parts-count": str(len(manifest.parts))} if version.upload_id else {}
    if checksum and request.headers.get("x-amz-checksum-mode") == "ENABLED":
        headers |= checksums.as_headers(version.algorithm, checksum)
        headers["x-amz-checksum-type"] = checksums.type_of(version.checksum)
    start, end = span or (0, version.size)
    status, headers["Content-Length"] = 200, str(end - start)
    if span and end > start:
        status, headers["Content-Range"] = 206, f"bytes {start}-{end - 1}/{version.size}"
    if request.http.method == "HEAD" or start == end:
        return request.reply(status, headers)
    if version.blob is not None and not span and end <= STRIPE_BYTES and not data_key:
        stripe = await request.backend.blobs.read_stripe(version.blob, 0)
        return Response(status, request.answer | headers, stripe)
    stripes = await bytes_of(request, version, start, end, data_key)
    return Response(status, request.answer | headers, await anext(stripes), stripes)


def _part(manifest: Manifest, number: int) -> tuple[tuple[int, int], str]:
    if number > len(manifest.parts):
        raise S3Error("InvalidPartNumber", f"the object has {len(manifest.parts)} parts")
    return (manifest.offsets[number - 1], manifest.offsets[number]), manifest.parts[number - 1].checksum


async def get_attributes(request: S3Request) -> Response:
    version = await requested_version(request)
    sse.data_key(request, version)
    checksum = checksums.as_fields(version.algorithm, version.checksum.partition("-")[0])
    known = {
        "ETag": version.etag,
        "Checksum": fields(**checksum, ChecksumType=checksums.type_of(version.checksum)) if checksum else None,
        "ObjectParts": await _parts_attribute(request, version) if version.upload_id else None,
        "StorageClass": version.storage_class,
        "ObjectSize": version.size,
    }
    asked = request.headers.get("x-amz-object-attributes", "").replace(" ", "").split(",")
    if set(asked) - known.keys():
        raise S3Error("InvalidArgument", f"x-amz-object-attributes must list some of {', '.join(known)}")
    headers = version_headers(request.bucket, version) | {
        "Last-Modified": read_headers(request, version)["Last-Modified"]
    }
    return request.xml("GetObjectAttributesResponse", fields(**{name: known[name] for name in asked}), headers=headers)


async def _parts_attribute(request: S3Request, version: Version) -> Xml:
    parts = await request.catalog.parts_of(version)
    marker = integer(request.headers.get("x-amz-part-number-marker", "0"), "x-amz-part-number-marker")
    most = min(1000, integer(request.headers.get("x-amz-max-parts", "1000"), "x-amz-max-parts"))
    left = [part for part in parts if part.number > marker]
    return fields(
        PartsCount=len(parts),
        PartNumberMarker=marker,
        NextPartNumberMarker=max((part.number for part in left[:most]), default=marker),
        MaxParts=most,
        IsTruncated=len(left) > most,
        Part=[
            fields(
                PartNumber=part.number,
                Size=part.blob.plain_size,
                **checksums.as_fields(version.algorithm, part.checksum),
            )
            for part in left[:most]
        ],
    )
