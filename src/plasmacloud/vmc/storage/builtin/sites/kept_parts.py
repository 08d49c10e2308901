"""Lets a catch-up continue with the uncommitted parts that earlier connections have left in the journal.

Nothing about these parts is trusted. The first round of a connection compares every chunk that they touch with the
source, as it would be once they were applied. A block that differs is appended again, and so is applied last.
"""

from array import array
from collections import defaultdict
from collections.abc import Sequence

from plasmacloud.vmc.storage.builtin.engine.volume import Volume
from plasmacloud.vmc.storage.builtin.sites.journal import Journal
from plasmacloud.vmc.storage.builtin.sites.parts import Write, comparable, split_bad, unpack
from plasmacloud.vmc.storage.shared.block_set import BlockSet
from plasmacloud.vmc.storage.shared.chunks import CHUNK_BYTES, REGION_CHUNKS, chunk_range, chunks_of


class KeptParts:
    """An index of one volume's parts, which takes 8 bytes for each part. Methods block, and raise ``OSError``."""

    def __init__(self, journal: Journal, volume: Volume) -> None:
        self.chunks = BlockSet(unit_bytes=CHUNK_BYTES)
        self._journal, self._volume = journal, volume
        self._positions: defaultdict[int, array[int]] = defaultdict(lambda: array("Q"))  # by region
        self._region, self._writes = -1, defaultdict[int, list[Write]](list)  # the region last read, by chunk

    def add(self, position: int, writes: Sequence[Write]) -> int:
        """Note the part at a position of the journal, and return how many chunks it is the first to touch."""
        touched = BlockSet.of((write[:2] for write in writes), CHUNK_BYTES)
        for region in touched.bits:
            self._positions[region].append(position)
        self.chunks.update(new := touched.without(self.chunks))
        return len(new)

    def read(self, chunk: int) -> bytes:
        """Return the `comparable` form of a chunk as it will be after the commit."""
        region, (base, length) = chunk // REGION_CHUNKS, chunk_range(chunk, self._volume.size_bytes)
        if region != self._region:
            self._region, self._writes = region, defaultdict(list)
            for position in self._positions.get(region, ()):
                for write in unpack(self._journal.read_part(position)[0].data, self._volume.size_bytes):
                    first, stop = (chunks := chunks_of(*write[:2])).start, chunks.stop
                    for each in range(max(first, region * REGION_CHUNKS), min(stop, (region + 1) * REGION_CHUNKS)):
                        self._writes[each].append(write)
        old = comparable(*self._volume.read_blocks(base, length)) if length else b""
        content = bytearray(old.ljust(CHUNK_BYTES, b"\0"))
        for offset, count, data in self._writes.get(chunk, ()):
            start, end = max(offset, base), min(offset + count, base + CHUNK_BYTES)
            new = data[start - offset : end - offset] if data else bytes(end - start)
            content[start - base : end - base] = comparable(*bad) if (bad := split_bad((offset, count, data))) else new
        return bytes(content)
