"""The file that holds the checksums of a volume, a snapshot or an image.

The file is sparse, with one slot for each region. A slot holds a CRC-32, a length, and a `Page` as MessagePack. A page
that is torn, unreadable or meant for another file counts as absent, so damage to this file never condemns any data.
"""

import fcntl
import struct
import zlib
from collections.abc import Iterable
from pathlib import Path
from typing import Final

import msgspec

from plasmacloud.vmc.storage.shared.chunks import allocated_units, chunk_range, digest, read_at, write_at

SUFFIX: Final = ".sums"
UNKNOWN: Final = b"?"
"""Stands for the digest of a chunk that was not read, or was unreadable."""
SNAPSHOT_IDENTITY: Final = b"snapshot"
"""A snapshot never changes, and its checksums are replaced together with its directory."""
_SLOT_BYTES: Final = 40 << 10
_PREFIX: Final = struct.Struct("<II")


class Page(msgspec.Struct, frozen=True, array_like=True):
    """The checksums of one region of a file that had ``size_bytes``. Chunks of zeros are left out of ``digests``."""

    identity: bytes
    region: int
    size_bytes: int
    digests: dict[int, bytes]
    period: int = 0
    """For a volume: the page describes the data at the beginning of this period of the change log."""

    def known(self, chunks: Iterable[int]) -> dict[int, bytes]:
        """Return the checksums that this page has for some chunks of its region."""
        return {chunk: checksum for chunk in chunks if (checksum := self.digests.get(chunk, b"")) != UNKNOWN}


class ChecksumFile:
    """The pages in ``path`` that belong to the data with this ``identity``. Any thread may use it."""

    def __init__(self, path: Path, identity: bytes) -> None:
        self.path = path
        self._identity = identity

    def create(self) -> None:
        """Create the file unless it exists. Raises ``OSError``."""
        self.path.touch(0o600)

    def regions(self) -> list[int]:
        """Return the regions that may have a page."""
        try:
            with self.path.open("rb", buffering=0) as file:
                return list(allocated_units(file.fileno(), 0, self.path.stat().st_size, _SLOT_BYTES))
        except OSError:
            return []

    def read(self, region: int) -> Page | None:
        try:
            with self.path.open("rb", buffering=0) as file:
                fcntl.flock(file, fcntl.LOCK_SH)
                slot = read_at(file.fileno(), region * _SLOT_BYTES, _SLOT_BYTES)
            crc, length = _PREFIX.unpack_from(slot)
            body = slot[_PREFIX.size : _PREFIX.size + length]
            page = msgspec.msgpack.decode(body, type=Page) if zlib.crc32(body) == crc else None
        except (OSError, msgspec.MsgspecError):
            return None
        return page if page is not None and (page.identity, page.region) == (self._identity, region) else None

    def write(self, region: int, size_bytes: int, digests: dict[int, bytes], period: int = 0) -> None:
        """Replace a page, without syncing it. Raises ``OSError``, also if the file was deleted with its data."""
        nonzero = {chunk: checksum for chunk, checksum in digests.items() if checksum}
        body = msgspec.msgpack.encode(Page(self._identity, region, size_bytes, nonzero, period))
        slot = _PREFIX.pack(zlib.crc32(body), len(body)) + body
        assert len(slot) <= _SLOT_BYTES
        with self.path.open("r+b", buffering=0) as file:
            fcntl.flock(file, fcntl.LOCK_EX)
            write_at(file.fileno(), region * _SLOT_BYTES, len(slot), slot)


def hash_chunks(descriptor: int, chunks: Iterable[int], size_bytes: int) -> dict[int, bytes]:
    """Return the digests of chunks of a file, with `UNKNOWN` for those that are unreadable."""
    digests = {}
    for chunk in chunks:
        try:
            digests[chunk] = digest(read_at(descriptor, *chunk_range(chunk, size_bytes)))
        except OSError:
            digests[chunk] = UNKNOWN
    return digests


def mismatches(offset: int, data: bytes, checksums: dict[int, bytes]) -> list[int]:
    """Return the chunks that differ from their checksums. ``data`` begins at ``offset``, and holds whole chunks."""
    ranges = ((chunk, *chunk_range(chunk, offset + len(data))) for chunk in checksums)
    return [
        chunk
        for chunk, start, length in ranges
        if digest(data[start - offset : start - offset + length]) != checksums[chunk]
    ]


def suspects(digests: dict[int, bytes], checksums: dict[int, bytes]) -> set[int]:
    """Return the chunks that are unreadable or differ from their checksums. ``digests`` may leave out holes."""
    unreadable = {chunk for chunk, actual in digests.items() if actual == UNKNOWN}
    return unreadable | {chunk for chunk, checksum in checksums.items() if digests.get(chunk, b"") != checksum}
