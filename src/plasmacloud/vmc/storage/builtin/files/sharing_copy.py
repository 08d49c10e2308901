"""Writes a new image, snapshot or clone with its checksums. It may share its blocks with a similar file.

Each range is first made a reflink of the similar file, and then compared with the wanted data. Only the copy itself is
compared, so the similar file may be damaged, or be written by a guest meanwhile.
"""

import contextlib
import itertools
import os
from collections.abc import AsyncIterable, Iterable
from pathlib import Path
from typing import Final

from plasmacloud.base.files.durable_file import sync_directory
from plasmacloud.base.files.free_space import Fullness, measure
from plasmacloud.base.files.sparse_files import clone_range
from plasmacloud.base.files.uncached import DIRECT_BYTES, write_uncached
from plasmacloud.vmc.model.scrubs import Problem
from plasmacloud.vmc.storage.builtin.files.crc_file import CrcFile, crc_path
from plasmacloud.vmc.storage.builtin.files.provenance import Provenance
from plasmacloud.vmc.storage.builtin.files.shared_file import SharedFile
from plasmacloud.vmc.storage.shared.block_crcs import ZERO_CRC, bad_blocks, block_crcs
from plasmacloud.vmc.storage.shared.chunks import BLOCK_BYTES, is_zero, read_at, sparse_parts, write_at
from plasmacloud.vmc.storage.shared.images.pipeline import Batch, InThread, Piece, store
from plasmacloud.vmc.storage.shared.page_cache import DropBehind
from plasmacloud.vmc.storage.shared.reserve import ReserveError

CACHED_BYTES: Final = 1 << 30
"""This much of a local copy may stay in the page cache, because a guest will probably boot from it."""
_MAX_LISTED: Final = 100_000


class SharingCopy:
    """A new file, which `finish` completes. ``similar`` lists the best file first. Methods raise ``OSError``.

    A copy that ``resumes`` keeps what an earlier one has made durable, after a `rewind` only up to `done_bytes`.
    """

    def __init__(self, path: Path, size_bytes: int, similar: Iterable[Path] = (), *, resumes: bool = False) -> None:
        self.folder = crc_path(path).parent
        self.file, self.crcs = SharedFile(path, create=True), CrcFile(crc_path(path), create=True)
        self.done_bytes, self.provenance = 0, Provenance.ORIGINAL
        self.bypasses_cache = False
        """Whether `write` passes long runs straight to the drive."""
        self._has_guessed = False
        present_bytes = os.fstat(self.file.fileno()).st_size
        if resumes and present_bytes == size_bytes:
            self.done_bytes = size_bytes if self.crcs.header().sequence else self.crcs.progress()
        else:
            self.crcs.truncate(0)
            if present_bytes:  # After a power cut, the earlier progress would describe data that is gone.
                os.fdatasync(self.crcs.fileno())
            self.file.truncate(0)
            self.file.truncate(size_bytes)
        self._damage: dict[int, tuple[Problem, bytes]] = {}
        self._caches = [DropBehind(self.file)]
        self._base: SharedFile | None = None
        for candidate in similar:
            with contextlib.suppress(OSError):
                if candidate.stat().st_dev == os.fstat(self.file.fileno()).st_dev:
                    self._base = SharedFile(candidate)
                    self._caches.append(DropBehind(self._base))
                    break

    async def fill(self, batches: AsyncIterable[Batch], in_thread: InThread | None = None) -> None:
        """Write ascending pieces, and note from time to time how far they are durable."""
        await store(batches, self.write_piece, self.sync_through, in_thread)

    def write_piece(self, piece: Piece) -> None:
        self.write(piece.offset, piece.data, piece.crcs, is_intact=piece.is_intact)

    def write(self, offset: int, data: bytes, crcs: bytes = b"", *, is_intact: bool = False) -> None:
        """Write data that has these CRCs. Data without CRCs is new to the pool, and need not be aligned.

        Blocks that differ from their CRCs are listed as damage, unless the caller has just found that all are intact.
        """
        if offset >= CACHED_BYTES:
            self._caches[0].visit(offset, len(data))
        for start, length, part in sparse_parts(offset, data):
            if self.bypasses_cache and part is not None and length >= DIRECT_BYTES and not start % BLOCK_BYTES:
                write_uncached(self.file.fileno(), start, part)
            else:
                self.file.write(start, length, part)
            if not crcs and part is None and not (start | length) % BLOCK_BYTES:
                self.crcs.store(start, length, None)
            elif not crcs:
                head = read_at(self.file.fileno(), start - start % BLOCK_BYTES, start % BLOCK_BYTES)
                tail = read_at(self.file.fileno(), start + length, -(start + length) % BLOCK_BYTES)
                self.crcs.copy_in(start - len(head), block_crcs(head + (part or bytes(length)) + tail))
        if crcs:
            self._record(offset, data, crcs, is_intact=is_intact)

    def clone(self, source: int, offset: int, length: int, crcs: bytes) -> bool:
        """Share a range of another file, which has these CRCs, and return whether that was possible."""
        if is_shared := clone_range(source, self.file.fileno(), offset, length):
            self.crcs.copy_in(offset, crcs)
        return is_shared

    def has(self, offset: int, data: bytes) -> bool:
        with contextlib.suppress(OSError):
            return read_at(self.file.fileno(), offset, len(data)) == data
        return False

    def guess(self, offset: int, length: int) -> bytes:
        """Reflink a range from the similar file if possible, and return that file's data. `complete` must follow."""
        for cache in self._caches:
            cache.visit(offset, length)
        if self._base is not None:
            is_shared = clone_range(self._base.fileno(), self.file.fileno(), offset, length)
            self._has_guessed |= is_shared
            try:
                return read_at((self.file if is_shared else self._base).fileno(), offset, length)
            except OSError:
                write_at(self.file.fileno(), offset, length, None)
        return bytes(length)

    def complete(self, offset: int, data: bytes, crcs: bytes) -> None:
        """Write the blocks of a range that differ from ``data``. Empty ``crcs`` are computed from it."""
        if crcs and ZERO_CRC not in crcs and not self._has_guessed:  # The range is a hole, and no block stays one.
            self._overwrite(offset, data)
        else:
            self._write_differences(offset, data, read_at(self.file.fileno(), offset, len(data)))
        self._record(offset, data, crcs or block_crcs(data), is_intact=not crcs)

    def _write_differences(self, offset: int, data: bytes, present: bytes) -> None:
        def compare(start: int) -> tuple[bool, bool]:
            block = data[start : start + BLOCK_BYTES]
            return present.startswith(block, start), is_zero(block)

        for (is_equal, is_empty), group in itertools.groupby(range(0, len(data), BLOCK_BYTES), compare):
            if not is_equal:
                starts = list(group)
                part = data[starts[0] : starts[-1] + BLOCK_BYTES]
                self._overwrite(offset + starts[0], part, is_empty=is_empty)

    def _overwrite(self, offset: int, data: bytes, *, is_empty: bool = False) -> None:
        if len(data) > measure(self.file.fileno()).until(Fullness.BACKFILLFULL):
            raise ReserveError
        write_at(self.file.fileno(), offset, len(data), None if is_empty else data)

    def _record(self, offset: int, data: bytes, crcs: bytes, *, is_intact: bool) -> None:
        self.crcs.copy_in(offset, crcs)
        for at in bad_blocks(offset, data, crcs) if not is_intact and len(self._damage) < _MAX_LISTED else ():
            self._damage[at // BLOCK_BYTES] = Problem.CHECKSUM, block_crcs(data[at - offset :][:BLOCK_BYTES])

    def rewind(self) -> None:
        """Discard what an interrupted copy has left after `done_bytes`, which may be a wrong guess."""
        size_bytes = os.fstat(self.file.fileno()).st_size
        self.file.truncate(self.done_bytes)
        self.file.truncate(size_bytes)

    def sync(self, done_bytes: int = 0) -> None:
        os.fdatasync(self.file.fileno())
        self.crcs.record_progress(done_bytes)

    def sync_through(self, last: Piece, _written_bytes: int) -> None:
        self.sync(last.end)

    def finish(self, size_bytes: int = 0) -> None:
        """Extend the file to at least this size, and make it durable with its checksums."""
        if size_bytes > os.fstat(self.file.fileno()).st_size:
            self.file.truncate(size_bytes)
        os.fsync(self.file.fileno())
        self.crcs.seal(os.fstat(self.file.fileno()), self._damage, provenance=self.provenance)
        sync_directory(self.folder)
        for cache in self._caches:
            cache.close()
