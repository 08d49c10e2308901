"""Handlers that list objects, versions and incomplete multipart uploads."""

import contextlib
import functools
import itertools
import time
from collections.abc import Callable
from typing import Final, cast
from urllib.parse import quote

from plasmacloud.common.s3_protocol.documents import Xml, escape, fields
from plasmacloud.common.s3_protocol.signing import UNRESERVED
from plasmacloud.lightningstor import records
from plasmacloud.lightningstor.api.request import S3Request
from plasmacloud.lightningstor.errors import S3Error
from plasmacloud.lightningstor.http.exchange import Response
from plasmacloud.lightningstor.metadata.listing import PresumptionFailed, Rows, walk, walk_versions
from plasmacloud.lightningstor.records import Version, decode_listed, decode_summary
from plasmacloud.lightningstor.rules.values import integer, iso_time

_MINUTES: Final = [f"{hour:02d}:{minute:02d}:" for hour in range(24) for minute in range(60)]
_SECONDS: Final = [f"{second:02d}.000Z</LastModified>" for second in range(60)]
"""Lookup tables, because `time.strftime` for each key would take a fifth of a page's time."""


class _ListQuery:
    """The query parameters that all three listings share."""

    def __init__(self, request: S3Request, limit: str) -> None:
        query = request.query
        self.prefix, self.delimiter = query.get("prefix", ""), query.get("delimiter", "")
        self.most = min(1000, integer(query.get(limit) or "1000", limit))
        self._request = request
        self._encoding = query.get("encoding-type") or None
        if self._encoding not in (None, "url") or "\0" in self.prefix:
            raise S3Error("InvalidArgument", "encoding-type must be url, and the prefix must not contain NUL")
        self.encode = quote if self._encoding else escape

    def text(self, text: str | None) -> Xml | None:
        return None if text is None else Xml(self.encode(text))

    def echo(self, prefixes: list[str], *, truncated: bool) -> Xml:
        return fields(
            Prefix=self.text(self.prefix),
            Delimiter=self.text(self.delimiter or None),
            EncodingType=self._encoding,
            IsTruncated=truncated,
            CommonPrefixes=[fields(Prefix=self.text(each)) for each in prefixes],
        )

    async def page(self, base: bytes, start: str, *, hide_markers: bool = False) -> tuple[Rows, bool]:
        """Return one page of rows, and whether more follow."""
        presumption = self._request.presumption
        rows = await walk(
            self._request.catalog.client,
            base,
            prefix=self.prefix,
            delimiter=self.delimiter,
            start=start,
            limit=self.most + 1,
            revision=self._request.revision,
            visible=(lambda value: not decode_summary(value).marker) if hide_markers else None,
            presumed=() if presumption is None else presumption.mod_revisions,
        )
        more = 0 < self.most < len(rows.keys)
        del rows.keys[self.most :], rows.values[self.most :]
        return rows, more


def person(user: str) -> Xml:
    """Return the content of an Owner, Initiator or Grantee element."""
    return fields(ID=user, DisplayName=user)


async def list_objects(request: S3Request) -> Response:
    if request.presumption is not None:
        with contextlib.suppress(PresumptionFailed, S3Error):
            return await _list_objects(request)
        await request.presumption.readmit(request)
    return await _list_objects(request)


async def _list_objects(request: S3Request) -> Response:
    bucket, query, asked = request.bucket, request.query, _ListQuery(request, "max-keys")
    second, token = query.get("list-type") == "2", query.get("continuation-token")
    after = query.get("start-after" if second else "marker", "")
    if second and token:
        try:
            after = bytes.fromhex(token).decode()
        except ValueError:
            raise S3Error("InvalidArgument", "invalid continuation token") from None
    rows, more = await asked.page(records.head_key(bucket.name), after + "\0", hide_markers=bool(bucket.versioning))
    if second:
        position = fields(
            KeyCount=len(rows.keys),
            StartAfter=asked.text(query.get("start-after")),
            ContinuationToken=token,
            NextContinuationToken=rows.keys[-1].encode().hex() if more else None,
        )
    else:
        position = fields(Marker=asked.text(after), NextMarker=asked.text(rows.keys[-1]) if more else None)
    owner = fields(Owner=person(bucket.owner)) if not second or query.get("fetch-owner") == "true" else ""
    keys, values, prefixes = *rows, []
    if asked.delimiter:
        prefixes = [key for key, value in zip(*rows, strict=True) if value is None]
        keys, values = list(itertools.compress(keys, values)), list(filter(None, values))
    contents = _contents(keys, cast(list[bytes], values), asked.encode, owner)
    name = fields(Name=bucket.name, MaxKeys=asked.most)
    return request.xml("ListBucketResult", name, position, asked.echo(prefixes, truncated=more), contents)


def _contents(keys: list[str], values: list[bytes], encode: Callable[[str], str], owner: str) -> Xml:
    """Render the Contents elements, column by column to create the fewest strings. There are no delete markers."""
    versions = decode_listed(values)
    end = f"</Size><StorageClass>STANDARD</StorageClass>{owner}</Contents>"
    parts = ["<Contents><Key>", "", "</Key>", "", '<ETag>"', "", '"</ETag><Size>', "", end] * len(keys)
    parts[1::9] = keys if UNRESERVED.fullmatch("".join(keys)) else map(encode, keys)
    seconds = [each.modified_ms // 1000 for each in versions]
    parts[3::9] = map({second: _modified(second) for second in set(seconds)}.__getitem__, seconds)
    parts[5::9] = [each.etag for each in versions]
    parts[7::9] = [f"{each.size}" for each in versions]
    if records.STORAGE_CLASS.encode() in b"".join(values):
        parts[8::9] = [end.replace("STANDARD", records.decode_version(each).storage_class, 1) for each in values]
    return Xml("".join(parts))


async def list_versions(request: S3Request) -> Response:
    """Handle ListObjectVersions. Each key's versions are listed newest first."""
    bucket, asked = request.bucket, _ListQuery(request, "max-keys")
    after = request.query.get("key-marker", ""), request.query.get("version-id-marker", "")
    if after[1] and not after[0]:
        raise S3Error("InvalidArgument", "version-id-marker needs key-marker")
    rows = await walk_versions(
        request.catalog.client,
        bucket.name,
        prefix=asked.prefix,
        delimiter=asked.delimiter,
        after=after,
        limit=asked.most + 1,
        revision=request.revision,
    )
    rows, more = rows[: asked.most], 0 < asked.most < len(rows)
    content = [fields(Name=bucket.name, MaxKeys=asked.most, KeyMarker=asked.text(after[0]), VersionIdMarker=after[1])]
    if more:  # the marker is the version's position, which stays valid if it is deleted
        key, last, _ = rows[-1]
        content.append(fields(NextKeyMarker=asked.text(key), NextVersionIdMarker=last and last.place))
    owner = person(bucket.owner)
    for key, version, newest in rows:
        if version is not None:
            entry = Xml(
                fields(Key=asked.text(key), VersionId=version.id, IsLatest=newest, Owner=owner) + _facts(version)
            )
            content.append(fields(DeleteMarker=entry) if version.marker else fields(Version=entry))
    echo = asked.echo([key for key, version, _ in rows if version is None], truncated=more)
    return request.xml("ListVersionsResult", echo, *content)


async def list_uploads(request: S3Request) -> Response:
    """Handle ListMultipartUploads. Each key's uploads are listed oldest first."""
    bucket, asked = request.bucket, _ListQuery(request, "max-uploads")
    key, upload_id = request.query.get("key-marker", ""), request.query.get("upload-id-marker", "")
    content = [fields(Bucket=bucket.name, MaxUploads=asked.most, KeyMarker=asked.text(key), UploadIdMarker=upload_id)]
    rows, more = await asked.page(records.upload_key(bucket.name), f"{key}\0{upload_id}\0" if upload_id else key + "\1")
    for name, value in zip(*rows, strict=True):
        key, _, upload_id = name.partition("\0")
        if value is not None:
            upload = records.decode_upload(value)
            entry = fields(
                Key=asked.text(key),
                UploadId=upload_id,
                Initiator=person(upload.initiator),
                Owner=person(bucket.owner),
                StorageClass=upload.draft.storage_class,
                Initiated=iso_time(upload.draft.modified_ms),
            )
            content.append(fields(Upload=entry))
    if more:
        content.append(fields(NextKeyMarker=asked.text(key), NextUploadIdMarker=upload_id))
    echo = asked.echo([name for name, value in zip(*rows, strict=True) if value is None], truncated=more)
    return request.xml("ListMultipartUploadsResult", echo, *content)


def _modified(second: int) -> str:
    """Render LastModified in whole seconds, because clients compare it with the Last-Modified header."""
    return f"{_day(second // 86_400)}{_MINUTES[second // 60 % 1440]}{_SECONDS[second % 60]}"


@functools.lru_cache(maxsize=4096)
def _day(number: int) -> str:
    return time.strftime("<LastModified>%Y-%m-%dT", time.gmtime(number * 86_400))


def _facts(version: Version) -> str:
    modified = _modified(version.modified_ms // 1000)
    if version.marker:
        return modified
    size = f"<Size>{version.size}</Size><StorageClass>{version.storage_class}</StorageClass>"
    return f'{modified}<ETag>"{version.etag}"</ETag>{size}'
