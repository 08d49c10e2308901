"""Compares blocks of a disk with the digests of its previous backup, and stores those that differ."""

import asyncio
from collections.abc import Mapping
from typing import Final

from plasmacloud.backup.chunks.extents import Extent, batches, without
from plasmacloud.backup.chunks.manifest import CHUNK_BYTES, Page
from plasmacloud.backup.chunks.reader import CHUNKS_AT_ONCE, ChunkReader
from plasmacloud.backup.chunks.writer import BLOCK_BYTES, ChunkWriter, Packer
from plasmacloud.base.tasks import overlapped
from plasmacloud.vmc.storage.shared.block_set import pieces
from plasmacloud.vmc.storage.shared.chunks import Range, digest, intersection, joined
from plasmacloud.vmc.storage.shared.images.connection import RemoteVolumes

_DIGEST_BYTES: Final = 16
_UNKNOWN: Final = bytes(_DIGEST_BYTES)
"""The digest of a stored block that could not be read back. It matches no data."""


class RegionCopy:
    """The blocks of one region. ``digests`` are those of its page, and a block without one is taken for zeros."""

    def __init__(
        self, disk: RemoteVolumes, volume: str, writer: ChunkWriter, packer: Packer, digests: Mapping[int, bytes]
    ) -> None:
        self._disk, self._volume, self._writer, self._packer, self._old = disk, volume, writer, packer, digests
        self._new: dict[int, bytes] = {}
        self.extents: list[Extent] = []
        self.unchanged: list[Range] = []
        """The stored blocks that the disk still has."""

    async def read(self, ranges: list[Range], unlisted: list[Range], *, aligned: bool, is_coarse: bool) -> None:
        """Store the differing blocks of these ranges. The pool has not listed the ``unlisted`` ones as changed.

        Chunks that are ``aligned`` end at fixed offsets, so that equal ones are found. If the ranges are ``is_coarse``,
        many of their blocks are unchanged, so the storage server compares them instead of sending them.
        """
        steps = batches(ranges, max(CHUNK_BYTES, BLOCK_BYTES), aligned=aligned)
        async with overlapped((self._fetch(each, unlisted, is_coarse) for each in steps), CHUNKS_AT_ONCE) as results:
            async for unchanged, runs in results:
                self.unchanged += unchanged
                for offset, data in runs:
                    digests = b"".join([self._new[at] for at in range(offset, offset + len(data), BLOCK_BYTES)])
                    self.extents += await self._packer.add(offset, data, digests)
                if aligned:
                    await self._packer.end_chunk()

    async def _fetch(
        self, batch: list[Range], unlisted: list[Range], is_coarse: bool
    ) -> tuple[list[Range], list[tuple[int, bytes]]]:
        """Return the unchanged blocks of a batch, and the offset and data of each run of the others."""
        blocks = list(pieces(batch, BLOCK_BYTES))
        known = [self._old.get(offset, b"") for offset, _ in blocks] if is_coarse and (self._old or unlisted) else []
        omitted, data = await self._disk.read_unknown(self._volume, batch, known)
        self._writer.count_read(len(data), sum(blocks[index][1] for index in omitted))
        received = [each for index, each in enumerate(blocks) if index not in omitted]
        parts = {offset: (index * BLOCK_BYTES, length) for index, (offset, length) in enumerate(received)}
        digests, spared = await asyncio.to_thread(_digests, data, parts), self._spare(batch, unlisted)
        new = {at: found for at, found in digests.items() if found != self._old.get(at) and at not in spared}
        self._new |= new
        runs = joined(each for each in received if new.get(each[0]))
        unchanged = [each for each in blocks if each[0] in self._old and each[0] not in new]
        return unchanged, [(offset, data[parts[offset][0] : parts[offset][0] + length]) for offset, length in runs]

    def _spare(self, batch: list[Range], unlisted: list[Range]) -> set[int]:
        """Return the blocks that have gone bad on the disk without being written. The backup keeps its intact copy."""
        bad = self._disk.bad_ranges.pop(self._volume, [])
        spared = list(intersection(list(intersection(bad, batch)), unlisted))
        if lacking := without(bad, spared):
            self._disk.bad_ranges[self._volume] = lacking
        return {offset - offset % BLOCK_BYTES for offset, _ in pieces(spared, BLOCK_BYTES)}

    def digests_after(self, replaced: list[Range], unlisted: list[Range]) -> dict[int, bytes]:
        """Return the digests of the new page, and count the ``unlisted`` blocks that have changed."""
        digests = dict(self._old)
        for offset, _ in pieces(replaced, BLOCK_BYTES) if digests else ():
            digests.pop(offset, None)
        digests |= {offset: found for offset, found in self._new.items() if found}
        for offset, length in pieces(intersection(replaced, unlisted), BLOCK_BYTES):
            if self._old.get(offset) not in (digests.get(offset), _UNKNOWN):
                self._writer.missed_bytes += length
        return digests


def equal_blocks(one: Page, other: Page) -> list[Range]:
    """Return the ranges of the blocks that have the same content in both pages."""
    offsets = (at for at, found in one.digests.items() if found != _UNKNOWN and other.digests.get(at) == found)
    return joined((at, BLOCK_BYTES) for at in sorted(offsets))


async def complete_digests(reader: ChunkReader, page: Page, size_bytes: int) -> dict[int, bytes]:
    """Return the digests of all blocks of a page. Those that release 0.6.0 has stored must be read back for this."""
    digests = dict(page.digests)
    for index, extents in page.by_chunk().items():
        missing = {
            offset: (position + offset - start, length)
            for start, count, _, position in extents
            for offset, length in pieces([(start, count)], BLOCK_BYTES)
            if offset - offset % BLOCK_BYTES not in digests
        }
        digests |= {offset - offset % BLOCK_BYTES: _UNKNOWN for offset in missing}
        whole = {at: it for at, it in missing.items() if it[1] == min(BLOCK_BYTES, size_bytes - at + at % BLOCK_BYTES)}
        if whole and (data := await reader.try_chunk(page.chunks[index])) is not None:
            digests |= await asyncio.to_thread(_digests, data, whole)
    return digests


def _digests(data: bytes, parts: Mapping[int, Range]) -> dict[int, bytes]:
    """Return the digests of blocks. A short last block is padded with zeros, so that growth does not change it."""
    blocks = {offset: memoryview(data)[at : at + size] for offset, (at, size) in parts.items()}
    return {
        offset: digest(block if len(block) == BLOCK_BYTES else bytes(block).ljust(BLOCK_BYTES, b"\0"))[:_DIGEST_BYTES]
        for offset, block in blocks.items()
    }
