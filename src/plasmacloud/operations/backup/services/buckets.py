"""Backups of the current objects of a bucket, with their headers, tags and locks, through the public S3 API.

An object whose ETag and modification time are unchanged is not read again. Noncurrent versions are not backed up.
"""

import contextlib
import secrets
import ssl
from collections.abc import AsyncIterator
from datetime import UTC, datetime
from typing import Final
from urllib.parse import quote, unquote_plus, urlencode

import msgspec

from plasmacloud.base.errors import ConfigError, StorageError
from plasmacloud.base.tls import ClientTls, TlsFiles
from plasmacloud.client import Client
from plasmacloud.common.s3_protocol.accounts import S3Account, S3Path
from plasmacloud.common.s3_protocol.client import S3Client, S3Failed, cut
from plasmacloud.common.s3_protocol.documents import parse
from plasmacloud.lightningstor import records
from plasmacloud.lightningstor.metadata.catalog import Catalog
from plasmacloud.lightningstor.operations import read_layout
from plasmacloud.lightningstor.rules.policies import CANNED
from plasmacloud.operations.backup.chunks.manifest import CHUNK_BYTES, Manifest, StoredFile
from plasmacloud.operations.backup.chunks.reader import ChunkReader
from plasmacloud.operations.backup.chunks.writer import ChunkWriter
from plasmacloud.operations.backup.inventory import object_metadata, read_buckets

_KEY_LEASE_S: Final = 60
_UNTIL: Final = "x-amz-object-lock-retain-until-date"
_KEPT: Final = (
    "cache-control",
    "content-disposition",
    "content-encoding",
    "content-language",
    "content-type",
    "expires",
    "x-amz-meta-",
    "x-amz-object-lock-",
    "x-amz-storage-class",
)


class BucketSource:
    """Backs up one bucket."""

    kind = "bucket"

    def __init__(self, name: str, tls: TlsFiles | None) -> None:
        self.below = f"buckets/{name}"
        self._name, self._tls = name, tls

    async def save_chunks(self, client: Client, writer: ChunkWriter) -> Manifest:
        async with object_metadata(client, self._tls) as metadata:
            bucket = (await read_buckets(metadata)).get(self._name)
        if bucket is None:
            raise ConfigError(f"there is no bucket {self._name}", hint="see `plasma s3 bucket list`")
        before = {} if writer.base is None or writer.base.is_fragmented else writer.base.files
        files, skipped = {}, 0
        async with _own_s3(client, self._tls) as s3:
            listed = [each async for each in _list(s3, self._name)]
            if any(key.endswith(f"{self.below}/unfinished/{writer.name}") for key, _ in listed):
                hint = f"run: plasma backup exclude {self.below}"
                raise ConfigError("this bucket is the destination, so it would be copied into itself", hint=hint)
            for key, version in listed:
                path, known = S3Path(self._name, key), before.get(key)
                try:
                    if known is None or known.version != version:
                        files[key] = await _save_object(s3, path, version, writer)
                    else:
                        files[key] = known
                except S3Failed as error:
                    if error.code == "InvalidRequest":  # it is encrypted with a key that only its client has
                        skipped += 1
                    elif error.code != "NoSuchKey":  # it was deleted after the listing
                        raise
        settings = msgspec.json.encode(msgspec.structs.replace(bucket, remote=None))
        head = Manifest(source=self.below, identity=str(bucket.created_ms), settings=settings, skipped=skipped)
        return await writer.finish(head, files)

    async def try_use(self, client: Client, reader: ChunkReader) -> None:
        """Do nothing: an object is only its bytes."""


async def restore_objects(client: Client, reader: ChunkReader, name: str, tls: TlsFiles | None) -> int:
    """Upload the backed-up objects that the bucket lacks, and return their number. Raises `PlasmaError`.

    A missing bucket is created with its backed-up owner and settings. Existing objects are never overwritten.
    """
    bucket = msgspec.structs.replace(records.decode_bucket(reader.manifest.settings), name=name)
    async with object_metadata(client, tls) as metadata:
        if name not in await read_buckets(metadata):
            await Catalog(metadata, records.OPERATOR).create_bucket(bucket)
    async with _own_s3(client, tls) as s3:
        there = {key async for key, _ in _list(s3, name)}
        wanted = {key: file for key, file in reader.manifest.files.items() if key not in there}
        for each, file in sorted(wanted.items(), key=lambda item: [extent[2:] for extent in item[1].extents[:1]]):
            await s3.upload(S3Path(name, each), reader.read(each), file.size_bytes, _still_valid(file.headers))
    return len(wanted)


async def _save_object(s3: S3Client, path: S3Path, version: str, writer: ChunkWriter) -> StoredFile:
    size_bytes, extents = 0, []
    async with s3.open("GET", path) as answer:
        headers = {name.lower(): value for name, value in answer.headers.items()}
        async for piece in cut(answer.content.iter_any(), CHUNK_BYTES):
            extents += await writer.add(size_bytes, piece)
            size_bytes += len(piece)
    kept = {name: value for name, value in headers.items() if name.startswith(_KEPT)}
    if headers.get("x-amz-server-side-encryption"):
        kept["x-amz-server-side-encryption"] = headers["x-amz-server-side-encryption"]
    if "x-amz-tagging-count" in headers:
        tags = parse(await s3.ask("GET", path, tagging="")).iterfind("TagSet/Tag")
        pairs = [(tag.findtext("Key", ""), tag.findtext("Value", "")) for tag in tags]
        kept["x-amz-tagging"] = urlencode(pairs, quote_via=quote)
    return StoredFile(size_bytes, extents, version, kept)


def _still_valid(headers: dict[str, str]) -> dict[str, str]:
    """Drop a retention period that has ended, which S3 would refuse."""
    if _UNTIL in headers and datetime.fromisoformat(headers[_UNTIL]) <= datetime.now(UTC):
        return {name: value for name, value in headers.items() if name not in (_UNTIL, "x-amz-object-lock-mode")}
    return headers


async def _list(s3: S3Client, bucket: str) -> AsyncIterator[tuple[str, str]]:
    """Yield each object's key, and a text that changes when it is overwritten."""
    query = {"list-type": "2", "encoding-type": "url"}
    while True:
        page = parse(await s3.ask("GET", S3Path(bucket), b"", None, **query))
        for entry in page.iterfind("Contents"):
            yield unquote_plus(entry.findtext("Key", "")), f"{entry.findtext('ETag')} {entry.findtext('LastModified')}"
        if not (token := page.findtext("NextContinuationToken")):
            return
        query["continuation-token"] = token


@contextlib.asynccontextmanager
async def _own_s3(client: Client, tls: TlsFiles | None) -> AsyncIterator[S3Client]:
    """Connect to the cluster's S3 service with an access key that expires when this process ends."""
    key = records.AccessKey(
        id=f"PL{secrets.token_hex(9).upper()}",
        secret=secrets.token_hex(20),
        user="plasma-backup",
        policies={"readwrite": CANNED["readwrite"]},
    )
    context = ssl.create_default_context() if tls is None else ClientTls(tls, protocols=("http/1.1",)).context
    async with object_metadata(client, tls) as metadata, metadata.lease(_KEY_LEASE_S) as lease:
        server = next(iter((await read_layout(metadata)).servers.values()), None)
        if server is None:
            raise StorageError("no S3 server is running", hint="see `plasma s3 status`")
        await metadata.put(records.ACCESS_KEYS + key.id.encode(), msgspec.json.encode(key), lease=lease.id)
        account = S3Account(endpoint=server.url, access_key=key.id, secret_key=key.secret)
        async with S3Client(account, internal=context) as s3:
            yield s3
