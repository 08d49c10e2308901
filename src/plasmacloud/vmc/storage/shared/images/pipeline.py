"""The pipeline that copies disks: imports, exports, moves, clones, images and restores all run in it.

A copy has three stages, which overlap: one batch is read while the previous one is written and earlier ones are synced.
Holes are not read, and zeros are not written. A `Piece` takes its CRCs along, so that its writer need not compute them.
"""

import asyncio
import itertools
import time
from collections.abc import AsyncGenerator, AsyncIterable, Awaitable, Callable, Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any, Final, NamedTuple, TypeVar

from plasmacloud.base.tasks import cancel_all
from plasmacloud.vmc.storage.shared.chunks import BLOCK_BYTES, joined, sparse_parts
from plasmacloud.vmc.storage.shared.images.protocol import CRC_BYTES, PART_BYTES, READ_BYTES, Extent
from plasmacloud.vmc.storage.shared.images.volume_io import (
    SYNC_BYTES,
    CopyProgress,
    FileSource,
    VolumeSource,
    check_space,
    create_sparse,
    split_extents,
    sync_path,
    write_sparse,
)

_KEEPALIVE_S: Final = 5.0
_STEPS_AT_ONCE: Final = 2
"""More would save wake-ups, but the two batches in flight must fit into the buffers that a storage worker keeps."""

T = TypeVar("T")
InThread = Callable[..., Awaitable[Any]]
"""Calls a blocking function with arguments, as `asyncio.to_thread` does."""


class Piece(NamedTuple):
    """Data for a range of a volume. Without ``crcs``, it is new to the pool and need not be aligned."""

    volume: str
    offset: int
    data: bytes
    crcs: bytes = b""
    is_intact: bool = True
    """Whether the data is known to match its CRCs. Otherwise the writer compares them, and lists the bad blocks."""

    @property
    def end(self) -> int:
        return self.offset + len(self.data)

    def part(self, offset: int, data: bytes) -> "Piece":
        """Return the piece for some of this one's blocks."""
        first, stop = (offset - self.offset) // BLOCK_BYTES, -(-(offset + len(data) - self.offset) // BLOCK_BYTES)
        return self._replace(offset=offset, data=data, crcs=self.crcs[first * CRC_BYTES : stop * CRC_BYTES])


Batch = Sequence[Piece]
"""Pieces that are written in one step."""


async def transfer(source: AsyncIterable[T], write: Callable[[T], Awaitable[object]]) -> None:
    """Write the items in order, each while the next one is being read. An error of the source lets a write end."""
    writing: asyncio.Future[object] = asyncio.ensure_future(asyncio.sleep(0))
    try:
        async for item in source:
            await writing
            writing = asyncio.ensure_future(write(item))
        await writing
    except Exception:
        await asyncio.wait([writing])
        raise
    finally:
        await cancel_all(writing)


async def store(
    batches: AsyncIterable[Batch],
    write: Callable[[Piece], object],
    sync: Callable[[Piece, int], object],
    in_thread: InThread | None = None,
) -> None:
    """Write pieces with a blocking function. The caller makes the complete copy durable afterwards.

    After every `SYNC_BYTES`, ``sync`` runs beside the later writes. It receives the last piece of a batch that has been
    written, and the number of bytes up to there.
    """
    run, written_bytes, synced_bytes = in_thread or asyncio.to_thread, 0, 0
    syncing: asyncio.Future[object] = asyncio.ensure_future(asyncio.sleep(0))

    def write_all(batch: Batch) -> None:
        for piece in batch:
            write(piece)

    async def step(batch: Batch) -> None:
        nonlocal written_bytes, synced_bytes, syncing
        if batch:
            await run(write_all, batch)
            written_bytes += sum(len(piece.data) for piece in batch)
            if written_bytes - synced_bytes >= SYNC_BYTES:
                await syncing
                syncing = asyncio.ensure_future(run(sync, batch[-1], synced_bytes := written_bytes))

    try:
        await transfer(batches, step)
        await syncing
    except Exception:
        await asyncio.wait([syncing])
        raise
    finally:
        await cancel_all(syncing)


async def read_steps(steps: Iterator[Piece | None], in_thread: InThread | None = None) -> AsyncGenerator[Batch, None]:
    """Yield the pieces of a blocking iterator, whose steps without anything to write yield None."""
    while taken := await (in_thread or asyncio.to_thread)(list, itertools.islice(steps, _STEPS_AT_ONCE)):
        yield [piece for piece in taken if piece is not None]


async def read_pieces(source: VolumeSource, volume: str, extents: Iterable[Extent]) -> AsyncGenerator[Piece, None]:
    """Yield the data of sorted extents, in order."""
    # Only a remote source gains from large reads. A verified local read holds several copies of its data.
    for offset, length in split_extents(joined(extents), PART_BYTES if isinstance(source, FileSource) else READ_BYTES):
        yield Piece(volume, offset, await source.read(volume, offset, length))


async def without_zeros(pieces: AsyncIterable[Piece], advance: Callable[[int], None]) -> AsyncGenerator[Batch, None]:
    """Yield what remains of each piece without its chunks of zeros. ``advance`` receives the length of each piece."""
    yielded_s = time.monotonic()
    async for piece in pieces:
        batch = [piece.part(at, data) for at, _, data in sparse_parts(piece.offset, piece.data) if data is not None]
        if not batch and time.monotonic() > yielded_s + _KEEPALIVE_S:
            batch = [Piece(piece.volume, piece.offset, b"\0")]  # A receiver must not time out during a thick volume.
        if batch:
            yield batch
            yielded_s = time.monotonic()
        advance(len(piece.data))


async def copy_volume(
    source: VolumeSource, volume: str, target: Path, progress: CopyProgress, *, keep_reserve: bool = True
) -> None:
    """Write a whole volume to a new sparse file, and sync it. Raises `OSError` and `PlasmaError`."""

    def write(piece: Piece) -> None:
        if keep_reserve:
            check_space(target.parent, len(piece.data))
        write_sparse(target, piece.offset, piece.data)

    await asyncio.to_thread(create_sparse, target, source.sizes[volume])
    extents = await source.extents(volume)
    if keep_reserve:
        check_space(target.parent, sum(length for _, length in extents))
    progress.total_bytes += sum(length for _, length in extents)
    batches = without_zeros(read_pieces(source, volume, extents), progress.advance)
    await store(batches, write, lambda *_: sync_path(target))
    await asyncio.to_thread(sync_path, target)
