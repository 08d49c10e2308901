"""A set of a volume's 4 KiB blocks."""

import zlib
from collections.abc import Iterable, Iterator, Mapping
from typing import Final

from plasmacloud.vmc.storage.builtin.files.block_crcs import BLOCK_BYTES
from plasmacloud.vmc.storage.shared.chunks import REGION_BYTES, Range

REGION_BLOCKS: Final = REGION_BYTES // BLOCK_BYTES
_BATCH_BYTES: Final = 1 << 20
_BATCH_RANGES: Final = 64


class BlockSet:
    """A set of blocks, stored as one bitmap for each region in use. It takes at most 36 MiB for each TiB."""

    def __init__(self, bits: Mapping[int, int] | None = None) -> None:
        self.bits = dict(bits or {})

    @classmethod
    def of(cls, ranges: Iterable[Range]) -> "BlockSet":
        blocks = cls()
        for offset, length in ranges:
            blocks.add(offset, length)
        return blocks

    @classmethod
    def unpack(cls, packed: Mapping[int, bytes]) -> "BlockSet":
        """Reverse `pack`. Raises ``OSError``."""
        try:
            return cls({region: int.from_bytes(zlib.decompress(data)) for region, data in packed.items()})
        except zlib.error as error:
            raise OSError(f"a list of blocks is damaged: {error}") from error

    def pack(self) -> dict[int, bytes]:
        return {at: _compress(bits) for at, bits in self.bits.items() if bits}

    def __len__(self) -> int:
        return sum(bits.bit_count() for bits in self.bits.values())

    def __contains__(self, block: int) -> bool:
        return bool(self.bits.get(block // REGION_BLOCKS, 0) >> block % REGION_BLOCKS & 1)

    def add(self, offset: int, length: int) -> None:
        """Add the blocks that a range touches."""
        block, stop = offset // BLOCK_BYTES, -(-(offset + length) // BLOCK_BYTES)
        while block < stop:
            region, first = divmod(block, REGION_BLOCKS)
            count = min(stop - block, REGION_BLOCKS - first)
            self.bits[region] = self.bits.get(region, 0) | ((1 << count) - 1) << first
            block += count

    def update(self, other: "BlockSet") -> None:
        for region, bits in other.bits.items():
            self.bits[region] = self.bits[region] | bits if region in self.bits else bits

    def without(self, other: "BlockSet") -> "BlockSet":
        pairs = ((region, bits, other.bits.get(region, 0)) for region, bits in self.bits.items())
        return BlockSet({at: bits & ~gone if gone else bits for at, bits, gone in pairs if bits != gone})

    def within(self, regions: Iterable[int]) -> "BlockSet":
        return BlockSet({region: self.bits[region] for region in regions if region in self.bits})

    def ranges(self, start: int, end: int) -> Iterator[Range]:
        """Yield the set's byte ranges in ascending order, from the block-aligned ``start`` up to ``end``."""
        regions = range(start // REGION_BYTES, -(-end // REGION_BYTES))
        for region in regions if len(regions) < len(self.bits) else sorted(self.bits):
            at = max(start, region * REGION_BYTES)
            bits = self.bits.get(region, 0) >> (at // BLOCK_BYTES - region * REGION_BLOCKS)
            while bits and at < end:
                gap = (bits & -bits).bit_length() - 1
                bits >>= gap
                count = (bits ^ (bits + 1)).bit_length() - 1
                at += gap * BLOCK_BYTES
                if at < end:
                    yield at, min(count * BLOCK_BYTES, end - at)
                at, bits = at + count * BLOCK_BYTES, bits >> count


def _compress(bits: int) -> bytes:
    """Compress a bitmap with zlib's smallest state, because setting up the default one takes most of the time."""
    compressor = zlib.compressobj(1, wbits=9, memLevel=1)
    return compressor.compress(bits.to_bytes(REGION_BLOCKS // 8)) + compressor.flush()


def pieces(ranges: Iterable[Range], unit_bytes: int) -> Iterator[Range]:
    """Cut ranges at the multiples of a unit."""
    for offset, length in ranges:
        for at in range(offset - offset % unit_bytes, offset + length, unit_bytes):
            yield max(at, offset), min(at + unit_bytes, offset + length) - max(at, offset)


def batches(ranges: Iterable[Range]) -> Iterator[list[Range]]:
    """Group ranges into steps that are short enough for a guest's write to wait behind one."""
    batch: list[Range] = []
    size_bytes = 0
    for piece in pieces(ranges, _BATCH_BYTES):
        if len(batch) == _BATCH_RANGES or size_bytes + piece[1] > _BATCH_BYTES:
            yield batch
            batch, size_bytes = [], 0
        batch.append(piece)
        size_bytes += piece[1]
    if batch:
        yield batch
