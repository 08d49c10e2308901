"""Pure functions on ranges of bytes."""

from collections.abc import Iterable
from typing import Final

from plasmacloud.vmc.storage.shared.images.protocol import Extent

BLOCK_BYTES: Final = 64 << 10


def merged(extents: Iterable[Extent], size_bytes: int) -> list[Extent]:
    """Return the sorted union of extents, cut off at ``size_bytes``."""
    union: list[Extent] = []
    for start, length in sorted(extents):
        end = min(start + length, size_bytes)
        if union and start <= sum(union[-1]):
            union[-1] = union[-1][0], max(end, sum(union[-1])) - union[-1][0]
        elif start < end:
            union.append((start, end - start))
    return union


def differences(first: bytes, second: bytes) -> list[Extent]:
    """Return the runs of blocks in which two buffers of equal length differ."""
    blocks = (slice(start, start + BLOCK_BYTES) for start in range(0, len(first), BLOCK_BYTES))
    return merged(((block.start, BLOCK_BYTES) for block in blocks if first[block] != second[block]), len(first))
