"""A volume in another VM's backup, whose chunks a volume borrows where its blocks are equal."""

from typing import NamedTuple

from msgspec.structs import replace

from plasmacloud.backup.chunks.chunk_set import ChunkSet
from plasmacloud.backup.chunks.extents import Extent
from plasmacloud.backup.chunks.manifest import Chunk, Page, Paging
from plasmacloud.backup.chunks.names import borrowed_name
from plasmacloud.backup.chunks.pages import make_page
from plasmacloud.backup.chunks.reader import ChunkDamaged, ChunkReader
from plasmacloud.vmc.storage.shared.block_set import pieces


class Template(NamedTuple):
    """The pages of a volume of ``lender``. Only the ``lent`` chunks are protected by a loan."""

    lender: str
    paging: Paging
    lent: ChunkSet

    async def page(self, reader: ChunkReader, start: int, end: int, block_bytes: int) -> Page:
        """Return a page for the blocks between two offsets that are in lent chunks without known damage."""
        extents: list[Extent] = []
        chunks: list[Chunk] = []
        digests: dict[int, bytes] = {}
        step = self.paging.region_bytes
        for region in filter(None, map(self.paging.regions.get, range(start // step, -(-end // step)))):
            try:
                page = await reader.page(replace(region, page=self._borrowed(region.page)))
            except ChunkDamaged:
                continue
            first, chunks = len(chunks), chunks + [self._borrowed(each) for each in page.chunks]
            digests |= {offset: digest for offset, digest in page.digests.items() if start <= offset < end}
            for offset, length, index, position in page.extents:
                low, high, name = max(offset, start), min(offset + length, end), chunks[first + index].name
                if name not in self.lent or name in reader.damaged:
                    for at, _ in pieces([(offset, length)], block_bytes):
                        digests.pop(at - at % block_bytes, None)
                elif low < high:
                    extents.append((low, high - low, first + index, position + low - offset))
        # A block that has lost its digest must lose all its extents, or the rest could pass for the whole block.
        known = [
            (at, size, index, position + at - offset)
            for offset, length, index, position in extents
            for at, size in pieces([(offset, length)], block_bytes)
            if at - at % block_bytes in digests
        ]
        return replace(make_page(known, chunks), digests=digests)

    def _borrowed(self, chunk: Chunk) -> Chunk:
        return replace(chunk, name=borrowed_name(chunk.name, self.lender))
