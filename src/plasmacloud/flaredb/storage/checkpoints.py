"""The checkpoint files of a replica. All functions block, and may raise `OSError` or `DamagedReplica`.

::

    checkpoint   CRC-32 (4 bytes), then `RegionCheckpoint` in MessagePack; replaced atomically, after the other files
    *.parquet    sample blocks; the series keys by ID; the timestamp of each series' last sample
"""

import math
from collections import defaultdict
from collections.abc import Iterable
from pathlib import Path
from typing import Final

import msgspec
import pyarrow as pa
import pyarrow.parquet as pq

from plasmacloud.base.checksum import crc32
from plasmacloud.base.files.durable_file import write_durably
from plasmacloud.flaredb.groups.group_log import GroupState
from plasmacloud.flaredb.storage.blocks import (
    BlockInfo,
    DamagedReplica,
    SampleBlock,
    StoredFile,
    write_block,
    write_table,
)
from plasmacloud.flaredb.storage.region_data import RegionData, RegionView, Tombstone
from plasmacloud.flaredb.storage.samples import FOREVER, ordered
from plasmacloud.flaredb.storage.series_table import SeriesTable

_NAME: Final = "checkpoint"
_DAY_MS: Final = 86_400_000
_MERGED: Final = 4
_LARGEST_SAMPLES: Final = 20_000_000


class RegionCheckpoint(msgspec.Struct, frozen=True, kw_only=True):
    """The state of a replica as of log index ``group.applied``."""

    group: GroupState
    keys: StoredFile | None = None
    newest: StoredFile | None = None
    blocks: list[BlockInfo] = []
    tombstones: list[Tombstone] = []
    floor_ms: int = 0
    frozen: bool = False

    def files(self) -> list[StoredFile]:
        """Return all files of the checkpoint, those that change least often first."""
        return [*(block.file for block in self.blocks), *filter(None, (self.keys, self.newest))]


def write_checkpoint(directory: Path, checkpoint: RegionCheckpoint) -> None:
    """Durably write the checkpoint file. The files that it refers to must already exist."""
    data = msgspec.msgpack.encode(checkpoint)
    write_durably(directory / _NAME, crc32(data).to_bytes(4) + data)


def read_checkpoint(directory: Path) -> RegionCheckpoint:
    """Read and verify the checkpoint file, but not the files that it refers to."""
    data = (directory / _NAME).read_bytes()
    if len(data) <= 4 or crc32(data[4:]) != int.from_bytes(data[:4]):
        raise DamagedReplica(f"{directory / _NAME} is corrupt: checksum mismatch")
    return msgspec.msgpack.decode(data[4:], type=RegionCheckpoint)


def remove_unreferenced(directory: Path) -> None:
    """Delete the files that the directory's checkpoint does not refer to."""
    needed = {_NAME, *(file.name for file in read_checkpoint(directory).files())}
    for path in directory.iterdir():
        if path.name not in needed:
            path.unlink()


def load(directory: Path, checkpoint: RegionCheckpoint) -> RegionData:
    """Load a checkpoint's series into memory and open its blocks."""
    keys, newest = (
        pa.array([], pa.int64()) if file is None else pq.ParquetFile(pa.BufferReader(file.read(directory))).read()[0]
        for file in (checkpoint.keys, checkpoint.newest)
    )
    data = RegionData(SeriesTable(keys.to_pylist(), newest.to_numpy()))
    data.blocks = [SampleBlock(directory, info) for info in checkpoint.blocks]
    data.tombstones, data.floor_ms, data.frozen = [*checkpoint.tombstones], checkpoint.floor_ms, checkpoint.frozen
    return data


def due_blocks(blocks: Iterable[SampleBlock], tombstones: Iterable[Tombstone], floor_ms: int) -> list[SampleBlock]:
    """Return the blocks to compact next: one with deleted or expired samples, or four of similar size from one day."""
    alike = defaultdict(list)
    for block in blocks:
        info = block.info
        expired = info.end < floor_ms or info.start < floor_ms - _DAY_MS
        if expired or any(each.hits(info.as_of, info.start, info.end) for each in tombstones):
            return [block]
        if info.samples * _MERGED <= _LARGEST_SAMPLES:
            alike[info.end // _DAY_MS, int(math.log(info.samples, _MERGED))].append(block)
    return next((found[:_MERGED] for found in alike.values() if len(found) >= _MERGED), [])


class CheckpointWriter:
    """One checkpoint in progress. Create and finish it on the thread that owns ``data``, and write it on another.

    ``keys`` is the existing file of series keys, if they have not changed since it was written.
    """

    def __init__(self, data: RegionData, group: GroupState, keys: StoredFile | None) -> None:
        data.close_chunk()
        self._data, self._group, self._keys, self._frozen = data, group, keys, data.frozen
        self._view = data.view()
        self._newest = data.series.newest[: len(self._view.slots)].copy()
        self._blocks: list[SampleBlock] = []

    def write(self, directory: Path, *, compact: bool = True) -> RegionCheckpoint:
        """Write the in-memory samples as a block, optionally compact the due blocks, and write the checkpoint."""
        view = self._view
        due = due_blocks(view.blocks, view.tombstones, view.floor_ms) if compact else []
        blocks = [block for block in view.blocks if block not in due]
        blocks += self._block(directory, view._replace(chunks=(), blocks=tuple(due)))
        blocks += self._block(directory, view._replace(blocks=()))
        self._blocks = sorted(blocks, key=lambda block: block.info.start)
        infos = [block.info for block in self._blocks]
        if self._keys is None:
            known = view.columns.keys[: len(view.slots)]  # convert in parts, so the event loop can get the GIL
            parts = [pa.array(known[at : at + 5000], pa.large_binary()) for at in range(0, len(known), 5000)]
            keys = pa.chunked_array(parts, pa.large_binary())
            self._keys = write_table(directory, pa.table({"key": keys}))
        checkpoint = RegionCheckpoint(
            group=self._group,
            keys=self._keys,
            newest=write_table(directory, pa.table({"newest": self._newest})),
            blocks=infos,
            tombstones=[each for each in view.tombstones if any(each.hits(i.as_of, i.start, i.end) for i in infos)],
            floor_ms=view.floor_ms,
            frozen=self._frozen,
        )
        write_checkpoint(directory, checkpoint)
        return checkpoint

    def finish(self, checkpoint: RegionCheckpoint) -> None:
        """Switch queries over to the new blocks."""
        self._data.blocks = self._blocks
        del self._data.chunks[: len(self._view.chunks)]
        self._data.tombstones[: len(self._view.tombstones)] = checkpoint.tombstones

    def _block(self, directory: Path, part: RegionView) -> list[SampleBlock]:
        runs = list(part.runs((part.floor_ms, FOREVER)))
        run = ordered(runs, len(part.slots), part.floor_ms)
        runs.clear()
        if not len(run.ids):
            return []
        written = max([block.info.written for block in part.blocks] + [chunk.as_of for chunk in part.chunks])
        return [write_block(directory, run, written=written, as_of=self._group.applied)]
