"""Reads and verifies the files of an incremental backup, in bounded memory."""

import asyncio
import bisect
import contextlib
import errno
import hashlib
import io
import itertools
import operator
from collections.abc import AsyncIterator, Callable, Set
from typing import Final

import zstandard

from plasmacloud.base.errors import StorageError
from plasmacloud.operations.backup.chunks.blobs import Blobs
from plasmacloud.operations.backup.chunks.extents import Range
from plasmacloud.operations.backup.chunks.manifest import CHUNK_BYTES, Chunk, Manifest
from plasmacloud.operations.backup.encryption import SealBroken, unseal

_WINDOW_BYTES: Final = 64 << 20
"""How much of a file is assembled at a time. Each chunk is fetched at most once per window."""
_CACHED: Final = 16
_MEDIA_ERRORS: Final = (errno.EIO, errno.EBADMSG, errno.EUCLEAN)


class ChunkDamaged(StorageError):
    """A chunk is missing or corrupt."""


class ChunkReader:
    """An opened incremental backup. Methods raise `PlasmaError`.

    ``intact`` names the chunks that were read successfully, and ``damaged`` has the problem of each of the others.
    """

    def __init__(self, blobs: Blobs, manifest: Manifest, key: bytes | None) -> None:
        self.manifest = manifest
        self._blobs, self._key = blobs, key
        self.intact: set[str] = set()
        self.damaged: dict[str, str] = {}
        self._cache: dict[str, bytes] = {}

    async def read(
        self, name: str, span: Range | None = None, window_bytes: int = _WINDOW_BYTES
    ) -> AsyncIterator[bytes]:
        """Yield the content of a file, or of one range of it, in order."""
        file = self.manifest.files[name]
        begin, count = span or (0, file.size_bytes)
        for start in range(begin, begin + count, window_bytes):
            end = min(begin + count, start + window_bytes)
            first = bisect.bisect_right(file.extents, start, key=lambda extent: extent[0] + extent[1])
            inside = file.extents[first : bisect.bisect_left(file.extents, end, key=lambda extent: extent[0])]
            window = memoryview(bytearray(end - start))
            for offset, length, index, position in sorted(inside, key=lambda extent: extent[2]):
                low, high = max(offset, start), min(offset + length, end)
                data = memoryview(await self._chunk(self.manifest.chunks[index]))
                window[low - start : high - start] = data[position + low - offset : position + high - offset]
            for at in range(0, len(window), CHUNK_BYTES):
                yield bytes(window[at : at + CHUNK_BYTES])

    async def read_allocated(
        self, name: str, lost: Callable[[Range], None] | None = None
    ) -> AsyncIterator[tuple[list[Range], bytes]]:
        """Yield the ranges of a file that hold data, with their joined bytes, one chunk at a time and in no order.

        With ``lost``, the ranges of a damaged chunk are passed to it instead of raising `ChunkDamaged`.
        """
        chunk_of = operator.itemgetter(2)
        for index, group in itertools.groupby(sorted(self.manifest.files[name].extents, key=chunk_of), chunk_of):
            extents = list(group)
            try:
                data = await self._chunk(self.manifest.chunks[index])
            except ChunkDamaged:
                if lost is None:
                    raise
                for extent in extents:
                    lost(extent[:2])
            else:
                yield [each[:2] for each in extents], b"".join(data[at : at + size] for _, size, _, at in extents)

    async def verify(self, trusted: Set[str] = frozenset()) -> None:
        """Read back every chunk, and note all that are `damaged`. The ``trusted`` chunks only have to exist."""
        present: dict[str, set[str]] = {}
        for chunk in dict.fromkeys(self.manifest.chunks):
            backup, _, number = chunk.name.partition("/")
            if chunk.name in trusted and backup not in present:
                present[backup] = set(await self._blobs.names(f"chunks/{backup}"))
            if chunk.name not in trusted or number not in present[backup]:
                with contextlib.suppress(ChunkDamaged):
                    await self._chunk(chunk)

    async def _fetch(self, chunk: Chunk) -> bytes:
        try:
            packed = await self._blobs.read(f"chunks/{chunk.name}")
        except StorageError as error:
            if getattr(error.__cause__, "errno", None) not in _MEDIA_ERRORS:
                raise
            packed = b""
        if packed is None:
            raise ChunkDamaged(f"the chunk {chunk.name} is missing")
        return await asyncio.to_thread(_unpack, chunk, packed, self._key)

    async def _chunk(self, chunk: Chunk) -> bytes:
        data = self._cache.pop(chunk.name, None)
        if data is None and chunk.name not in self.damaged:
            try:
                data = await self._fetch(chunk)
            except ChunkDamaged as error:
                self.damaged[chunk.name] = str(error)
        if data is None:
            self.intact.discard(chunk.name)
            raise ChunkDamaged(self.damaged[chunk.name], hint="choose another backup from `plasma backup list`")
        self.intact.add(chunk.name)
        self._cache[chunk.name] = data
        if len(self._cache) > _CACHED:
            del self._cache[next(iter(self._cache))]
        return data


def _unpack(chunk: Chunk, packed: bytes, key: bytes | None) -> bytes:
    try:
        if key is not None:
            unseal(io.BytesIO(packed), plain := io.BytesIO(), key)
            packed = plain.getvalue()
        data = zstandard.ZstdDecompressor().stream_reader(packed).read(chunk.size_bytes)
    except (SealBroken, zstandard.ZstdError):
        data = b""
    if hashlib.sha256(data).digest() != chunk.sha256:
        raise ChunkDamaged(f"the chunk {chunk.name} is corrupt")
    return data
