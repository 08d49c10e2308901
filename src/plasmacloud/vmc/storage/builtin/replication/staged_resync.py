"""Keeps an outdated replica usable while it is resynced.

A replica that has received half of a resync mixes two points in time, and a guest's file system may not survive that.
So a resync writes to a sparse *stage* file beside each volume. When all is there, the secondary *seals* the stages: it
syncs them, and writes one index of their blocks. Then it copies these blocks to the volumes. After a crash, it resumes
that copy if the index exists. Either way the disk is whole. Without an index, the next resync compares what the stages
hold instead of sending it again, and trusts none of it.

After the seal, writes to staged blocks go to both files, so repeating the copy undoes none of them. Now and
then, the blocks that are durable in the volumes are removed from the index and, if space is short, from the stages.

A stage respects the reserve (`storage.shared.reserve`). If it does not fit, the next resync writes to the volumes
directly.
"""

import contextlib
import itertools
import os
import threading
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import Final

import msgspec

from plasmacloud.base.files.durable_file import sync_directory, write_durably
from plasmacloud.base.logging import get_logger
from plasmacloud.vmc.storage.builtin.engine.activity import Writer
from plasmacloud.vmc.storage.builtin.engine.comparison import Evictor, prefetch
from plasmacloud.vmc.storage.builtin.engine.group import VolumeGroup
from plasmacloud.vmc.storage.builtin.engine.staging import Stage
from plasmacloud.vmc.storage.builtin.engine.volume import Volume
from plasmacloud.vmc.storage.builtin.files.links import data_path
from plasmacloud.vmc.storage.builtin.files.shared_file import SharedFile
from plasmacloud.vmc.storage.shared import reserve
from plasmacloud.vmc.storage.shared.block_crcs import CRC_BYTES, block_crcs
from plasmacloud.vmc.storage.shared.block_set import BlockSet, batches, pieces
from plasmacloud.vmc.storage.shared.chunks import BLOCK_BYTES, Range, allocated_units, read_at, sparse_parts, write_at
from plasmacloud.vmc.storage.shared.nbd import wire
from plasmacloud.vmc.storage.shared.workers import spawn

LISTED_BLOCKS = 1 << 14
"""The most blocks that the index lists itself. A larger stage gets a ``.stage-map`` file."""
_LEG_BYTES: Final = 1 << 30
_STAMPED_BATCHES: Final = 64
_FREED_BYTES: Final = 1 << 20
_SUFFIXES: Final = (".stage", ".stage-crc", ".stage-map")
_BAD: Final = "/bad"
"""Ends the key under which release 0.6.0 listed the bad blocks of a volume whose entry is a plain list of ranges."""


class _Entry(msgspec.Struct):
    """The blocks of one stage from the offset ``start`` on. The ``ranges`` are disjoint, and have no ``bad`` block."""

    ranges: list[Range]
    has_map: bool = False
    bad: dict[int, bytes] = {}
    start: int = 0


def _blocks_at(offsets: Iterable[int]) -> BlockSet:
    return BlockSet.of((offset, BLOCK_BYTES) for offset in offsets)


def _path(volume: Volume, suffix: str = ".stage") -> Path:
    return data_path(volume.path).with_suffix(suffix)


log = get_logger("pool")


class StagedResync:
    """The stages of one disk, and their ``index`` file. The methods block, and raise ``OSError``."""

    def __init__(self, group: VolumeGroup, index: Path) -> None:
        self._group = group
        self._index = index
        self._lock = threading.Lock()
        self._has_overflowed = False
        self._kept: list[Stage] = []  # These still give way when space is short.
        self.applied = 0.0
        """The share of the sealed stages that has been copied."""

    @property
    def is_active(self) -> bool:
        return any(volume.stage is not None for volume in self._group.volumes.values())

    def is_sealed(self) -> bool:
        """Return whether stages still have to be applied, also from before a crash."""
        return self._index.exists()

    def choose_in_place(self) -> bool:
        """Return whether the next resync must do without stages. Call `recover` first.

        That is so if the last stages did not fit, but the new replica will. Otherwise the old replica would be given up
        for nothing. A volume whose size the primary has not announced yet counts as fully allocated.
        """
        has_overflowed, self._has_overflowed = self._has_overflowed, False
        if not has_overflowed:
            return False
        growth_bytes = Counter[int]()  # by file system
        for volume in self._group.volumes.values():
            needed_bytes = volume.size_bytes if volume.primary_bytes is None else volume.primary_bytes
            file = volume.file()
            device = os.fstat(file.fileno()).st_dev
            growth_bytes[device] += max(0, needed_bytes - reserve.allocated_bytes(file.fileno()))
            if growth_bytes[device] > reserve.spare_bytes(file.fileno()):
                return False
        log.warning("no space to stage a resync; overwriting the outdated replica in place", disk=self._index.stem)
        return True

    def begin(self) -> None:
        """Divert all writes to stages. Call `recover` first."""
        with self._lock, self._group.lock:
            self.abandon_kept()
            self.applied = 0.0
            for volume in self._group.volumes.values():
                volume.stage = Stage(_path(volume))
                self._group.activity.call(sync_directory, _path(volume).parent)

    def apply(self, writer: Writer) -> None:
        """Make the staged blocks part of the volumes. Writes may continue meanwhile."""
        with self._lock:
            volumes = self._group.volumes
            stages = {name: volume.stage for name, volume in volumes.items() if volume.stage is not None}
            if not stages:
                return
            sizes = {name: volume.size_bytes for name, volume in volumes.items()}
            index, listed = dict[str, _Entry](), dict[str, BlockSet]()
            for name, stage in stages.items():  # Most blocks are listed here, while writes do not wait.
                listed[name] = BlockSet(stage.blocks.bits).without(_blocks_at(stage.bad.copy()))
                index[name] = _list_blocks(volumes[name], listed[name])
                os.fdatasync(stage.crcs.fileno())
            self._group.sync()  # so that little is left to sync while writes wait
            with self._group.lock:
                if writer.closed:
                    raise ConnectionAbortedError("the resync was interrupted")
                self._group.sync()
                for name, stage in stages.items():
                    stage.pin()
                    entry, bad = index[name], _blocks_at(stage.bad)
                    has_gone_bad = len(bad.without(listed[name])) < len(bad)
                    if not entry.has_map and (has_gone_bad or volumes[name].size_bytes != sizes[name]):
                        entry.ranges, listed[name] = [], BlockSet()
                    entry.ranges += stage.blocks.without(listed[name]).without(bad).within(0, volumes[name].size_bytes)
                    entry.bad = dict(stage.bad)
                self._write_index(index)
                for stage in stages.values():
                    stage.sealed = True
            self._copy(index, is_recovery=False)

    def recover(self, unless: Callable[[], bool] = bool, *, keeps: bool = False) -> None:
        """Apply sealed stages after an interruption, and delete unsealed ones unless ``keeps`` is set.

        Nothing happens if ``unless`` returns True, which means that another resync has begun.
        """
        with self._lock:
            if unless():
                return
            try:
                index = self._load_index() if self.is_sealed() else None
            except msgspec.MsgspecError as error:
                raise OSError(f"{self._index} is damaged: {error}") from error
            if index is None:
                self._remove(keeps=keeps)
            else:
                self._copy(index, is_recovery=True)

    def discard(self) -> None:
        """Delete the stages without applying them, because another release has written to the volumes since."""
        with self._lock:
            self._remove()

    def _write_index(self, index: dict[str, _Entry]) -> None:
        write_durably(self._index, msgspec.msgpack.encode(index))

    def _load_index(self) -> dict[str, _Entry]:
        stored = msgspec.msgpack.decode(self._index.read_bytes(), type=dict[str, list[Range] | _Entry])
        sync_directory(self._index.parent)  # The last process may have ended right after writing the index.
        index = {name: _Entry(each) if isinstance(each, list) else each for name, each in stored.items()}
        for name, volume in self._group.volumes.items():
            if name in index:
                stage = volume.stage = Stage(_path(volume), sealed=True)
                if bad := index.pop(name + _BAD, None):
                    index[name].bad = {offset: crc.to_bytes(CRC_BYTES) for offset, crc in bad.ranges}
                stage.blocks, stage.bad = BlockSet.of(index[name].ranges), index[name].bad
                stage.blocks.update(_blocks_at(stage.bad))
                if index[name].has_map:
                    packed = msgspec.msgpack.decode(_path(volume, ".stage-map").read_bytes(), type=dict[int, bytes])
                    stage.blocks.update(BlockSet.unpack(packed))
        return index

    def _copy(self, index: dict[str, _Entry], *, is_recovery: bool) -> None:
        stages = [(index[name], it, it.stage) for name, it in self._group.volumes.items() if it.stage is not None]
        total_bytes, evictor = sum(len(stage.blocks) for _, _, stage in stages) * BLOCK_BYTES, Evictor()
        copied_bytes = 0
        for entry, volume, stage in stages:
            for batch in _stamped(volume, batches(stage.blocks.within(entry.start, volume.size_bytes - entry.start))):
                prefetch(stage.file, batch)
                with self._group.lock:
                    if volume.stage is None:
                        break
                    _copy_batch(volume, stage, batch, is_recovery=is_recovery)
                entry.start = sum(batch[-1]) + -sum(batch[-1]) % BLOCK_BYTES
                evictor.count(volume, batch)
                copied_bytes += (batch_bytes := sum(length for _, length in batch))
                self.applied += batch_bytes / total_bytes
                free_bytes, reserve_bytes = reserve.space(stage.file.fileno())
                if copied_bytes >= (min(free_bytes // 4, _LEG_BYTES) if free_bytes < reserve_bytes else _LEG_BYTES):
                    self._group.sync()
                    self._write_index(index)  # In this order, a repeated copy never reads the holes.
                    for done, _, each in stages if free_bytes < reserve_bytes else ():
                        _free(each.file, done.start)
                    copied_bytes = 0
        self._group.sync()
        self._remove()

    def abandon_kept(self) -> None:
        while self._kept:
            self._kept.pop().abandon()

    def _remove(self, *, keeps: bool = False) -> None:
        paths = [_path(volume, suffix) for volume in self._group.volumes.values() for suffix in _SUFFIXES]
        has_stages = any(map(os.path.exists, paths))
        with self._group.lock:
            if has_stages or self._index.exists():  # The last process may have ended right after deleting the index.
                self._index.unlink(missing_ok=True)
                sync_directory(self._index.parent)
            for volume in self._group.volumes.values():
                if volume.stage is not None:
                    self._has_overflowed |= volume.stage.has_overflowed
                    self._kept.append(volume.stage)
                volume.stage = None
        if self._has_overflowed or not keeps:
            self.abandon_kept()
            for path in paths:
                _delete(path)


def _stamped(volume: Volume, steps: Iterator[list[Range]]) -> Iterator[list[Range]]:
    """Yield batches whose regions are stamped, so that scattered ones do not each wait for a sync of the change log."""
    while window := list(itertools.islice(steps, _STAMPED_BATCHES)):
        with volume.lock:
            volume.stamp(itertools.chain.from_iterable(window))
        yield from window


def _list_blocks(volume: Volume, blocks: BlockSet) -> _Entry:
    if len(blocks) <= LISTED_BLOCKS:
        return _Entry(list(blocks.within(0, volume.size_bytes)))
    write_durably(_path(volume, ".stage-map"), msgspec.msgpack.encode(blocks.pack()))
    return _Entry([], has_map=True)


def _free(file: SharedFile, end: int) -> None:
    """Punch holes up to ``end``, in steps, because writes and the exit of the process wait for each call."""
    for unit in allocated_units(file.fileno(), 0, end, _FREED_BYTES):
        write_at(file.fileno(), unit * _FREED_BYTES, min(_FREED_BYTES, end - unit * _FREED_BYTES), None)


def _delete(path: Path) -> None:
    """Delete a file, or leave a large one to a thread. A drive may take milliseconds to discard each of its extents."""
    trash = path.with_name(f"{path.name}-old")

    def shrink() -> None:
        with contextlib.suppress(OSError):
            _free(SharedFile(trash), trash.stat().st_size)
            trash.unlink()

    with contextlib.suppress(OSError):
        if path.stat().st_blocks * 512 > _FREED_BYTES:
            path.rename(trash)
    path.unlink(missing_ok=True)
    if trash.exists():
        spawn(shrink)


def _copy_batch(volume: Volume, stage: Stage, batch: list[Range], *, is_recovery: bool) -> None:
    """Copy staged ranges to the volume with their CRCs. After a crash, a mismatch is only doubtful."""
    writes: list[wire.Operation] = []
    for offset, length in pieces(batch, BLOCK_BYTES) if stage.bad else batch:
        data, crcs = volume.call(read_at, stage.file.fileno(), offset, length), stage.crcs.read(offset, length)
        if crcs == block_crcs(data):
            writes += [(wire.WRITE, 0, *part) for part in sparse_parts(offset, data)]
        elif not is_recovery or offset in stage.bad:
            volume.write_blocks(offset, data, stage.bad.get(offset, crcs))
        else:
            volume.write_blocks(offset, data, block_crcs(data))
            if any(crcs):  # Release 0.5.0 has kept none.
                volume.checksums.flag(offset, length)
                volume.checksums.store_crcs(offset, length, crcs)
    volume.write_batch(writes, None, staged=False)
