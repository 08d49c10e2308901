"""The directory of a replica. Blocking; raises `OSError` and `DamagedReplica`.

::

    checkpoint   CRC-32 (4 bytes), then `RegionCheckpoint` in MessagePack; replaced as a whole, and last
    *.parquet    blocks; the keys of the series, by ID; the time of their last samples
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
from plasmacloud.flaredb.storage.samples import FOR_EVER, ordered
from plasmacloud.flaredb.storage.series_table import SeriesTable

_NAME: Final = "checkpoint"
_DAY_MS: Final = 86_400_000
_MERGED: Final = 4
_LARGEST_SAMPLES: Final = 20_000_000


class RegionCheckpoint(msgspec.Struct, frozen=True, kw_only=True):
    """A replica as of ``group.applied``."""

    group: GroupState
    keys: StoredFile | None = None
    newest: StoredFile | None = None
    blocks: list[BlockInfo] = []
    tombstones: list[Tombstone] = []
    floor_ms: int = 0
    frozen: bool = False

    def files(self) -> list[StoredFile]:
        """All that it needs, those that change least first."""
        return [*(block.file for block in self.blocks), *filter(None, (self.keys, self.newest))]


def write_checkpoint(directory: Path, checkpoint: RegionCheckpoint) -> None:
    """Its files are there."""
    data = msgspec.msgpack.encode(checkpoint)
    write_durably(directory / _NAME, crc32(data).to_bytes(4) + data)


def read_checkpoint(directory: Path) -> RegionCheckpoint:
    """Without its files."""
    data = (directory / _NAME).read_bytes()
    if len(data) <= 4 or crc32(data[4:]) != int.from_bytes(data[:4]):
        raise DamagedReplica(f"{directory / _NAME} is not as it was written")
    return msgspec.msgpack.decode(data[4:], type=RegionCheckpoint)


def remove_others(directory: Path) -> None:
    """Files that the checkpoint there does not need."""
    needed = {_NAME, *(file.name for file in read_checkpoint(directory).files())}
    for path in directory.iterdir():
        if path.name not in needed:
            path.unlink()


def load(directory: Path, checkpoint: RegionCheckpoint) -> RegionData:
    """The series into memory; the blocks are only opened."""
    keys, newest = (
        pa.array([], pa.int64()) if file is None else pq.ParquetFile(pa.BufferReader(file.read(directory))).read()[0]
        for file in (checkpoint.keys, checkpoint.newest)
    )
    data = RegionData(SeriesTable(keys.to_pylist(), newest.to_numpy()))
    data.blocks = [SampleBlock(directory, info) for info in checkpoint.blocks]
    data.tombstones, data.floor_ms, data.frozen = [*checkpoint.tombstones], checkpoint.floor_ms, checkpoint.frozen
    return data


def due_blocks(blocks: Iterable[SampleBlock], tombstones: Iterable[Tombstone], floor_ms: int) -> list[SampleBlock]:
    """To be written anew as one: a block with what is deleted or expired, or four of one day and of like size."""
    alike = defaultdict(list)
    for block in blocks:
        info = block.info
        expired = info.end < floor_ms or info.start < floor_ms - _DAY_MS
        if expired or any(each.hits(info.as_of, info.start, info.end) for each in tombstones):
            return [block]
        if info.samples * _MERGED <= _LARGEST_SAMPLES:
            alike[info.end // _DAY_MS, int(math.log(info.samples, _MERGED))].append(block)
    return next((found[:_MERGED] for found in alike.values() if len(found) >= _MERGED), [])


class Sealing:
    """One new checkpoint: begun and finished on the thread of ``data``, written on another.

    ``keys``: their file, if they are as it has them.
    """

    def __init__(self, data: RegionData, group: GroupState, keys: StoredFile | None) -> None:
        data.close_chunk()
        self._data, self._group, self._keys, self._frozen = data, group, keys, data.frozen
        self._view = data.view()
        self._newest = data.series.newest[: len(self._view.slots)].copy()
        self._blocks: list[SampleBlock] = []

    def write(self, directory: Path, *, compact: bool = True) -> RegionCheckpoint:
        """The head becomes a block; with ``compact``, so do the blocks that are due."""
        view = self._view
        due = due_blocks(view.blocks, view.tombstones, view.floor_ms) if compact else []
        blocks = [block for block in view.blocks if block not in due]
        blocks += self._block(directory, view._replace(chunks=(), blocks=tuple(due)))
        blocks += self._block(directory, view._replace(blocks=()))
        self._blocks = sorted(blocks, key=lambda block: block.info.start)
        infos = [block.info for block in self._blocks]
        if self._keys is None:
            known = view.columns.keys[: len(view.slots)]  # in parts, between which the loop gets the GIL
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
        """Queries use the new blocks."""
        self._data.blocks = self._blocks
        del self._data.chunks[: len(self._view.chunks)]
        self._data.tombstones[: len(self._view.tombstones)] = checkpoint.tombstones

    def _block(self, directory: Path, part: RegionView) -> list[SampleBlock]:
        runs = list(part.runs((part.floor_ms, FOR_EVER)))
        run = ordered(runs, len(part.slots), part.floor_ms)
        runs.clear()
        if not len(run.ids):
            return []
        written = max([block.info.written for block in part.blocks] + [chunk.as_of for chunk in part.chunks])
        return [write_block(directory, run, written=written, as_of=self._group.applied)]
