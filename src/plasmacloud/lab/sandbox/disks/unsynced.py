"""What a disk has of a file whose newest changes were never synced. Pure.

``synced`` is what the file was when it was last synced, ``written`` what programs see. A disk writes whole sectors; the
kernel loses whole pages.
"""

from collections.abc import Iterator
from mmap import mmap
from typing import Final, NamedTuple

SECTOR_BYTES: Final = 512
PAGE_BYTES: Final = 4096
_CHUNK_BYTES: Final = 1 << 18
Content = bytes | bytearray | mmap


class Patch(NamedTuple):
    """Some bytes at a place in a file."""

    at: int
    data: bytes


def changed(synced: Content, written: Content, unit: int) -> Iterator[int]:
    """Where each sector, or page, begins that is not as it was."""
    for start in range(0, len(written), _CHUNK_BYTES):
        if synced[start : start + _CHUNK_BYTES] != written[start : start + _CHUNK_BYTES]:
            for at in range(start, min(start + _CHUNK_BYTES, len(written)), unit):
                if synced[at : at + unit] != written[at : at + unit]:
                    yield at


def lost_pages(synced: Content, written: Content) -> list[tuple[Patch, Patch]]:
    """Every page that changed: as it was, and as it is. Where there was nothing, the disk has zeros."""
    return [
        (
            Patch(at, _was(synced, written, at, PAGE_BYTES)),
            Patch(at, bytes(written[at : at + PAGE_BYTES])),
        )
        for at in changed(synced, written, PAGE_BYTES)
    ]


def torn(synced: Content, written: Content) -> tuple[list[Patch], int, int]:
    """The power goes after half of the sectors: what the others were, how many got there, and how many did not."""
    sectors = [*changed(synced, written, SECTOR_BYTES)]
    arrived = len(sectors) // 2
    old = [Patch(at, _was(synced, written, at, SECTOR_BYTES)) for at in sectors[arrived:]]
    return old, arrived, len(old)


def _was(synced: Content, written: Content, at: int, size: int) -> bytes:
    return bytes(synced[at : at + size]).ljust(len(written[at : at + size]), b"\0")
