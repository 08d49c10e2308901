"""Derives the CRCs of unconverted data. No other code computes a checksum from data at rest.

Releases before 0.6.0 kept a ``.sums`` file for snapshots, images and new clones. It has a slot for each region, with a
SHA-256 or a folded CRC for each chunk. Data that contradicts them gets CRCs that it cannot match, so it stays bad.
"""

import contextlib
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final

import msgspec
from awscrt.checksums import crc32c

from plasmacloud.vmc.storage.builtin.files.crc_file import read_record
from plasmacloud.vmc.storage.builtin.files.drive_reads import read_blocks
from plasmacloud.vmc.storage.shared.block_crcs import CHUNK_BLOCKS, CRC_BYTES, LOST_CRC, block_crcs, crc_slice
from plasmacloud.vmc.storage.shared.chunks import (
    BLOCK_BYTES,
    CHUNK_BYTES,
    REGION_CHUNKS,
    allocated_units,
    chunk_range,
    chunks_of,
    digest,
    read_at,
    region_chunks,
)

_SLOT_BYTES: Final = 40 << 10


class _Page(msgspec.Struct, frozen=True, array_like=True):
    identity: bytes
    region: int
    size_bytes: int
    digests: dict[int, bytes]  # Chunks of zeros are left out, and "?" stands for an unknown digest.
    period: int = 0
    folded: dict[int, bytes] = {}


def old_checksum_path(path: Path) -> Path:
    """Return the ``.sums`` file of an image or of a snapshot's volume. It is always in the data directory."""
    return path.with_suffix(".sums")


def matches(chunk: bytes, checksum: bytes) -> bool:
    if len(checksum) != CRC_BYTES:
        return checksum == digest(chunk)
    folded: int = crc32c(block_crcs(chunk).ljust(CHUNK_BLOCKS * CRC_BYTES, b"\0")[::-1])
    return int.from_bytes(checksum, "little") == folded


class OldChecksums:
    """Reads the ``.sums`` pages with this ``identity``, or any. ``stamps`` returns when chunks were written."""

    def __init__(
        self, path: Path, identity: bytes | None, stamps: Callable[[int], Sequence[int]] | None = None
    ) -> None:
        self.path, self._identity, self._stamps = path, identity, stamps

    def regions(self) -> set[int]:
        with contextlib.suppress(FileNotFoundError), self.path.open("rb", buffering=0) as file:
            return set(allocated_units(file.fileno(), 0, self.path.stat().st_size, _SLOT_BYTES))
        return set()

    def data_chunks(self, chunks: range) -> set[int]:
        """Return the chunks that hold data according to the old checksums."""
        return {chunk for chunk, (_, checksum) in self._digests(chunks).items() if checksum}

    def crcs(
        self, descriptor: int, offset: int, length: int, seen: Sequence[bytes | None] = (), *, strict: bool = False
    ) -> bytes:
        """Return the CRCs of a range. An unreadable block gets `LOST_CRC`, or raises ``OSError`` with ``strict``.

        A caller that has just read the blocks passes them as ``seen``, so that a failed second read condemns none.
        """
        known = dict(enumerate(seen, offset // BLOCK_BYTES))
        digests, crcs = self._digests(chunks_of(offset, length)), []
        for chunk in chunks_of(offset, length):
            try:
                parts = [read_at(descriptor, chunk * CHUNK_BYTES, CHUNK_BYTES)]
            except OSError:
                if strict:
                    raise
                blocks = enumerate(read_blocks(descriptor, chunk * CHUNK_BYTES, CHUNK_BYTES), chunk * CHUNK_BLOCKS)
                parts = [block or known.get(number) or b"" for number, block in blocks]
            if chunk in digests and all(parts) and not matches(b"".join(parts)[: digests[chunk][0]], digests[chunk][1]):
                parts = [b""] * CHUNK_BLOCKS
            crcs += [block_crcs(part) if part else LOST_CRC for part in parts]
        return b"".join(crcs)[crc_slice(offset % CHUNK_BYTES, length)]

    def _digests(self, chunks: range) -> dict[int, tuple[int, bytes]]:
        """Return the length and the checksum of each chunk that has a valid one."""
        digests = {}
        for region in range(chunks.start // REGION_CHUNKS, -(-chunks.stop // REGION_CHUNKS)):
            page = None
            with contextlib.suppress(OSError), self.path.open("rb", buffering=0) as file:
                page = read_record(file.fileno(), region * _SLOT_BYTES, _SLOT_BYTES, _Page)
            if page is not None and page.region == region and self._identity in (None, page.identity):
                stamps = self._stamps(region) if self._stamps else None
                for chunk in filter(chunks.__contains__, region_chunks(region, page.size_bytes)):
                    checksum = page.folded.get(chunk) or page.digests.get(chunk, b"")
                    if checksum != b"?" and (stamps is None or stamps[chunk % REGION_CHUNKS] < page.period):
                        digests[chunk] = chunk_range(chunk, page.size_bytes)[1], checksum
        return digests
