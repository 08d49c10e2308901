"""Computation of the on-disk content of a file whose latest changes were never synced. No I/O.

``synced`` is the content at the last sync, and ``written`` is the content that programs see. A disk writes whole
sectors; the kernel loses whole pages.
"""

from collections.abc import Iterator
from mmap import mmap
from typing import Final, NamedTuple

SECTOR_BYTES: Final = 512
PAGE_BYTES: Final = 4096
_CHUNK_BYTES: Final = 1 << 18
Content = bytes | bytearray | mmap


class Patch(NamedTuple):
    """Bytes at an offset in a file."""

    at: int
    data: bytes


def changed(synced: Content, written: Content, unit: int) -> Iterator[int]:
    """Yield the offset of each ``unit``-sized block that changed since the last sync."""
    for start in range(0, len(written), _CHUNK_BYTES):
        if synced[start : start + _CHUNK_BYTES] != written[start : start + _CHUNK_BYTES]:
            for at in range(start, min(start + _CHUNK_BYTES, len(written)), unit):
                if synced[at : at + unit] != written[at : at + unit]:
                    yield at


def lost_pages(synced: Content, written: Content) -> list[tuple[Patch, Patch]]:
    """Return the old and new content of every changed page. The old content is zero beyond the synced size."""
    return [
        (
            Patch(at, _was(synced, written, at, PAGE_BYTES)),
            Patch(at, bytes(written[at : at + PAGE_BYTES])),
        )
        for at in changed(synced, written, PAGE_BYTES)
    ]


def torn(synced: Content, written: Content) -> tuple[list[Patch], int, int]:
    """Simulate a power cut after half of the changed sectors were written.

    Return the old content of the unwritten sectors, the number of sectors written, and the number not written.
    """
    sectors = [*changed(synced, written, SECTOR_BYTES)]
    arrived = len(sectors) // 2
    old = [Patch(at, _was(synced, written, at, SECTOR_BYTES)) for at in sectors[arrived:]]
    return old, arrived, len(old)


def _was(synced: Content, written: Content, at: int, size: int) -> bytes:
    return bytes(synced[at : at + size]).ljust(len(written[at : at + size]), b"\0")
