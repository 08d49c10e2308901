"""Reads that show what the drive holds, and not what the page cache remembers."""

import errno
import mmap
import os
from typing import Final

from plasmacloud.vmc.storage.builtin.files.block_crcs import BLOCK_BYTES
from plasmacloud.vmc.storage.shared.chunks import read_at

_FOLIO_BYTES: Final = 2 << 20
"""The page cache may read, fail and evict this much as one unit."""


def read_blocks(descriptor: int, offset: int, length: int) -> list[bytes | None]:
    """Read a range block by block, with None for each unreadable block. Raises ``OSError``."""
    blocks: list[bytes | None] = []
    evict(descriptor, offset, length)
    # Without readahead, a bad sector fails only its own block. The advice applies to a whole open file.
    with open(f"/proc/self/fd/{descriptor}", "rb", buffering=0) as file:
        os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_RANDOM)
        for start in range(offset, offset + length, BLOCK_BYTES):
            try:
                blocks.append(read_at(file.fileno(), start, min(BLOCK_BYTES, offset + length - start)))
            except OSError:
                blocks.append(None)
    return blocks


def read_uncached(descriptor: int, offset: int, length: int) -> bytes:
    """Read from the drive at a block's offset, and leave the page cache as it is. Raises ``OSError``."""
    try:
        direct = os.open(f"/proc/self/fd/{descriptor}", os.O_RDONLY | os.O_DIRECT)
        try:
            buffer = mmap.mmap(-1, length + -length % BLOCK_BYTES, mmap.MAP_PRIVATE)
            os.preadv(direct, (buffer,), offset)
            return buffer[:length]
        finally:
            os.close(direct)
    except OSError as error:
        if error.errno != errno.EINVAL:
            raise
    evict(descriptor, offset, length)  # This file system has no direct I/O.
    data = read_at(descriptor, offset, length)
    evict(descriptor, offset, length)
    return data


def evict(descriptor: int, offset: int, length: int) -> None:
    start, end = offset // _FOLIO_BYTES * _FOLIO_BYTES, -(-(offset + length) // _FOLIO_BYTES) * _FOLIO_BYTES
    os.posix_fadvise(descriptor, start, end - start, os.POSIX_FADV_DONTNEED)
