"""The units in which changes are tracked, and operations on ranges of sparse files."""

import errno
import hashlib
import os
from collections.abc import Iterable, Iterator, Sequence
from typing import Final

from plasmacloud.base.files.sparse_files import punch_hole

BLOCK_BYTES: Final = 4096
CHUNK_BYTES: Final = 64 << 10
REGION_CHUNKS: Final = 1024
REGION_BYTES: Final = CHUNK_BYTES * REGION_CHUNKS
RUN_CHUNKS: Final = 16
"""The most chunks that are copied at once, which bounds how long a guest's write waits for a copy."""
UNREADABLE_DIGEST: Final = b"?"

_WRITE_BYTES: Final = 128 << 10
"""The most data in one system call. The page cache uses folios as large as a write, and on ext4 every later small write
to a folio visits all of its blocks."""
_ZEROS: Final = bytes(CHUNK_BYTES * RUN_CHUNKS)

Buffer = bytes | bytearray | memoryview
Range = tuple[int, int]
"""An offset and a length in bytes."""


def chunks_of(offset: int, length: int) -> range:
    """Return the numbers of the chunks that a non-empty range touches."""
    return range(offset // CHUNK_BYTES, (offset + length - 1) // CHUNK_BYTES + 1)


def chunk_range(chunk: int, size_bytes: int) -> Range:
    """Return the part of a file of this size that a chunk covers."""
    return chunk * CHUNK_BYTES, max(0, min(CHUNK_BYTES, size_bytes - chunk * CHUNK_BYTES))


def region_chunks(region: int, size_bytes: int) -> range:
    """Return the chunks of a region that lie within a file of this size."""
    return range(region * REGION_CHUNKS, min((region + 1) * REGION_CHUNKS, -(-size_bytes // CHUNK_BYTES)))


def runs(chunks: Iterable[int], size_bytes: int) -> Iterator[Range]:
    """Merge ascending chunk numbers into ranges of at most `RUN_CHUNKS` chunks that end within ``size_bytes``."""
    first = count = 0
    for chunk in chunks:
        if chunk * CHUNK_BYTES >= size_bytes:
            break
        if count and (chunk != first + count or count == RUN_CHUNKS):
            yield first * CHUNK_BYTES, count * CHUNK_BYTES
            count = 0
        first, count = first if count else chunk, count + 1
    if count:
        yield first * CHUNK_BYTES, min(count * CHUNK_BYTES, size_bytes - first * CHUNK_BYTES)


def joined(ranges: Iterable[Range]) -> list[Range]:
    """Return sorted ranges with the adjacent and the overlapping ones joined."""
    result: list[Range] = []
    for offset, length in ranges:
        start, covered = result.pop() if result and offset <= sum(result[-1]) else (offset, 0)
        result.append((start, max(covered, offset + length - start)))
    return result


def intersection(first: Sequence[Range], second: Sequence[Range]) -> Iterator[Range]:
    """Yield the ranges that two sorted lists have in common."""
    i = j = 0
    while i < len(first) and j < len(second):
        start, first_end, second_end = max(first[i][0], second[j][0]), sum(first[i]), sum(second[j])
        if start < min(first_end, second_end):
            yield start, min(first_end, second_end) - start
        i, j = (i + 1, j) if first_end <= second_end else (i, j + 1)


def is_zero(data: Buffer) -> bool:
    """Return whether a run of chunks holds only zeros."""
    return _ZEROS.startswith(data)


def digest(data: Buffer) -> bytes:
    """Return a chunk's SHA-256, or nothing for zeros. A guest chooses the data, so a weaker hash would not do."""
    return b"" if is_zero(data) else hashlib.sha256(data).digest()


def split_chunks(data: memoryview) -> list[memoryview]:
    return [data[start : start + CHUNK_BYTES] for start in range(0, len(data), CHUNK_BYTES)]


def allocated_units(descriptor: int, start: int, end: int, unit_bytes: int) -> Iterator[int]:
    """Yield the numbers of the units of a file that have data between two offsets.

    Unlike ``SEEK_HOLE``, this takes no longer if the file is fragmented, or if the next hole is far away.
    """
    while start < end:
        try:
            start = os.lseek(descriptor, start, os.SEEK_DATA)
        except OSError as error:
            if error.errno == errno.ENXIO:
                return
            raise
        if start < end:
            yield start // unit_bytes
        start = (start // unit_bytes + 1) * unit_bytes


def allocated_chunks(descriptor: int, chunks: range) -> Iterator[int]:
    """Yield those of the chunks that are not holes."""
    return allocated_units(descriptor, chunks.start * CHUNK_BYTES, chunks.stop * CHUNK_BYTES, CHUNK_BYTES)


class AllocationScan:
    """Lists the allocated chunks of a whole file, region by region, with two system calls for each long extent.

    It remembers the last extent, so it may also list chunks that have since become holes. Threads may share it.
    """

    def __init__(self) -> None:
        self._extent = range(0)

    def chunks(self, descriptor: int, chunks: range) -> list[int]:
        allocated: list[int] = []
        start, extent = chunks.start, self._extent
        while start < chunks.stop:
            if start not in extent:
                first = next(allocated_chunks(descriptor, range(start, chunks.stop)), None)
                if first is None:
                    break
                hole = os.lseek(descriptor, first * CHUNK_BYTES, os.SEEK_HOLE)
                start, extent = first, range(first, max(first + 1, -(-hole // CHUNK_BYTES)))
            allocated += range(start, min(extent.stop, chunks.stop))
            start = extent.stop
        self._extent = extent
        return allocated


def read_at(descriptor: int, offset: int, length: int) -> bytes:
    """Read a range. Bytes past the end of the file are zeros."""
    data = os.pread(descriptor, length, offset)
    while len(data) < length:
        data += os.pread(descriptor, length - len(data), offset + len(data)) or bytes(length - len(data))
    return data


def write_at(descriptor: int, offset: int, length: int, data: Buffer | None) -> None:
    """Write a range. Without ``data`` it becomes zeros, and its space is freed if the file system can do that."""
    if data is None:
        _erase(descriptor, offset, length)
        return
    written = os.pwrite(descriptor, data, offset) if length <= _WRITE_BYTES else 0
    while written < length:
        end = written + _WRITE_BYTES - (offset + written) % _WRITE_BYTES
        written += os.pwrite(descriptor, memoryview(data)[written:end], offset + written)


def _erase(descriptor: int, offset: int, length: int) -> None:
    try:
        punch_hole(descriptor, offset, length)
    except OSError as error:
        if error.errno != errno.EOPNOTSUPP:
            raise
        end = offset + length
        for chunk in allocated_units(descriptor, offset, end, CHUNK_BYTES):
            start, stop = max(offset, chunk * CHUNK_BYTES), min(end, (chunk + 1) * CHUNK_BYTES)
            write_at(descriptor, start, stop - start, _ZEROS[: stop - start])


def sparse_parts(offset: int, data: bytes) -> Iterator[tuple[int, int, bytes | None]]:
    """Split a run of chunks into arguments for `write_at` that leave its chunks of zeros unallocated."""
    view = memoryview(data)
    start, empty = 0, is_zero(view[:CHUNK_BYTES])
    for at in range(CHUNK_BYTES, len(data), CHUNK_BYTES):
        if is_zero(view[at : at + CHUNK_BYTES]) != empty:
            yield offset + start, at - start, None if empty else data[start:at]
            start, empty = at, not empty
    yield offset + start, len(data) - start, None if empty else data[start:]
