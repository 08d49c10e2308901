"""Lets a catch-up continue with the uncommitted parts that earlier connections have left in the journal.

Nothing about these parts is trusted. The first round of a connection compares every chunk that they touch with the
source, as it would be once they were applied. A chunk that differs is appended again, and so is applied last.
"""

import itertools
from array import array
from collections import defaultdict
from collections.abc import Iterator, Sequence

from plasmacloud.vmc.storage.builtin.engine.volume import Volume
from plasmacloud.vmc.storage.builtin.sites.journal import Journal
from plasmacloud.vmc.storage.builtin.sites.parts import Write, comparable, hash_chunks, split_bad, unpack
from plasmacloud.vmc.storage.shared.chunks import CHUNK_BYTES, REGION_CHUNKS, chunk_range, chunks_of, digest


class KeptParts:
    """An index of one volume's parts, which takes 8 bytes for each part. Methods block, and raise ``OSError``."""

    def __init__(self, journal: Journal, volume: Volume) -> None:
        self._journal, self._volume = journal, volume
        self._masks = defaultdict[int, int](int)  # by region: one bit for each touched chunk
        self._positions: defaultdict[int, array[int]] = defaultdict(lambda: array("Q"))  # by region

    def add(self, position: int, writes: Sequence[Write]) -> int:
        """Note the part at a position of the journal, and return how many chunks it is the first to touch."""
        places = {divmod(chunk, REGION_CHUNKS) for offset, length, _ in writes for chunk in chunks_of(offset, length)}
        new = [(region, bit) for region, bit in places if not self._masks[region] >> bit & 1]
        for region, bit in new:
            self._masks[region] |= 1 << bit
        for region in {region for region, _ in places}:
            self._positions[region].append(position)
        return len(new)

    def chunks(self) -> Iterator[int]:
        for region, mask in sorted(self._masks.items()):
            yield from (region * REGION_CHUNKS + bit for bit in range(mask.bit_length()) if mask >> bit & 1)

    def digests(self, chunks: list[int]) -> dict[int, bytes]:
        """Hash ascending chunks as they will be after the commit."""
        digests: dict[int, bytes] = {}
        for region, group in itertools.groupby(chunks, lambda chunk: chunk // REGION_CHUNKS):
            digests |= {chunk: digest(bytes(data)) for chunk, data in self._replay(region, set(group)).items()}
        untouched = [chunk for chunk in chunks if chunk not in digests]
        return digests | hash_chunks(self._volume.read_blocks, self._volume.size_bytes, untouched)

    def _replay(self, region: int, wanted: set[int]) -> dict[int, bytearray]:
        contents, size_bytes = dict[int, bytearray](), self._volume.size_bytes
        for position in self._positions.get(region, ()):
            for offset, length, data in unpack(self._journal.read_part(position)[0].data, size_bytes):
                for chunk in wanted.intersection(chunks_of(offset, length)):
                    base = chunk * CHUNK_BYTES
                    start, end = max(offset, base), min(offset + length, base + CHUNK_BYTES)
                    if chunk not in contents:
                        is_whole = end - start == CHUNK_BYTES
                        old = (
                            b"" if is_whole else comparable(*self._volume.read_blocks(*chunk_range(chunk, size_bytes)))
                        )
                        contents[chunk] = bytearray(old.ljust(CHUNK_BYTES, b"\0"))
                    new = data[start - offset : end - offset] if data else bytes(end - start)
                    bad = split_bad((offset, length, data))
                    contents[chunk][start - base : end - base] = comparable(*bad) if bad else new
        return contents
