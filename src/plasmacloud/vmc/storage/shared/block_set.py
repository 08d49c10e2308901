"""A set of a volume's blocks."""

import zlib
from collections.abc import Iterable, Iterator, Mapping
from typing import Final, TypeVar

from plasmacloud.vmc.storage.shared.chunks import BLOCK_BYTES, REGION_BYTES, Range

REGION_BLOCKS: Final = REGION_BYTES // BLOCK_BYTES
_BATCH_BYTES: Final = 1 << 20
_BATCH_RANGES: Final = 64
T = TypeVar("T", bound=tuple[int, ...])


class BlockSet:
    """A set of blocks, stored as one bitmap for each region in use. Sets that are combined must have the same unit.

    With blocks of 4 KiB, it takes at most 36 MiB for each TiB. Sets that need less precision use chunks as their unit.
    """

    def __init__(self, bits: Mapping[int, int] | None = None, unit_bytes: int = BLOCK_BYTES) -> None:
        self.bits, self.unit_bytes, self._per_region = dict(bits or {}), unit_bytes, REGION_BYTES // unit_bytes

    @classmethod
    def of(cls, ranges: Iterable[Range], unit_bytes: int = BLOCK_BYTES) -> "BlockSet":
        blocks = cls(None, unit_bytes)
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

    @classmethod
    def decode(cls, bitmap: bytes, unit_bytes: int) -> "BlockSet":
        step = REGION_BYTES // unit_bytes // 8
        masks = (int.from_bytes(bitmap[at : at + step], "little") for at in range(0, len(bitmap), step))
        return cls({region: bits for region, bits in enumerate(masks) if bits}, unit_bytes)

    def encode(self) -> bytes:
        """Return one plain bitmap, which is never empty."""
        regions = range(max(self.bits, default=0) + 1)
        return b"".join(self.bits.get(region, 0).to_bytes(self._per_region // 8, "little") for region in regions)

    def __len__(self) -> int:
        return sum(bits.bit_count() for bits in self.bits.values())

    def __contains__(self, block: int) -> bool:
        return bool(self.bits.get(block // self._per_region, 0) >> block % self._per_region & 1)

    def add(self, offset: int, length: int) -> None:
        """Add the blocks that a range touches."""
        for region, bits in self._masks(offset, length):
            self.bits[region] = self.bits.get(region, 0) | bits

    def remove(self, offset: int, length: int) -> None:
        for region, bits in self._masks(offset, length):
            if region in self.bits:
                self.bits[region] &= ~bits

    def _masks(self, offset: int, length: int) -> Iterator[tuple[int, int]]:
        block, stop = offset // self.unit_bytes, -(-(offset + length) // self.unit_bytes)
        while length and block < stop:
            region, first = divmod(block, self._per_region)
            count = min(stop - block, self._per_region - first)
            yield region, ((1 << count) - 1) << first
            block += count

    def update(self, other: "BlockSet") -> None:
        assert self.unit_bytes == other.unit_bytes
        for region, bits in other.bits.items():
            self.bits[region] = self.bits[region] | bits if region in self.bits else bits

    def without(self, other: "BlockSet") -> "BlockSet":
        assert self.unit_bytes == other.unit_bytes
        pairs = ((region, bits, other.bits.get(region, 0)) for region, bits in self.bits.items())
        left = {at: bits & ~gone if gone else bits for at, bits, gone in pairs if bits != gone}
        return BlockSet(left, self.unit_bytes)

    def in_regions(self, regions: Iterable[int]) -> "BlockSet":
        return BlockSet({region: self.bits[region] for region in regions if region in self.bits}, self.unit_bytes)

    def within(self, offset: int, length: int) -> Iterator[Range]:
        """Yield the parts of a range that are in the set, in ascending order. None of them crosses a region."""
        unit, end = self.unit_bytes, offset + length
        regions = range(offset // REGION_BYTES, -(-end // REGION_BYTES) if length > 0 else 0)
        for region in regions if len(regions) < len(self.bits) else sorted(filter(regions.__contains__, self.bits)):
            at = max(offset - offset % unit, region * REGION_BYTES)
            bits = self.bits.get(region, 0) >> at % REGION_BYTES // unit
            while bits and (at := at + (gap := (bits & -bits).bit_length() - 1) * unit) < end:
                bits >>= gap
                count = (bits ^ (bits + 1)).bit_length() - 1
                yield max(at, offset), min(at + count * unit, end) - max(at, offset)
                at, bits = at + count * unit, bits >> count


def _compress(bits: int) -> bytes:
    """Compress a bitmap with zlib's smallest state, because setting up the default one takes most of the time."""
    compressor = zlib.compressobj(1, wbits=9, memLevel=1)
    return compressor.compress(bits.to_bytes(REGION_BLOCKS // 8)) + compressor.flush()


def pieces(ranges: Iterable[Range], unit_bytes: int) -> Iterator[Range]:
    """Cut ranges at the multiples of a unit, and leave out the empty ones."""
    for offset, length in ranges:
        for at in range(offset - offset % unit_bytes, offset + length, unit_bytes) if length > 0 else ():
            yield max(at, offset), min(at + unit_bytes, offset + length) - max(at, offset)


def grouped(ranges: Iterable[T], most_bytes: int, most_ranges: int | None = None) -> Iterator[list[T]]:
    """Group ranges, of which none is longer than ``most_bytes``, into lists of at most that length."""
    group, size_bytes = list[T](), 0
    for each in ranges:
        if group and (len(group) == most_ranges or size_bytes + each[1] > most_bytes):
            yield group
            group, size_bytes = [], 0
        group.append(each)
        size_bytes += each[1]
    if group:
        yield group


def batches(ranges: Iterable[Range]) -> Iterator[list[Range]]:
    """Group ranges into steps that are short enough for a guest's write to wait behind one."""
    return grouped(pieces(ranges, _BATCH_BYTES), _BATCH_BYTES, _BATCH_RANGES)
