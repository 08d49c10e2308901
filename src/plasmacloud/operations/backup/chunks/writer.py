"""Streams the data of a new backup into chunks at its destination, in bounded memory."""

import asyncio
import hashlib
import io
from collections.abc import Callable, Mapping, Set
from typing import Final

import msgspec
import zstandard

from plasmacloud.base.tasks import cancel_all
from plasmacloud.operations.backup.chunks.blobs import Blobs
from plasmacloud.operations.backup.chunks.extents import Extent, non_zero
from plasmacloud.operations.backup.chunks.manifest import CHUNK_BYTES, Chunk, Manifest, StoredFile, renumber
from plasmacloud.operations.backup.encryption import seal

_HOLE_BYTES: Final = 64 << 10
_UPLOADS: Final = 3
_ABORT_S: Final = 10.0


class ChunkWriter:
    """The chunks of the backup ``name``. Methods raise `PlasmaError`.

    Extents of ``base``, the previous backup, are valid in the new one, and a chunk that it already has is not stored
    again. ``progress`` is called with `read_bytes`.

    Files that use a ``damaged`` chunk are hidden from `base`, so that the source reads them again. If that yields the
    chunk's content, it is rewritten under its old name, which also repairs the earlier backups.
    """

    def __init__(
        self,
        blobs: Blobs,
        name: str,
        key: bytes | None,
        base: Manifest | None = None,
        *,
        damaged: Set[str] = frozenset(),
        progress: Callable[[int], None] = lambda _: None,
    ) -> None:
        self.base = base and base.without_chunks(damaged)
        self._damaged = set(damaged)
        self.read_bytes = self.stored_bytes = 0
        self._blobs, self.name, self._key, self._progress = blobs, name, key, progress
        self._chunks = [] if base is None else list(base.chunks)
        self._known = {chunk.sha256: chunk for chunk in self._chunks}
        self._open = bytearray()
        self._uploads: list[asyncio.Task[None]] = []

    async def add(self, offset: int, data: bytes) -> list[Extent]:
        """Store the bytes at ``offset`` of a file, and return their extents. Runs of zeros are left out."""
        self.read_bytes += len(data)
        self._progress(self.read_bytes)
        extents = []
        for start, length in non_zero(data, _HOLE_BYTES):
            at, end = start, start + length
            while at < end:
                count = min(end - at, CHUNK_BYTES - len(self._open))
                extents.append((offset + at, count, len(self._chunks), len(self._open)))
                self._open += memoryview(data)[at : at + count]
                at += count
                if len(self._open) == CHUNK_BYTES:
                    await self.end_chunk()
        return extents

    async def end_chunk(self) -> None:
        """End the current chunk. Ending chunks at fixed offsets lets unchanged data be recognized in a full backup."""
        if not self._open:
            return
        data, self._open = bytes(self._open), bytearray()
        digest = (await asyncio.to_thread(hashlib.sha256, data)).digest()
        if digest not in self._known:
            chunk = self._known[digest] = Chunk(f"{self.name}/{len(self._chunks)}", digest, len(data))
            self._uploads.append(asyncio.create_task(self._upload(chunk, data)))
        elif (chunk := self._known[digest]).name in self._damaged:
            self._damaged.remove(chunk.name)
            self._uploads.append(asyncio.create_task(self._upload(chunk, data)))
        self._chunks.append(self._known[digest])
        if len(self._uploads) > _UPLOADS:
            await self._wait_for_oldest_upload()

    async def finish(self, manifest: Manifest, files: Mapping[str, StoredFile]) -> Manifest:
        """Wait until all chunks are stored, and return ``manifest`` with these files and their chunks."""
        await self.end_chunk()
        while self._uploads:
            await self._wait_for_oldest_upload()
        adjusted, chunks = renumber(files, self._chunks)
        return msgspec.structs.replace(manifest, files=adjusted, chunks=chunks)

    async def abort(self) -> bool:
        """Let the uploads in progress end. Return False if one had to be abandoned, and may still store its chunk.

        Cancelling an upload stops neither a thread that writes to a folder nor a request that S3 has received.
        """
        try:
            return not self._uploads or not (await asyncio.wait(self._uploads, timeout=_ABORT_S))[1]
        finally:
            await cancel_all(*self._uploads)

    async def _wait_for_oldest_upload(self) -> None:
        await asyncio.wait(self._uploads[:1])  # If the caller is cancelled, the upload continues until `abort`.
        self._uploads.pop(0).result()

    async def _upload(self, chunk: Chunk, data: bytes) -> None:
        packed = await asyncio.to_thread(_pack, data, self._key)
        await self._blobs.write(f"chunks/{chunk.name}", packed)
        self.stored_bytes += len(packed)


def _pack(data: bytes, key: bytes | None) -> bytes:
    compressed = zstandard.compress(data)
    if key is None:
        return compressed
    seal(io.BytesIO(compressed), sealed := io.BytesIO(), key)
    return sealed.getvalue()
