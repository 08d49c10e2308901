"""Reads that show what the drive holds, and not what the page cache remembers."""

import errno
import itertools
import os
from typing import Final

from plasmacloud.base.memory.aligned import aligned_buffer
from plasmacloud.vmc.storage.shared.chunks import BLOCK_BYTES, allocated_units, read_at

_FOLIO_BYTES: Final = 2 << 20
"""The page cache may read, fail and evict this much as one unit."""
_PROBED_PLACES: Final = 8
_PROBES: Final = 4
"""How many blocks are probed at each place. Fewer unreadable ones than this do not make an outage."""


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


def has_outage(descriptor: int, size_bytes: int, sibling: int | None = None) -> bool:
    """Return whether the drive reads none of a sample of a file's blocks. Its errors then prove no bad sector.

    If the file has too few blocks for a sample, the first block of a ``sibling`` on the same drive must be readable.
    """
    failed = set[int]()
    for place in range(_PROBED_PLACES):
        blocks = allocated_units(descriptor, size_bytes * place // _PROBED_PLACES, size_bytes, BLOCK_BYTES)
        for block in itertools.filterfalse(failed.__contains__, itertools.islice(blocks, 0, _PROBES**2, _PROBES)):
            evict(descriptor, offset := block * BLOCK_BYTES, BLOCK_BYTES)
            is_dirty = is_cached(descriptor, offset)  # Such a page says nothing about the drive.
            if read_blocks(descriptor, offset, 1) == [None]:
                failed.add(block)
            elif not is_dirty:
                return False
    if len(failed) >= _PROBES or sibling is None:
        return len(failed) >= _PROBES
    try:
        read_uncached(sibling, 0, BLOCK_BYTES)
    except OSError:
        return True
    is_hole = not list(allocated_units(sibling, 0, BLOCK_BYTES, BLOCK_BYTES))
    return is_hole or os.fstat(sibling).st_dev != os.fstat(descriptor).st_dev


def is_cached(descriptor: int, offset: int) -> bool:
    try:
        return os.preadv(descriptor, [bytearray(1)], offset, os.RWF_NOWAIT) == 1
    except OSError:
        return False


def read_uncached(descriptor: int, offset: int, length: int) -> bytes:
    """Read from the drive at a block's offset, and leave the page cache as it is. Raises ``OSError``."""
    try:
        direct = os.open(f"/proc/self/fd/{descriptor}", os.O_RDONLY | os.O_DIRECT)
        try:
            buffer = aligned_buffer(length + -length % BLOCK_BYTES)
            os.preadv(direct, (buffer,), offset)
            return bytes(buffer[:length])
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
