"""The checksum file of a volume, a stage, a snapshot or an image.

::

    0         a slot for a `Header`: a CRC-32, a length, and MessagePack
    15 MiB    a volume's writes that a running sync covers; see `engine.sync_intents`
    16 MiB    a second slot; the two are written in turn
    32 MiB    four bytes for each 4 KiB block of the data; see `block_crcs`

A CRC is computed when its block arrives in the pool, and is then copied with that block. A block is *bad* if it differs
from its CRC, so a copy of a bad block is bad too.
"""

import contextlib
import itertools
import os
import struct
import zlib
from pathlib import Path
from typing import Final, TypeVar

import msgspec

from plasmacloud.vmc.model.scrubs import Problem
from plasmacloud.vmc.storage.builtin.files.damage_log import Doubt
from plasmacloud.vmc.storage.builtin.files.drive_reads import read_blocks, read_uncached
from plasmacloud.vmc.storage.builtin.files.links import data_path
from plasmacloud.vmc.storage.builtin.files.provenance import Provenance
from plasmacloud.vmc.storage.builtin.files.shared_file import SharedFile
from plasmacloud.vmc.storage.shared.block_crcs import CHUNK_BLOCKS, CRC_BYTES, split
from plasmacloud.vmc.storage.shared.chunks import BLOCK_BYTES, CHUNK_BYTES, REGION_BYTES, allocated_units, read_at

_SLOT_BYTES: Final = 16 << 20
INTENT_BYTES: Final = 1 << 20
INTENT_AT: Final = _SLOT_BYTES - INTENT_BYTES
_CRCS_AT: Final = 2 * _SLOT_BYTES
_PAGE_SPAN: Final = BLOCK_BYTES // CRC_BYTES * BLOCK_BYTES
"""One page of CRCs describes this much data."""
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


def write_record(file: SharedFile, offset: int, slot_bytes: int, record: msgspec.Struct, unit_bytes: int = 1) -> None:
    body = msgspec.msgpack.encode(record)
    assert _PREFIX.size + len(body) <= slot_bytes
    data = _PREFIX.pack(zlib.crc32(body), len(body)) + body + bytes(-(_PREFIX.size + len(body)) % unit_bytes)
    file.write(offset, len(data), data)


class Header(msgspec.Struct, frozen=True, array_like=True):
    """The header of a checksum file. `engine.volume_checksums` explains the fields that only a volume uses."""

    sequence: int = 0
    identity: bytes = b""
    period: int = 0
    boot_id: str = ""
    file_bytes: int = 0
    uncertain: set[int] = set()
    unconverted: set[int] = set()
    damage: dict[int, tuple[Problem, bytes]] = {}
    last_stamp: int = 0
    """The change log's newest stamp. It reveals writes that release 0.4.0 made in a period before ``period``."""
    closed_ns: int = 0
    """The data's modification time if it was closed cleanly."""
    inode: int = 0
    """The checksum file's inode. It changes when the pool is copied, so a new modification time then proves no edit."""
    doubts: dict[int, Doubt] = {}
    settled: set[int] = set()
    """The regions that release 0.6.0 listed in ``uncertain`` although they are settled. This is no longer written."""
    crash: Doubt | None = None
    rewritten: dict[int, tuple[int, bytes]] = {}
    unverified_blocks: int = 0
    is_derived: bool = False
    """Whether a snapshot or an image had no checksums, so that these CRCs may describe damage."""
    provenance: Provenance = Provenance.ORIGINAL


class _Progress(msgspec.Struct, frozen=True):
    """The progress of an unfinished checksum file, which is stored in place of the header until `seal`."""

    done_bytes: int
    token: int


def crc_path(path: Path) -> Path:
    """Return the checksum file of an image, of a snapshot's volume or of a draft."""
    return data_path(path).with_suffix(".crc")


def crc_position(offset: int) -> int:
    """Return the position of the CRC of the first block that begins at or after an offset of the data."""
    return _CRCS_AT - (-offset // BLOCK_BYTES) * CRC_BYTES


class CrcFile(SharedFile):
    """An open checksum file. Offsets and sizes are those of the data, and ranges begin at a block."""

    def __init__(self, path: Path, *, create: bool = False, mode: int = os.O_RDWR) -> None:
        super().__init__(path, create=create, mode=mode)
        self._allocated = bytearray()  # by page of CRCs: 1 if it is known not to be a hole

    def header(self) -> Header:
        """Return the newer header, or an empty one. One unreadable slot counts as torn."""
        headers = []
        for at in (0, _SLOT_BYTES):
            try:
                headers.append(read_record(self.fileno(), at, _SLOT_BYTES, Header) or Header())
            except OSError:
                if at and not headers:
                    raise
        return max(headers, key=lambda each: each.sequence)

    def has_both_headers(self) -> bool:
        """Return whether both slots are intact. Otherwise `header` may be older than the one that was lost."""
        try:
            return all(read_record(self.fileno(), at, _SLOT_BYTES, Header) for at in (0, _SLOT_BYTES))
        except OSError:
            return False

    def write_header(self, header: Header) -> Header:
        """Write a header with the next sequence number, without syncing it, and return it.

        It fills whole pages, because a write to a part of a page fails if the drive cannot read the rest.
        """
        following = msgspec.structs.replace(header, sequence=header.sequence + 1)
        write_record(self, header.sequence % 2 * _SLOT_BYTES, INTENT_AT, following, BLOCK_BYTES)
        return following

    def progress(self, token: int = 0) -> int:
        """Return the offset that `record_progress` has recorded with this token, or 0."""
        progress = read_record(self.fileno(), 0, _SLOT_BYTES, _Progress)
        return progress.done_bytes if progress and progress.token == token else 0

    def record_progress(self, done_bytes: int, token: int = 0) -> None:
        """Sync the CRCs, and note that they are complete up to an offset."""
        os.fdatasync(self.fileno())
        write_record(self, 0, _SLOT_BYTES, _Progress(done_bytes, token))

    def seal(
        self,
        data: os.stat_result,
        damage: dict[int, tuple[Problem, bytes]],
        *,
        is_derived: bool = False,
        provenance: Provenance = Provenance.ORIGINAL,
    ) -> None:
        """Record durably that the CRCs describe the synced file with this status, as for a cleanly closed volume."""
        self.truncate(file_bytes := crc_position(data.st_size))
        os.fdatasync(self.fileno())
        inode = os.fstat(self.fileno()).st_ino
        header = Header(
            file_bytes=file_bytes,
            damage=damage,
            closed_ns=data.st_mtime_ns,
            inode=inode,
            is_derived=is_derived,
            provenance=provenance,
        )
        self.write_header(self.write_header(header))  # Both slots get it, so that damage to one does no harm.
        os.fdatasync(self.fileno())

    def read(self, offset: int, length: int) -> bytes:
        return read_at(self.fileno(), crc_position(offset), -(-length // BLOCK_BYTES) * CRC_BYTES)

    def store(self, offset: int, length: int, crcs: bytes | None) -> None:
        """Write the CRCs of a range. None stands for those of zeros."""
        if crcs is None:
            pages = slice(offset // _PAGE_SPAN, -(-(offset + length) // _PAGE_SPAN))
            self._allocated[pages] = bytes(len(self._allocated[pages]))
        self.write(crc_position(offset), -(-length // BLOCK_BYTES) * CRC_BYTES, crcs)

    def allocate(self, offset: int, length: int) -> None:
        """Allocate space for the CRCs of any range, without changing them. No `store` may run at the same time."""
        known, page = self._allocated, offset // _PAGE_SPAN
        while (start := page * _PAGE_SPAN) < offset + length:
            if page >= len(known) or not known[page]:
                self.write(crc_position(start), CRC_BYTES, self.read(start, BLOCK_BYTES))
                known += bytes(max(0, page + 1 - len(known)))
                known[page] = 1
            page += 1

    def copy_in(self, offset: int, crcs: bytes) -> None:
        """Write CRCs, and leave those of a hole unallocated."""
        self.write(crc_position(offset), len(crcs), crcs if crcs != bytes(len(crcs)) else None)

    def grow(self, size_bytes: int) -> None:
        if os.fstat(self.fileno()).st_size < crc_position(size_bytes):
            self.truncate(crc_position(size_bytes))

    def unreadable_pages(self) -> dict[int, int]:
        """Return the position of each page that the drive cannot read, with its region (below 0 in a header)."""
        pages: list[int] = []
        for offset, length in self.data_ranges(os.fstat(self.fileno()).st_size):
            try:
                read_uncached(self.fileno(), offset, length)
            except OSError:
                blocks = zip(itertools.count(offset, BLOCK_BYTES), read_blocks(self.fileno(), offset, length))
                pages += [at for at, page in blocks if page is None]
        return {at: (at - _CRCS_AT) // BLOCK_BYTES * _PAGE_SPAN // REGION_BYTES for at in pages}

    def regions(self, size_bytes: int) -> set[int]:
        """Return the regions that hold data according to their CRCs."""
        unit = REGION_BYTES // BLOCK_BYTES * CRC_BYTES
        return {
            it - _CRCS_AT // unit for it in allocated_units(self.fileno(), _CRCS_AT, crc_position(size_bytes), unit)
        }

    def data_chunks(self, chunks: range) -> set[int]:
        """Return the chunks that hold data according to their CRCs, even if damage has turned them into holes."""
        nonzero, width = set[int](), CHUNK_BLOCKS * CRC_BYTES
        start, end = crc_position(chunks.start * CHUNK_BYTES), crc_position(chunks.stop * CHUNK_BYTES)
        for page in allocated_units(self.fileno(), start, end, BLOCK_BYTES):
            first, empty = (page * BLOCK_BYTES - _CRCS_AT) // width, bytes(width)
            crcs = split(self.read(first * CHUNK_BYTES, BLOCK_BYTES // width * CHUNK_BYTES), width)
            nonzero.update(chunk for chunk, each in enumerate(crcs, first) if each != empty and chunk in chunks)
        return nonzero


def provenance_of(path: Path) -> Provenance:
    """Return the provenance that a snapshot's volume has inherited. `StoredFile` deals with lost checksums."""
    with contextlib.suppress(OSError):
        return CrcFile(crc_path(path), mode=os.O_RDONLY).header().provenance
    return Provenance.ORIGINAL
