"""Backups of a bucket: its settings, and all versions and delete markers with their complete metadata.

The metadata is read from the store each time, because tags, locks and ACLs change without a trace in a listing. Data is
read through S3, unless the previous backup has it. A current object's file is named after its key, and any other
version's is named ``KEY\\0VERSION-ID``. Only its client can decrypt an SSE-C object, so its ciphertext is stored.
The same is done for SSE-S3 objects at a destination without a key, so their restore needs the master key.
"""

import contextlib
import itertools
from collections.abc import AsyncGenerator, Mapping
from typing import Final

import msgspec
from msgspec.structs import replace

from plasmacloud.backup.chunks.extents import Extent
from plasmacloud.backup.chunks.manifest import CHUNK_BYTES, VERSIONS_LAYOUT, Manifest, StoredFile
from plasmacloud.backup.chunks.reader import ChunkReader
from plasmacloud.backup.chunks.writer import ChunkWriter
from plasmacloud.backup.inventory import object_metadata, read_buckets
from plasmacloud.backup.services.own_s3 import (
    OBJECTS_AT_ONCE,
    SMALL_BYTES,
    explain_failure,
    list_versions,
    own_s3,
    versions_of_key,
)
from plasmacloud.base.errors import ConfigError
from plasmacloud.base.tasks import overlapped
from plasmacloud.base.tls import TlsFiles
from plasmacloud.client import Client
from plasmacloud.common.s3_protocol.accounts import S3Path
from plasmacloud.common.s3_protocol.client import S3Client, S3Failed, cut
from plasmacloud.control.cluster_level import allows
from plasmacloud.lightningstor import records
from plasmacloud.lightningstor.encryption import BY_CUSTOMER, BY_SERVER, wrapping_of
from plasmacloud.lightningstor.metadata.limits import check_hold
from plasmacloud.lightningstor.metadata.restoring import SUBRESOURCE
from plasmacloud.lightningstor.operations import read_layout
from plasmacloud.lightningstor.records import Part, Version
from plasmacloud.lightningstor.rules.values import iso_time

_ATTEMPTS: Final = 10
_REPLACED: Final = ("NoSuchKey", "NoSuchVersion", "MethodNotAllowed", "PreconditionFailed", "InvalidRequest")
"""The errors for a version that was deleted or overwritten after the listing."""


class BucketSource:
    """Backs up one bucket."""

    kind = "bucket"

    def __init__(self, name: str, tls: TlsFiles | None, *, decrypts: bool = True) -> None:
        self.below = f"buckets/{name}"
        self._name, self._tls, self._decrypts = name, tls, decrypts

    def without_secrets(self) -> "BucketSource":
        return BucketSource(self._name, self._tls, decrypts=False)

    async def save_chunks(self, client: Client, writer: ChunkWriter) -> Manifest:
        async with object_metadata(client, self._tls) as metadata:
            if (bucket := (await read_buckets(metadata)).get(self._name)) is None:
                raise ConfigError(f"there is no bucket {self._name}", hint="see `plasma s3 bucket list`")
            check_hold(records.decode_state((await metadata.get(records.CATALOG)).first))  # The listing may be partial.
            listing = await list_versions(metadata, self._name)
            if any(key.endswith(f"{self.below}/unfinished/{writer.name}") for key in listing):
                hint = f"run: plasma backup exclude {self.below}"
                raise ConfigError("this bucket is the destination, so it would be copied into itself", hint=hint)
            is_encrypted = any(each.sealed_key for each in itertools.chain(*listing.values()))
            has_ciphertext = not is_encrypted or await allows(client, "ciphertext-backups")
            async with own_s3(metadata, self._tls) as s3:
                copy = _BucketCopy(metadata, s3, writer, has_ciphertext=has_ciphertext, decrypts=self._decrypts)
                await copy.save(self._name, listing)
            master_keys = copy.master_keys - {""}
            if "" in copy.master_keys:  # An object whose key ID was not recorded may need any of the keys.
                master_keys.update(*(each.key_ids for each in (await read_layout(metadata)).servers.values()))
        head = Manifest(
            source=self.below,
            layout=VERSIONS_LAYOUT,
            identity=str(bucket.created_ms),
            settings=msgspec.json.encode(replace(bucket, remote=None, site=records.Site())),
            skipped=copy.skipped,
            unreadable=copy.unreadable,
            master_keys=tuple(sorted(master_keys)),
        )
        return await writer.finish(head, copy.files)

    async def try_use(self, client: Client, reader: ChunkReader) -> None:
        """Do nothing: each version was compared with its record while it was read, and no setting blocks a restore."""


def _is_sse_c(version: Version) -> bool:
    return version.sealed_key.startswith(BY_CUSTOMER)


def _was_decrypted(file: StoredFile) -> bool:
    return not file.encrypted_parts and (not file.record or bool(records.decode_version(file.record).sealed_key))


def _nonces(file: StoredFile) -> list[bytes] | None:
    """Return what tells apart two encryptions of equal data, or None for plaintext."""
    parts = file.encrypted_parts
    return [part.blob.encrypted_as for part in records.decode_manifest(parts)] if parts else None


def _content_of(version: Version) -> str:
    """Return what identifies a version's data within its key: the ETag and the time, as in a listing."""
    return f'"{version.etag}" {iso_time(version.modified_ms // 1000 * 1000)}'


class _Replaced(Exception):
    """A version no longer exists."""


class _BucketCopy:
    """Collects the fields of one backup's manifest."""

    def __init__(
        self, metadata: Client, s3: S3Client, writer: ChunkWriter, *, has_ciphertext: bool, decrypts: bool
    ) -> None:
        self._decrypts = decrypts
        self.files: dict[str, StoredFile] = {}
        self.unreadable: dict[str, str] = {}
        self.master_keys: set[str] = set()
        self.skipped, self._has_ciphertext = 0, has_ciphertext
        self._metadata, self._s3, self._writer = metadata, s3, writer
        before = {} if writer.base is None or writer.base.is_fragmented else writer.base.files
        if not decrypts and any(map(_was_decrypted, before.values())):  # Other objects may share its chunks.
            before = {}
        self._stored = {(name.partition("\0")[0], file.version): file for name, file in before.items()}

    async def save(self, bucket: str, listing: Mapping[str, list[Version]]) -> None:
        """Store the keys in order, so that equal data gives equal chunks. Small objects are downloaded ahead."""
        downloads = (self._read_ahead(S3Path(bucket, key), versions) for key, versions in listing.items())
        async with overlapped(downloads, OBJECTS_AT_ONCE) as results:
            async for path, downloaded in results:
                await self._save_key(path, listing[path.key], downloaded)

    async def _read_ahead(self, path: S3Path, versions: list[Version]) -> tuple[S3Path, dict[str, bytes]]:
        """Download the new versions of a key that fit into `SMALL_BYTES`, and return their data by version ID."""
        downloaded, free_bytes = dict[str, bytes](), SMALL_BYTES
        with contextlib.suppress(S3Failed):  # `_read` repeats the request, and decides what its failure means.
            for version in versions:
                is_readable = not version.marker and (self._has_ciphertext or not self._as_ciphertext(version))
                if is_readable and version.size <= free_bytes and (path.key, _content_of(version)) not in self._stored:
                    downloaded[version.id] = b"".join([piece async for piece in self._download(path, version)])
                    free_bytes -= version.size
        return path, downloaded

    async def _save_key(self, path: S3Path, versions: list[Version], downloaded: Mapping[str, bytes]) -> None:
        """Store the versions of one key. If one is replaced meanwhile, the key is listed again."""
        for _ in range(_ATTEMPTS):
            try:
                return await self._save_versions(path, versions, downloaded)
            except _Replaced:
                versions, downloaded = await versions_of_key(self._metadata, path), {}
        self.unreadable[path.key] = "the object is overwritten faster than it can be read"
        return None

    async def _save_versions(self, path: S3Path, versions: list[Version], downloaded: Mapping[str, bytes]) -> None:
        files, unreadable = {}, {}
        readable = [each for each in versions if self._has_ciphertext or not _is_sse_c(each)]
        for version in readable:
            name = path.key if version is versions[0] and not version.marker else f"{path.key}\0{version.id}"
            if (as_ciphertext := self._as_ciphertext(version)) and not self._has_ciphertext:
                unreadable[name] = "it is encrypted with SSE-S3, which needs a backup key until the upgrade is complete"
                continue
            content, data = _content_of(version), downloaded.get(version.id)
            known = self._stored.get((path.key, content))
            file = known if known and known.record and not version.sealed_key else await self._describe(version)
            known = known if known and _nonces(known) == _nonces(file) else None
            extents = known.extents if known else [] if version.marker else await self._read(path, version, file, data)
            if isinstance(extents, str):
                unreadable[name] = extents
                continue
            sealed_key = version.sealed_key if as_ciphertext else version.sealed_key[:1]
            if as_ciphertext and not _is_sse_c(version):
                self.master_keys.add(wrapping_of(sealed_key)[2].decode(errors="replace"))
            record = records.pack(replace(version, blob=None, upload_id="", sealed_key=sealed_key))
            files[name] = self._stored[path.key, content] = replace(
                file, extents=extents, version=content, record=record
            )
        self.files |= files
        self.unreadable |= unreadable
        self.skipped += len(versions) - len(readable)

    def _as_ciphertext(self, version: Version) -> bool:
        return _is_sse_c(version) or (version.sealed_key.startswith(BY_SERVER) and not self._decrypts)

    async def _describe(self, version: Version) -> StoredFile:
        """Return the size and the parts of a version's file."""
        parts = await self._parts(version)
        sizes = [(part.number, part.blob.plain_size) for part in parts if version.upload_id]
        if self._as_ciphertext(version):
            return StoredFile(sum(it.blob.size for it in parts), [], parts=sizes, encrypted_parts=records.pack(parts))
        return StoredFile(version.size, [], parts=sizes)

    async def _parts(self, version: Version) -> list[Part]:
        if not version.upload_id:
            return [] if version.blob is None else [Part(1, version.blob)]
        if (stored := (await self._metadata.get(records.MANIFESTS + version.upload_id.encode())).first) is None:
            raise _Replaced
        return records.decode_manifest(stored.value)

    async def _read(self, path: S3Path, version: Version, file: StoredFile, data: bytes | None) -> list[Extent] | str:
        """Store a version's data, downloading it if necessary. Return its extents, or why it cannot be read."""
        if data is not None and len(data) == file.size_bytes:
            return await self._writer.add(0, data)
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
                    return extents if size_bytes == file.size_bytes else "the server sent less data than the object has"
                extents += await self._writer.add(size_bytes, piece)
                size_bytes += len(piece)

    async def _download(self, path: S3Path, version: Version) -> AsyncGenerator[bytes, None]:
        query = {"versionId": version.id} | ({SUBRESOURCE: ""} if self._as_ciphertext(version) else {})
        async with self._s3.open("GET", path, b"", {"if-match": f'"{version.etag}"'}, **query) as answer:
            async for piece in cut(answer.content.iter_any(), CHUNK_BYTES):
                yield piece
        if version.null and self._as_ciphertext(version):  # Equal data has the same ID and ETag, but another key.
            present = await versions_of_key(self._metadata, path)
            if version.sealed_key not in (each.sealed_key for each in present):
                raise S3Failed(f"{path}: the object was overwritten", "PreconditionFailed")
