"""Stripe naming and erasure coding. A blob is cut into stripes, each stored as pieces: copies, or six shards.

::

    name of a stripe = ID of the blob (16 bytes), number (4)
    name of a piece  = name of the stripe, shard (1; 0 for a copy)
"""

import functools
from collections.abc import Iterable
from typing import Any, Final

from plasmacloud.base.checksum import crc32
from plasmacloud.lightningstor.records import Blob
from plasmacloud.rpc.bulk import Bytes

STRIPE_BYTES: Final = 2 << 20
CODED_FROM_BYTES: Final = 1 << 20
DATA_SHARDS: Final = 4
SHARDS: Final = 6
BLOB_ID_BYTES: Final = 16
_SHARD_HEADER_BYTES: Final = 80
"""The size of liberasurecode's fragment header."""


def stripe_name(blob_id: bytes, number: int) -> bytes:
    """Return the name of a blob's stripe; ``number`` starts at 0."""
    return blob_id + number.to_bytes(4)


def count_stripes(blob: Blob) -> int:
    """Return the number of stripes in a blob; an empty blob has none."""
    return -(-blob.size // STRIPE_BYTES)


def epoch_of(name: bytes) -> int:
    """Return the epoch in the name of a blob, stripe or piece."""
    return int.from_bytes(name[12:BLOB_ID_BYTES])


def piece_checksum(name: bytes, data: Bytes) -> int:
    """Return a piece's CRC. It covers the name, so that valid data in the wrong place counts as damage."""
    return crc32(data, crc32(name))


def locate(length: int, start: int, end: int, *, coded: bool) -> list[tuple[int, int, int]]:
    """Return the shard, start and end of each piece's share of a range in a stripe of ``length`` bytes.

    The code is systematic: after its header, each data shard holds a quarter of the stripe unchanged.
    """
    if not coded:
        return [(0, start, end)]
    size, header = -(-length // DATA_SHARDS), _SHARD_HEADER_BYTES
    return [
        (shard, header + max(0, start - shard * size), header + min(size, end - shard * size))
        for shard in range(start // size, -(-end // size))
    ]


def encode(stripe: Bytes) -> list[bytes]:
    """Erasure-code a stripe into six shards, any four of which can restore it."""
    return list(_coder().encode(bytes(stripe)))


def decode(shards: Iterable[Bytes]) -> bytes:
    """Restore a stripe from at least four shards."""
    return bytes(_coder().decode([bytes(shard) for shard in shards]))


@functools.cache
def _coder() -> Any:
    from pyeclib.ec_iface import ECDriver

    return ECDriver(k=DATA_SHARDS, m=SHARDS - DATA_SHARDS, ec_type="isa_l_rs_cauchy")
