"""Computes the CRC32C of each block of some data."""

import struct
from collections.abc import Iterator
from typing import Final

from awscrt.checksums import crc32c

from plasmacloud.vmc.storage.shared.chunks import BLOCK_BYTES, CHUNK_BYTES, Buffer

CHUNK_BLOCKS: Final = CHUNK_BYTES // BLOCK_BYTES
CRC_BYTES: Final = 4
ZERO_CRC: Final = bytes(CRC_BYTES)
CONFLICT_CRC: Final = b"\xc0\x9f\x11\xc7"
"""Replaces the CRC of a block whose replicas differ although each was verified, so that every version is bad."""
LOST_CRC: Final = b"\x10\x57\xc2\xc5"
"""Replaces the CRC of a bad block whose right content is unknown."""
_OF_ZEROS: Final[int] = crc32c(bytes(BLOCK_BYTES))
_pack: Final = struct.Struct("<I").pack


def block_crcs(data: Buffer) -> bytes:
    """Return the packed CRC of each block, XORed so that a block of zeros has the CRC 0. A short one is padded."""
    if len(data) == BLOCK_BYTES:
        return _pack(crc32c(data) ^ _OF_ZEROS)
    view = memoryview(bytes(data) + bytes(-len(data) % BLOCK_BYTES) if len(data) % BLOCK_BYTES else data)
    crcs = [crc32c(view[at : at + BLOCK_BYTES]) ^ _OF_ZEROS for at in range(0, len(view), BLOCK_BYTES)]
    return struct.pack(f"<{len(crcs)}I", *crcs)


def bad_blocks(offset: int, data: Buffer, crcs: bytes) -> list[int]:
    """Return the offsets of the blocks that differ from their CRCs, where ``data`` begins at ``offset``."""
    if (actual := block_crcs(data)) == crcs:
        return []
    expected = split(crcs)
    return [offset + index * BLOCK_BYTES for index, crc in enumerate(split(actual)) if crc != expected[index]]


def split_at_bad_blocks(offset: int, data: bytes, crcs: bytes) -> Iterator[tuple[int, bytes, bytes]]:
    """Yield the offset and the data of each intact run and each bad block. Only a bad block comes with its CRC."""
    start = 0
    for at in [*bad_blocks(0, data, crcs), len(data)]:
        if start < at:
            yield offset + start, data[start:at], b""
        start = at + BLOCK_BYTES
        if at < len(data):
            span = crc_slice(at, BLOCK_BYTES)
            yield offset + at, data[at:start], crcs[span.start : span.stop]


def crc_slice(offset: int, length: int) -> slice:
    """Return where the CRCs of the blocks that a range touches lie among packed CRCs that begin at offset 0."""
    return slice(offset // BLOCK_BYTES * CRC_BYTES, -(-(offset + length) // BLOCK_BYTES) * CRC_BYTES)


def split(data: bytes, size_bytes: int = CRC_BYTES) -> list[bytes]:
    return [data[at : at + size_bytes] for at in range(0, len(data), size_bytes)]
