"""Reads the destination that a copy is made from, and trusts nothing in it.

Every name is checked before it becomes a path, every read is bounded, and no link or special file is followed.
Methods raise `PlasmaError`.
"""

import asyncio
import contextlib
import hashlib
import os
import re
import stat
import time
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import Final, Protocol, TypeVar

import msgspec
import zstandard

from plasmacloud.backup.chunks.chunk_set import ChunkSet, Masks
from plasmacloud.backup.chunks.manifest import CHUNK_BYTES
from plasmacloud.backup.chunks.names import lender_of, own_name
from plasmacloud.backup.destinations import BackupDestination, BucketDestination
from plasmacloud.backup.encryption import is_sealed
from plasmacloud.backup.folder import decode_backup
from plasmacloud.backup.records import NAME, Backup
from plasmacloud.backup.share_calls import on_share
from plasmacloud.base.errors import StorageError, reported_as
from plasmacloud.vmc.sites.transfer import Throttle
from plasmacloud.vmc.storage.shared.chunks import Range

_KINDS: Final = ("machines", "objects", "images", "vms", "buckets", "metrics")
_FOLDER: Final = re.compile(r"\w[\w.@-]{0,200}", re.ASCII)
_BACKUP: Final = re.compile(NAME.pattern, re.ASCII)
_CHUNK: Final = re.compile(NAME.pattern + r"/\d{1,12}", re.ASCII)
_CLUSTER_ID: Final = re.compile(r"[0-9a-f]{16}")
_RECORD_BYTES: Final = 1 << 20
_LIST_BYTES: Final = 64 << 20
_MASK_DIGITS: Final = 1024
"""A longer mask would stand for the chunks of the next group, and `ChunkSet` would not see that others use them."""
_CLOCK_NS: Final = 3600 * 10**9

T = TypeVar("T")


class _Files(Protocol):
    async def read(self, name: str, span: Range) -> bytes | None: ...

    async def names(self, folder: str, *, folders: bool = False) -> list[str]: ...


class _PlainFiles:
    """The regular files below a folder."""

    def __init__(self, root: str) -> None:
        self._root = root

    async def read(self, name: str, span: Range) -> bytes | None:
        def read(path: str) -> bytes:
            descriptor = os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC)
            try:
                if not stat.S_ISREG((status := os.fstat(descriptor)).st_mode):
                    raise StorageError(f"{path} is not a regular file")
                return os.pread(descriptor, max(0, min(span[1], status.st_size - span[0])), span[0])
            finally:
                os.close(descriptor)

        return await self._in_thread(name, read)

    async def names(self, folder: str, *, folders: bool = False) -> list[str]:
        def names(path: str) -> list[str]:
            with os.scandir(path) as entries:
                return sorted(entry.name for entry in entries if entry.is_dir() == folders)

        return await self._in_thread(folder, names) or []

    async def _in_thread(self, name: str, work: Callable[[str], T]) -> T | None:
        def checked() -> T | None:
            path = str(Path(os.path.realpath(self._root), name))
            if os.path.realpath(path) != path:
                raise StorageError(f"{path} is behind a symbolic link")
            try:
                return work(path)
            except FileNotFoundError:
                return None

        with reported_as(StorageError, f"cannot read {self._root}/{name}"):
            return await on_share(Path(self._root), checked)


class Origin:
    """The backups of one cluster, read at no more than ``bytes_per_s``, unless that is 0."""

    def __init__(self, files: _Files, bytes_per_s: int) -> None:
        self._files, self._throttle = files, Throttle(bytes_per_s)
        self.read_bytes = 0

    async def owner(self) -> str:
        """Return the ID of the cluster that writes here, or an empty string."""
        text = (await self._read("", "owner", _RECORD_BYTES) or b"").decode(errors="replace").strip()
        return text if _CLUSTER_ID.fullmatch(text) else ""

    async def further_clusters(self) -> list[str]:
        return list(filter(_CLUSTER_ID.fullmatch, await self._files.names("clusters", folders=True)))

    async def sources(self, complain: Callable[[str], object]) -> list[str]:
        """Return the sources, beginning with the store."""
        sources = ["", "election"]
        for kind in _KINDS:
            for name in await self._files.names(kind, folders=True):
                if _FOLDER.fullmatch(name):
                    sources.append(f"{kind}/{name}")
                elif name != "@eaDir" and not name.startswith("."):  # A NAS may add such folders.
                    complain(f"{kind}/{name!a} is not the name of a source")
        return sources

    async def backup_names(self, source: str) -> list[str]:
        """Return the names of a source's backups, newest first."""
        stems = (name[:-5] for name in await self._files.names(source) if name.endswith(".json"))
        return sorted(filter(_BACKUP.fullmatch, stems), reverse=True)

    async def metadata(self, source: str, name: str) -> Backup | None:
        """Return a backup's metadata, or None if it has been pruned."""
        data = await self._read(source, f"{name}.json", _RECORD_BYTES)
        with reported_as(StorageError, "its metadata is corrupt", UnicodeError, RecursionError):
            if data is None or (backup := decode_backup(data, f"{name}.json", strict=True)) is None:
                return None
        numbers = [*msgspec.structs.astuple(backup), backup.trial and backup.trial.at_ns]
        if not all(0 <= each < 1 << 63 for each in numbers if isinstance(each, int)):
            raise StorageError("its metadata has an impossible number")
        if backup.taken_ns > time.time_ns() + _CLOCK_NS:
            raise StorageError("it is dated in the future, so every restore would prefer it")
        return backup

    async def chunk_list(self, source: str, name: str) -> ChunkSet:
        """Return the chunks that a backup needs."""
        packed = await self._read(source, f"refs/{name}", _LIST_BYTES) or b""
        problem = "its list of chunks is missing or corrupt"
        with reported_as(StorageError, problem, zstandard.ZstdError, msgspec.MsgspecError, UnicodeError):
            listed = msgspec.json.decode(_decompress(packed, _LIST_BYTES), type=Masks | list[str])
        for chunk in listed:
            _locate_chunk(source, chunk)
            if isinstance(listed, dict) and len(listed[chunk]) > _MASK_DIGITS:
                raise StorageError("its list of chunks is corrupt")
        return ChunkSet(listed) if isinstance(listed, list) else ChunkSet.decode(listed)

    async def damaged(self, source: str) -> set[str]:
        """Return the chunks that are known to be damaged. The origin may still repair them, but the copy would not."""
        damaged = set[str]()
        for name in filter(_FOLDER.fullmatch, await self._files.names(_join(source, "damage"))):
            with contextlib.suppress(msgspec.MsgspecError, UnicodeError):
                finding = await self._read(source, f"damage/{name}", _LIST_BYTES)
                damaged |= msgspec.json.decode(finding or b"", type=set[str])
        return damaged

    async def chunk(self, source: str, name: str, *, sealed: bool) -> bytes:
        """Return a chunk from `chunk_list`, checked as far as that is possible without the key."""
        if (data := await self._read(*_locate_chunk(source, name), 2 * CHUNK_BYTES)) is None:
            raise StorageError(f"the chunk {name} is missing")
        with reported_as(StorageError, f"the chunk {name} is corrupt", zstandard.ZstdError):
            if not (is_sealed(data) if sealed else await asyncio.to_thread(_decompress, data, CHUNK_BYTES)):
                raise StorageError(f"the chunk {name} is corrupt")
        return data

    async def data(self, source: str, backup: Backup) -> AsyncIterator[bytes]:
        """Yield a backup's data file or manifest. The iteration raises unless all of it matches the checksum."""
        digest, offset = hashlib.sha256(), 0
        while digest.hexdigest() != backup.sha256:
            piece = await self._fetch(_join(source, f"{backup.name}.backup"), (offset, CHUNK_BYTES))
            if not piece or (offset := offset + len(piece)) > backup.size_bytes:
                raise StorageError(f"{backup.name}.backup is missing or corrupt")
            digest.update(piece)
            yield piece

    async def _read(self, source: str, name: str, most_bytes: int) -> bytes | None:
        data = await self._fetch(_join(source, name), (0, most_bytes + 1))
        if data is not None and len(data) > most_bytes:
            raise StorageError(f"{name} is too large")
        return data

    async def _fetch(self, path: str, span: Range) -> bytes | None:
        data = await self._files.read(path, span)
        self.read_bytes += len(data or b"")
        await asyncio.sleep(self._throttle.delay_s(len(data or b""), time.monotonic()))
        return data


@contextlib.asynccontextmanager
async def open_origin(place: BackupDestination, bytes_per_s: int = 0) -> AsyncIterator[Origin]:
    if isinstance(place, BucketDestination):
        async with place.blobs() as blobs:
            yield Origin(blobs, bytes_per_s)
    else:
        yield Origin(_PlainFiles(str(place)), bytes_per_s)


def _join(source: str, name: str) -> str:
    return f"{source}/{name}" if source else name


def _locate_chunk(source: str, name: str) -> tuple[str, str]:
    """Return the source that stores a chunk, and its file. Refuse a second name for the source's own chunks."""
    lender = lender_of(name)
    may_borrow = source.startswith("vms/") and source.lower() != f"vms/{lender}" and _FOLDER.fullmatch(lender)
    if not _CHUNK.fullmatch(own_name(name)) or (lender and not may_borrow):
        raise StorageError(f"{name[:80]!a} is not the name of a chunk")
    return f"vms/{lender}" if lender else source, f"chunks/{own_name(name)}"


def _decompress(packed: bytes, most_bytes: int) -> bytes:
    """Return nothing if the content is larger than ``most_bytes``."""
    data = zstandard.ZstdDecompressor().stream_reader(packed, read_across_frames=True).read(most_bytes + 1)
    return data if len(data) <= most_bytes else b""
