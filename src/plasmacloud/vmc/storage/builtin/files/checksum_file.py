"""The file that holds the checksums of a snapshot or an image.

The file is sparse, with one slot for each region. A slot holds a CRC-32, a length, and a `Page` as MessagePack. A page
that is torn, unreadable or meant for another file counts as absent, so damage to this file never condemns any data.
"""

import contextlib
import fcntl
import os
import struct
import zlib
from collections.abc import Iterable
from pathlib import Path
from typing import Final, TypeVar

import msgspec

from plasmacloud.vmc.storage.builtin.files.block_crcs import CRC_BYTES, block_crcs, fold
from plasmacloud.vmc.storage.builtin.files.shared_file import SharedFile
from plasmacloud.vmc.storage.shared.chunks import allocated_units, chunk_range, digest, read_at, write_at

SUFFIX: Final = ".sums"
UNKNOWN: Final = b"?"
"""Stands for the digest of a chunk that was not read, or was unreadable."""
SNAPSHOT_IDENTITY: Final = b"snapshot"
"""A snapshot never changes, and its checksums are replaced together with its directory."""
_SLOT_BYTES: Final = 40 << 10
_PREFIX: Final = struct.Struct("<II")

T = TypeVar("T")


def read_record(descriptor: int, offset: int, slot_bytes: int, kind: type[T]) -> T | None:
    """Return what `write_record` has written, or None if it is absent or torn. Raises ``OSError``."""
    crc, length = _PREFIX.unpack(read_at(descriptor, offset, _PREFIX.size))
    body = read_at(descriptor, offset + _PREFIX.size, min(length, slot_bytes))
    try:
        return msgspec.msgpack.decode(body, type=kind) if zlib.crc32(body) == crc else None
    except msgspec.MsgspecError:
        return None


def write_record(descriptor: int, offset: int, slot_bytes: int, record: msgspec.Struct) -> None:
    body = msgspec.msgpack.encode(record)
    assert _PREFIX.size + len(body) <= slot_bytes
    write_at(descriptor, offset, _PREFIX.size + len(body), _PREFIX.pack(zlib.crc32(body), len(body)) + body)


class Page(msgspec.Struct, frozen=True, array_like=True):
    """The checksums of one region of a file that had ``size_bytes``. Chunks of zeros are left out of ``digests``."""

    identity: bytes
    region: int
    size_bytes: int
    digests: dict[int, bytes]
    period: int = 0
    """In a volume, the page describes the beginning of this period of the change log."""
    folded: dict[int, bytes] = {}
    """The CRCs that a reflink has inherited from its volume. They stand in for `UNKNOWN` digests."""

    def known(self, chunks: Iterable[int]) -> dict[int, bytes]:
        """Return the checksums that this page has for some chunks of its region."""
        checksums = ((chunk, self.folded.get(chunk) or self.digests.get(chunk, b"")) for chunk in chunks)
        return {chunk: checksum for chunk, checksum in checksums if checksum != UNKNOWN}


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
                page = read_record(file.fileno(), region * _SLOT_BYTES, _SLOT_BYTES, Page)
        except OSError:
            return None
        return page if page is not None and (page.identity, page.region) == (self._identity, region) else None

    def write(self, region: int, size_bytes: int, digests: dict[int, bytes], period: int = 0) -> None:
        """Replace a page, without syncing it. Raises ``OSError``, also if the file was deleted with its data."""
        nonzero = {chunk: checksum for chunk, checksum in digests.items() if checksum}
        folded = {chunk: checksum for chunk, checksum in digests.items() if len(checksum) == CRC_BYTES}
        page = Page(self._identity, region, size_bytes, nonzero | dict.fromkeys(folded, UNKNOWN), period, folded)
        with self.path.open("r+b", buffering=0) as file:
            fcntl.flock(file, fcntl.LOCK_EX)
            write_record(file.fileno(), region * _SLOT_BYTES, _SLOT_BYTES, page)

    def pin(self) -> None:
        """Keep using the present file even if it is deleted or replaced. Raises ``OSError``."""
        self._pinned = SharedFile(self.path, create=True)
        self.path = Path(f"/proc/self/fd/{self._pinned.fileno()}")

    def copy_to(self, target: "ChecksumFile", period: int = 0) -> None:
        """Write all pages to another file, and sync it. Raises ``OSError``."""
        file = SharedFile(target.path, create=True)
        for page in filter(None, map(self.read, self.regions())):
            copy = msgspec.structs.replace(page, identity=target._identity, period=period)
            write_record(file.fileno(), page.region * _SLOT_BYTES, _SLOT_BYTES, copy)
        os.fsync(file.fileno())


def matches(data: bytes, checksum: bytes | None) -> bool:
    """Return whether a chunk has this digest or folded CRC."""
    return checksum is not None and checksum == (fold(block_crcs(data)) if len(checksum) == CRC_BYTES else digest(data))


def hash_chunks(descriptor: int, chunks: Iterable[int], size_bytes: int, known: dict[int, bytes]) -> dict[int, bytes]:
    """Return the digests of chunks. One that is unreadable or differs from a ``known`` checksum keeps what is known."""
    digests = {}
    for chunk in chunks:
        digests[chunk] = known.get(chunk, UNKNOWN)
        with contextlib.suppress(OSError):
            data = read_at(descriptor, *chunk_range(chunk, size_bytes))
            if chunk not in known or matches(data, known[chunk]):
                digests[chunk] = digest(data)
    return digests


def mismatches(offset: int, data: bytes, checksums: dict[int, bytes]) -> list[int]:
    """Return the chunks that differ from their checksums. ``data`` begins at ``offset``, and holds whole chunks."""
    ranges = ((chunk, *chunk_range(chunk, offset + len(data))) for chunk in checksums)
    return [
        chunk
        for chunk, start, length in ranges
        if not matches(data[start - offset : start - offset + length], checksums[chunk])
    ]


def suspects(digests: dict[int, bytes], checksums: dict[int, bytes]) -> set[int]:
    """Return the chunks that are unreadable or differ from their checksums. ``digests`` may leave out holes."""
    unreadable = {chunk for chunk, actual in digests.items() if actual == UNKNOWN}
    return unreadable | {chunk for chunk, checksum in checksums.items() if digests.get(chunk, b"") != checksum}
