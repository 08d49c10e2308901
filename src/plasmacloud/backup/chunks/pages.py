"""The pages that map a volume's regions to chunks, and the choice of the data to repack or to verify. No I/O."""

import collections
from collections.abc import Iterable, Sequence, Set
from typing import Final

from plasmacloud.backup.chunks.chunk_set import ChunkSet
from plasmacloud.backup.chunks.extents import Extent
from plasmacloud.backup.chunks.manifest import CHUNK_BYTES, Chunk, Page, Paging
from plasmacloud.backup.chunks.names import lender_of
from plasmacloud.vmc.storage.shared.block_set import pieces

SMALLEST_REGION_BYTES = 64 << 20
_LARGEST_REGION_BYTES: Final = 1 << 30
_REGIONS: Final = 1024
_OBSOLETE_SHARE: Final = 0.5
"""How much obsolete data a region's chunks may hold, in proportion to its live data."""
_REPACK_FACTOR: Final = 4
"""Repacking stops once it has read this multiple of the changes."""


def region_bytes_for(size_bytes: int) -> int:
    """Return the size of a new volume's regions: a power of two that keeps both the manifest and the pages small."""
    return min(max(1 << ((size_bytes - 1) // _REGIONS).bit_length(), SMALLEST_REGION_BYTES), _LARGEST_REGION_BYTES)


def has_turn(since_ns: int, now_ns: int, every_ns: int, region: int) -> bool:
    """Return whether a region's recurring turn lies in a period. The golden ratio spreads the turns evenly."""
    turn_ns = int((region + 1) * 0.6180339887 * every_ns)
    return (turn_ns - since_ns) % every_ns < now_ns - since_ns


def make_page(extents: Iterable[Extent], chunks: Sequence[Chunk]) -> Page:
    """Return a page with sorted and joined extents, and with only the chunks that they use."""
    indexes: dict[Chunk, int] = {}
    joined: list[Extent] = []
    for offset, length, old, position in sorted(extents):
        index = indexes.setdefault(chunks[old], len(indexes))
        start, covered, last, at = joined[-1] if joined else (0, 0, -1, 0)
        if (start + covered, last, at + covered) == (offset, index, position):
            joined[-1] = start, covered + length, index, at
        else:
            joined.append((offset, length, index, position))
    return Page(joined, list(indexes))


def split_page(whole: Page, region_bytes: int) -> dict[int, Page]:
    """Divide the extents of a file that has no regions."""
    regions = collections.defaultdict[int, list[Extent]](list)
    for offset, length, index, position in whole.extents:
        for start, count in pieces([(offset, length)], region_bytes):
            regions[start // region_bytes].append((start, count, index, position + start - offset))
    return {number: make_page(extents, whole.chunks) for number, extents in regions.items()}


def choose_repack(kept: Page, paging: Paging, changed_bytes: int, written_bytes: int) -> set[int]:
    """Return the indexes of the chunks whose live data is to be stored again, when ``kept`` is left of a region.

    The emptiest chunks go first, which frees the most for each copied byte. Too many small chunks are merged.
    Borrowed chunks stay, because a copy would free nothing.
    """
    live = collections.Counter[int]()
    for _, length, index, _ in kept.extents:
        if not lender_of(kept.chunks[index].name):
            live[index] += length
    held = {it: kept.chunks[it].size_bytes / (1 + paging.shared.get(kept.chunks[it].name, 0)) for it in live}
    excess = sum(max(0, held[it] - live[it]) for it in live) - _OBSOLETE_SHARE * (live.total() + written_bytes)
    wanted = []
    for index in sorted(live, key=lambda it: live[it] / held[it]):
        if excess <= 0:
            break
        wanted.append(index)
        excess -= held[index] - live[index]
    if len(live) > 4 * paging.region_bytes // CHUNK_BYTES:
        wanted += sorted(live.keys() - wanted, key=live.__getitem__)[: len(live) // 2]
    chosen, budget = set(), _REPACK_FACTOR * changed_bytes
    for index in wanted:
        if budget > 0:
            chosen.add(index)
            budget -= kept.chunks[index].size_bytes
    return chosen


class Usage:
    """Counts the regions that use each chunk of a volume, as `Paging.used` and `Paging.shared` store it."""

    def __init__(self, paging: Paging) -> None:
        self.used, self.shared = ChunkSet.decode(paging.used), collections.Counter(paging.shared)

    def replace(self, before: Set[str], after: Set[str]) -> None:
        """Note that one region now uses other chunks."""
        for name in after - before:
            if name in self.used:
                self.shared[name] += 1
            self.used.add(name)
        for name in before - after:
            if self.shared[name]:
                self.shared[name] -= 1
            else:
                self.used.discard(name)
