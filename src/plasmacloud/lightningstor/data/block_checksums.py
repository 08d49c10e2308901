"""Checksums that verify a range of a piece without reading the rest. This module is pure.

They are the intermediate values of the piece's CRC: before its first block, and after each block.
"""

import struct
from typing import Final

from plasmacloud.base.checksum import crc32
from plasmacloud.rpc.bulk import Bytes

BLOCK_BYTES: Final = 32 << 10
WHOLE_READ_BYTES: Final = 128 << 10
"""A piece of up to this size has no block checksums, and is always read whole."""
_CRC: Final = struct.Struct("<I")


def compute(name: bytes, data: Bytes) -> bytes:
    values, view = [crc32(name)], memoryview(data)
    for start in range(0, len(view), BLOCK_BYTES):
        values.append(crc32(view[start : start + BLOCK_BYTES], values[-1]))
    return b"".join(map(_CRC.pack, values))


def verify(checksums: bytes, piece_checksum: int, first: int, stop: int, data: Bytes) -> bool:
    """Return whether ``data`` is exactly the blocks from ``first`` to before ``stop`` of the piece."""
    if len(checksums) < (stop + 1) * _CRC.size or not checksums.endswith(_CRC.pack(piece_checksum)):
        return False
    before, after = (_CRC.unpack_from(checksums, block * _CRC.size)[0] for block in (first, stop))
    return bool(crc32(data, before) == after)
