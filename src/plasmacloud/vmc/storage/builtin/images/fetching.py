"""Copies an image, or a volume of a snapshot, from another server together with its checksums."""

import asyncio
from collections.abc import AsyncIterator, Callable, Sequence
from pathlib import Path

from plasmacloud.vmc.storage.builtin.files.provenance import Provenance
from plasmacloud.vmc.storage.builtin.files.sharing_copy import SharingCopy
from plasmacloud.vmc.storage.shared.chunks import intersection
from plasmacloud.vmc.storage.shared.images.connection import RemoteVolumes
from plasmacloud.vmc.storage.shared.images.pipeline import Batch, Piece, store
from plasmacloud.vmc.storage.shared.images.volume_io import check_space, split_extents


async def fetch_volume(
    source: RemoteVolumes, volume: str, path: Path, similar: Sequence[Path], rest_s: Callable[[int], float]
) -> None:
    """Copy a remote volume to ``path``, resuming an earlier copy. ``rest_s`` returns the rate limit's delay."""
    size_bytes = source.sizes[volume]
    copy = await asyncio.to_thread(SharingCopy, path, size_bytes, similar, resumes=True)
    await asyncio.to_thread(copy.rewind)
    extents = list(intersection(await source.extents(volume), [(copy.done_bytes, size_bytes)]))
    if not similar:
        check_space(path.parent, sum(length for _, length in extents))

    async def read() -> AsyncIterator[Batch]:
        for offset, length in split_extents(extents):
            received_before = source.bytes_read
            data, crcs = await source.read_blocks(volume, offset, await asyncio.to_thread(copy.guess, offset, length))
            yield [Piece(volume, offset, data, crcs)]
            await asyncio.sleep(rest_s(source.bytes_read - received_before))

    await store(read(), lambda piece: copy.complete(piece.offset, piece.data, piece.crcs), copy.sync_through)
    copy.provenance = Provenance.DERIVED if volume in source.unverified else Provenance.ORIGINAL
    await asyncio.to_thread(copy.finish)
