"""Backups of a bucket: its settings, and all versions and delete markers with their complete metadata.

The metadata is read from the store each time, because tags, locks and ACLs change without a trace in a listing. Data is
read through S3, unless the previous backup has it. A current object's file is named after its key, and any other
version's is named ``KEY\\0VERSION-ID``.
"""

import contextlib
from collections.abc import AsyncGenerator
from typing import Final

import msgspec
from msgspec.structs import replace

from plasmacloud.backup.chunks.extents import Extent
from plasmacloud.backup.chunks.manifest import CHUNK_BYTES, VERSIONS_LAYOUT, Manifest, StoredFile
from plasmacloud.backup.chunks.reader import ChunkReader
from plasmacloud.backup.chunks.writer import ChunkWriter
from plasmacloud.backup.inventory import object_metadata, read_buckets
from plasmacloud.backup.services.own_s3 import explain_failure, list_versions, own_s3, versions_of_key
from plasmacloud.base.errors import ConfigError
from plasmacloud.base.tls import TlsFiles
from plasmacloud.client import Client
from plasmacloud.common.s3_protocol.accounts import S3Path
from plasmacloud.common.s3_protocol.client import S3Client, S3Failed, cut
from plasmacloud.lightningstor import records
from plasmacloud.lightningstor.encryption import BY_CUSTOMER
from plasmacloud.lightningstor.metadata.limits import check_hold
from plasmacloud.lightningstor.records import Version
from plasmacloud.lightningstor.rules.values import iso_time

_ATTEMPTS: Final = 10
_REPLACED: Final = ("NoSuchKey", "NoSuchVersion", "MethodNotAllowed", "PreconditionFailed", "InvalidRequest")
"""The errors for a version that was deleted or overwritten after the listing."""


class BucketSource:
    """Backs up one bucket."""

    kind = "bucket"

    def __init__(self, name: str, tls: TlsFiles | None) -> None:
        self.below = f"buckets/{name}"
        self._name, self._tls = name, tls

    async def save_chunks(self, client: Client, writer: ChunkWriter) -> Manifest:
        async with object_metadata(client, self._tls) as metadata:
            if (bucket := (await read_buckets(metadata)).get(self._name)) is None:
                raise ConfigError(f"there is no bucket {self._name}", hint="see `plasma s3 bucket list`")
            check_hold(records.decode_state((await metadata.get(records.CATALOG)).first))  # The listing may be partial.
            listing = await list_versions(metadata, self._name)
            if any(key.endswith(f"{self.below}/unfinished/{writer.name}") for key in listing):
                hint = f"run: plasma backup exclude {self.below}"
                raise ConfigError("this bucket is the destination, so it would be copied into itself", hint=hint)
            async with own_s3(metadata, self._tls) as s3:
                copy = _BucketCopy(metadata, s3, writer)
                for key, versions in listing.items():
                    await copy.save_key(S3Path(self._name, key), versions)
        head = Manifest(
            source=self.below,
            layout=VERSIONS_LAYOUT,
            identity=str(bucket.created_ms),
            settings=msgspec.json.encode(replace(bucket, remote=None, site=records.Site())),
            skipped=copy.skipped,
            unreadable=copy.unreadable,
        )
        return await writer.finish(head, copy.files)

    async def try_use(self, client: Client, reader: ChunkReader) -> None:
        """Do nothing: each version was compared with its record while it was read, and no setting blocks a restore."""


class _Replaced(Exception):
    """A version no longer exists."""


class _BucketCopy:
    """Collects the fields of one backup's manifest."""

    def __init__(self, metadata: Client, s3: S3Client, writer: ChunkWriter) -> None:
        self.files: dict[str, StoredFile] = {}
        self.unreadable: dict[str, str] = {}
        self.skipped = 0
        self._metadata, self._s3, self._writer = metadata, s3, writer
        before = {} if writer.base is None or writer.base.is_fragmented else writer.base.files
        self._stored = {(name.partition("\0")[0], file.version): file for name, file in before.items()}

    async def save_key(self, path: S3Path, versions: list[Version]) -> None:
        """Store the versions of one key. If one is replaced meanwhile, the key is listed again."""
        for _ in range(_ATTEMPTS):
            try:
                return await self._save_versions(path, versions)
            except _Replaced:
                versions = await versions_of_key(self._metadata, path)
        self.unreadable[path.key] = "the object is overwritten faster than it can be read"
        return None

    async def _save_versions(self, path: S3Path, versions: list[Version]) -> None:
        files, unreadable = {}, {}
        readable = [each for each in versions if not each.sealed_key.startswith(BY_CUSTOMER)]
        for version in readable:
            name = path.key if version is versions[0] and not version.marker else f"{path.key}\0{version.id}"
            content = f'"{version.etag}" {iso_time(version.modified_ms // 1000 * 1000)}'  # as in a listing
            known = self._stored.get((path.key, content))
            parts = known.parts if known and known.record else await self._parts(version)
            extents = known.extents if known else [] if version.marker else await self._read(path, version)
            if isinstance(extents, str):
                unreadable[name] = extents
                continue
            record = records.pack(replace(version, blob=None, upload_id="", sealed_key=version.sealed_key[:1]))
            files[name] = self._stored[path.key, content] = StoredFile(
                version.size, extents, content, {}, record, parts
            )
        self.files |= files
        self.unreadable |= unreadable
        self.skipped += len(versions) - len(readable)

    async def _parts(self, version: Version) -> list[tuple[int, int]]:
        if not version.upload_id:
            return []
        if (stored := (await self._metadata.get(records.MANIFESTS + version.upload_id.encode())).first) is None:
            raise _Replaced
        return [(part.number, part.blob.plain_size) for part in records.decode_manifest(stored.value)]

    async def _read(self, path: S3Path, version: Version) -> list[Extent] | str:
        """Store a version's data and return its extents, or return why it cannot be read."""
        size_bytes, extents = 0, list[Extent]()
        async with contextlib.aclosing(self._download(path, version)) as pieces:
            while True:
                try:  # A failure of the destination, which may be S3 too, must end the backup instead.
                    piece = await anext(pieces, b"")
                except S3Failed as error:
                    if error.code in _REPLACED:
                        raise _Replaced from None
                    return await explain_failure(self._s3, path, error)
                if not piece:
                    return extents if size_bytes == version.size else "the server sent less data than the object has"
                extents += await self._writer.add(size_bytes, piece)
                size_bytes += len(piece)

    async def _download(self, path: S3Path, version: Version) -> AsyncGenerator[bytes, None]:
        async with self._s3.open("GET", path, b"", {"if-match": f'"{version.etag}"'}, versionId=version.id) as answer:
            async for piece in cut(answer.content.iter_any(), CHUNK_BYTES):
                yield piece
