"""Describes the blocks of one replica, so that a primary can compare them. A stage counts as applied.

The functions take no lock, and raise ``OSError``.
"""

import contextlib
import os
from collections.abc import Iterable, Sequence

from plasmacloud.vmc.storage.builtin.engine.volume import Volume
from plasmacloud.vmc.storage.builtin.files.drive_reads import is_cached
from plasmacloud.vmc.storage.builtin.files.shared_file import SharedFile
from plasmacloud.vmc.storage.shared.block_set import BlockSet
from plasmacloud.vmc.storage.shared.chunks import CHUNK_BYTES, REGION_BYTES, REGION_CHUNKS, Range, digest, joined, runs


def changed_blocks(volume: Volume, checkpoint: int, regions: Iterable[int]) -> BlockSet:
    """Return the chunks of these regions that were written since a checkpoint or, if that is 0, that may hold data."""
    blocks = BlockSet()
    for region in regions:
        chunks = volume.chunks(checkpoint, region)
        is_full = len(chunks) == REGION_CHUNKS
        blocks.update(
            BlockSet.of([(region * REGION_BYTES, REGION_BYTES)] if is_full else runs(chunks, volume.size_bytes))
        )
    return blocks


def stored_crcs(volume: Volume, ranges: Iterable[Range]) -> list[bytes | None]:
    """Return the CRCs of each range, which a crash may have left stale, or None if the range has none yet."""
    volume.file()
    read, stage = volume.checksums.recorded, volume.stage
    return [read(*each) if stage is None else stage.overlay(*each, stage.crcs.read, read) for each in ranges]


def read_intact(volume: Volume, offset: int, length: int) -> bytes | None:
    if (stage := volume.stage) is None:
        return volume.read_intact(offset, length)
    return stage.overlay(offset, length, stage.read_intact, volume.read_intact)


def digests(volume: Volume, ranges: Sequence[Range]) -> list[bytes | None]:
    """Return the digest of each range, or None if it is unreadable or differs from its checksums."""
    prefetch(volume.file(), ranges)
    return [None if (data := read_intact(volume, *each)) is None else digest(data) for each in ranges]


def prefetch(file: SharedFile, ranges: Iterable[Range]) -> None:
    """Start reading scattered ranges in parallel, and wait for the last. One range is left to readahead."""
    scattered = joined(ranges)
    samples = 0, len(scattered) // 2, -1
    if len(scattered) > 1 and not all(is_cached(file.fileno(), scattered[at][0]) for at in samples):
        with contextlib.suppress(OSError):
            for offset, length in scattered:
                os.posix_fadvise(file.fileno(), offset, length, os.POSIX_FADV_WILLNEED)
            os.pread(file.fileno(), 1, scattered[-1][0])


class Evictor:
    """Keeps a secondary's resync out of the page cache. No guest reads this replica, so all of its pages may go.

    Scattered blocks do not count. They take no more cache than the guest's writes would have, and are slow to reread.
    """

    def __init__(self) -> None:
        self._size_bytes = 0

    def count(self, volume: Volume, ranges: Iterable[Range]) -> None:
        self._size_bytes += sum(length for _, length in ranges if length >= CHUNK_BYTES)
        if self._size_bytes >= REGION_BYTES // 2:
            self._size_bytes, file, stage = 0, volume.file(), volume.stage
            for each in (file,) if stage is None else (file, stage.file):
                os.posix_fadvise(each.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
