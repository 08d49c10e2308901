"""A disk in memory as the source of incremental backups."""

import asyncio
import random
from pathlib import Path
from typing import Any

from plasmacloud.backup.chunks import region_copy
from plasmacloud.backup.chunks.extents import without
from plasmacloud.backup.chunks.manifest import Manifest
from plasmacloud.backup.chunks.reader import ChunkDamaged
from plasmacloud.backup.chunks.writer import ChunkWriter
from plasmacloud.backup.creation import take_backup
from plasmacloud.backup.destinations import FolderDestination
from plasmacloud.backup.reading import open_chunks
from plasmacloud.backup.records import Backup
from plasmacloud.backup.services.vms import save_volumes
from plasmacloud.base.errors import StorageError
from plasmacloud.vmc.storage.shared.block_set import pieces
from plasmacloud.vmc.storage.shared.chunks import digest, joined
from plasmacloud.vmc.storage.shared.images.connection import RemoteVolumes
from plasmacloud.vmc.storage.shared.images.protocol import Answer

KEY, BLOCK = bytes(32), 64 << 10


class Opened(RemoteVolumes):
    """A source's volumes on a server that gives up whatever it is told to."""

    def __init__(self, source):
        opened = Answer(sizes=source.sizes, tracked=source.incremental, checkpoint="checkpoint", verifies=True)
        super().__init__(None, opened, quiesced=True)
        self.source, self.released, self.narrowed = source, {}, {}

    async def _list(self, request):
        return await self.source.extents(request.volume, changed=request.changed)

    async def narrow(self, volume, start=0, *, changed=False, kept=()):
        self.released[volume] = start
        if changed:
            changes = await self.extents(volume, changed=True)
            self.narrowed[volume] = joined(sorted([*kept, *(_whole_blocks(*each) for each in changes)]))

    async def read_unknown(self, volume, ranges, known):
        blocks = [await self.read(volume, *each) for each in pieces(ranges, region_copy.BLOCK_BYTES)]
        omitted = [index for index, each in enumerate(known) if digest(blocks[index])[:16] == each]
        return omitted, b"".join(block for index, block in enumerate(blocks) if index not in omitted)

    async def read(self, volume, offset, length):
        assert offset >= self.released[volume], "the server no longer preserves this range"
        if volume in self.narrowed:
            assert not without([(offset, length)], self.narrowed[volume])
        return await self.source.read(volume, offset, length)


def _whole_blocks(offset, length):
    start, end = offset - offset % region_copy.BLOCK_BYTES, offset + length
    return start, end + -end % region_copy.BLOCK_BYTES - start


async def save_disk(source, writer, head):
    """Store a source's volumes, and repeat that after new damage as `VmSource` does."""
    while True:
        known = len(writer.damaged)
        try:
            return await save_volumes(Opened(source), writer, head)
        except ChunkDamaged:
            assert len(writer.damaged) > known


class Disk:
    """A backup source with one volume and change tracking."""

    kind, below = "vm", "vms/a"

    def __init__(self, folder: Path, size_bytes: int = 25 << 20) -> None:
        self.random, self.place = random.Random(1), FolderDestination(folder)
        self.data = bytearray(self.random.randbytes(size_bytes))
        self.sizes, self.incremental, self.changed = {"": size_bytes}, {""}, set[int]()
        self.fails_at: int | None = None

    def write(self, share: float, *, zeros: bool = False) -> None:
        blocks = len(self.data) // BLOCK
        for block in self.random.sample(range(blocks), int(blocks * share)):
            self.data[block * BLOCK : (block + 1) * BLOCK] = bytes(BLOCK) if zeros else self.random.randbytes(BLOCK)
            self.changed.add(block)

    async def extents(self, volume: str, *, changed: bool) -> list[tuple[int, int]]:
        return [(block * BLOCK, BLOCK) for block in sorted(self.changed)] if changed else [(0, len(self.data))]

    async def read(self, volume: str, offset: int, length: int) -> bytes:
        if self.fails_at is not None and offset >= self.fails_at:
            raise StorageError("the server died")
        return bytes(self.data[offset : offset + length])

    async def save_chunks(self, client: Any, writer: ChunkWriter) -> Manifest:
        files = await save_disk(self, writer, head := Manifest(source=self.below))
        self.changed.clear()
        return await writer.finish(head, files)

    async def try_use(self, client: Any, reader: Any) -> None:
        pass

    def back_up(self, keep: int = 9, key: bytes | None = KEY, **options: Any) -> Backup:
        taking = take_backup(None, self.place, self, machine="n1", key=key, trial=True, keep=keep, **options)  # type: ignore[arg-type]
        return asyncio.run(taking)

    def restored(self, backup: Backup, key: bytes | None = KEY, source: str = below) -> bytes:
        async def read() -> bytes:
            async with open_chunks(self.place, backup, key, source) as reader:
                return b"".join([piece async for piece in reader.read("")])

        return asyncio.run(read())
