"""A set of a volume's chunks that takes one bit for each, however scattered they are."""

import re
from collections.abc import Iterable, Iterator
from typing import Final

from plasmacloud.vmc.storage.shared.chunks import CHUNK_BYTES, REGION_BYTES, REGION_CHUNKS, Range, chunks_of

_ONES: Final = re.compile("1+")
_PACKED_BYTES: Final = REGION_CHUNKS // 8


class ChunkMask:
    """The chunks that some ranges touch. ``bits`` has the mask of each region."""

    def __init__(self, ranges: Iterable[Range] = ()) -> None:
        self.bits: dict[int, int] = {}
        self.update(ranges)

    @classmethod
    def decode(cls, bitmap: bytes) -> "ChunkMask":
        mask = cls()
        for region, at in enumerate(range(0, len(bitmap), _PACKED_BYTES)):
            if bits := int.from_bytes(bitmap[at : at + _PACKED_BYTES], "little"):
                mask.bits[region] = bits
        return mask

    def encode(self) -> bytes:
        """Return a bitmap, which is never empty."""
        regions = range(max(self.bits, default=0) + 1)
        return b"".join(self.bits.get(region, 0).to_bytes(_PACKED_BYTES, "little") for region in regions)

    def update(self, ranges: Iterable[Range]) -> None:
        for each in ranges:
            for region, bits in _masks(*each):
                self.bits[region] = self.bits.get(region, 0) | bits

    def remove(self, offset: int, length: int) -> None:
        for region, bits in _masks(offset, length):
            self.bits[region] = self.bits.get(region, 0) & ~bits

    @property
    def size_bytes(self) -> int:
        return sum(bits.bit_count() for bits in self.bits.values()) * CHUNK_BYTES

    def within(self, offset: int, length: int) -> Iterator[Range]:
        """Yield the parts of a range that are in the set, in order. None of them crosses a region."""
        for region, wanted in _masks(offset, length):
            if bits := self.bits.get(region, 0) & wanted:
                skipped = (bits & -bits).bit_length() - 1
                base = region * REGION_BYTES + skipped * CHUNK_BYTES
                for run in _ONES.finditer(f"{bits >> skipped:b}"[::-1]):
                    start = max(offset, base + run.start() * CHUNK_BYTES)
                    yield start, min(offset + length, base + run.end() * CHUNK_BYTES) - start


def _masks(offset: int, length: int) -> Iterator[tuple[int, int]]:
    chunks = chunks_of(offset, length) if length > 0 else range(0)
    while chunks:
        region, first = divmod(chunks.start, REGION_CHUNKS)
        count = min(len(chunks), REGION_CHUNKS - first)
        yield region, ((1 << count) - 1) << first
        chunks = chunks[count:]
