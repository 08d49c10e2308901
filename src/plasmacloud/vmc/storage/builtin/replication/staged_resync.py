"""Keeps an outdated replica usable while it is resynced.

A replica that has received half of a resync mixes two points in time, and a guest's file system may not survive that.
So a resync writes to a sparse *stage* file beside each volume. When all is there, the secondary *seals* the stages: it
syncs them, and writes one index of their chunks. Then it copies these chunks to the volumes. After a crash, it repeats
that copy if the index exists, and discards the stages otherwise. Either way the disk is whole.

Between the seal and the end of the copy, writes go to both files, so repeating the copy undoes none of them. If
space is short, the chunks that are durable in the volumes are removed from the index, and then freed in the stages.

A stage respects the reserve (`engine.reserve`). If it does not fit, the next resync writes to the volumes directly.
"""

import os
import threading
from collections import Counter
from collections.abc import Callable
from pathlib import Path

import msgspec

from plasmacloud.base.files.durable_file import sync_directory, write_durably
from plasmacloud.base.logging import get_logger
from plasmacloud.vmc.storage.builtin.engine.group import VolumeGroup, Writer
from plasmacloud.vmc.storage.builtin.engine.staging import Stage
from plasmacloud.vmc.storage.builtin.files.links import data_path
from plasmacloud.vmc.storage.shared import reserve
from plasmacloud.vmc.storage.shared.chunks import Range, read_at, sparse_parts, write_at

_Index = dict[str, list[Range]]

log = get_logger("pool")


class StagedResync:
    """The stages of one disk, and their ``index`` file. The methods block, and raise ``OSError``."""

    def __init__(self, group: VolumeGroup, index: Path) -> None:
        self._group = group
        self._index = index
        self._lock = threading.Lock()
        self._has_overflowed = False

    @property
    def is_active(self) -> bool:
        return any(volume.stage is not None for volume in self._group.volumes.values())

    def is_sealed(self) -> bool:
        """Return whether stages still have to be applied, also from before a crash."""
        return self._index.exists()

    def choose_in_place(self) -> bool:
        """Return whether the next resync must do without stages. Call `recover` first.

        That is so if the last stages did not fit, but the new replica will. Otherwise the old one would be given up for
        nothing. A volume whose size the primary has not announced yet counts as fully allocated.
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
        """Divert all writes to new stages. Call `recover` first."""
        with self._lock, self._group.lock:
            for volume in self._group.volumes.values():
                volume.stage = Stage(data_path(volume.path).with_suffix(".stage"))
                self._group.activity.call(sync_directory, data_path(volume.path).parent)

    def apply(self, writer: Writer) -> None:
        """Make the staged chunks part of the volumes. Writes may continue meanwhile."""
        with self._lock:
            staged = {name: volume for name, volume in self._group.volumes.items() if volume.stage is not None}
            if not staged:
                return
            self._group.sync()  # so that little is left to sync while writes wait
            with self._group.lock:
                if writer.closed:
                    raise ConnectionAbortedError("the resync was interrupted")
                self._group.sync()
                for volume in staged.values():
                    volume.pin_stage()
                index = {name: it.stage.ranges(it.size_bytes) for name, it in staged.items() if it.stage is not None}
                write_durably(self._index, msgspec.msgpack.encode(index))
                for volume in staged.values():
                    assert volume.stage is not None
                    volume.stage.sealed = True
            self._copy(index)

    def recover(self, unless: Callable[[], bool] = bool) -> None:
        """Complete or discard what an interrupted resync has left, ``unless`` another one has begun."""
        with self._lock:
            if unless():
                return
            try:
                index = msgspec.msgpack.decode(self._index.read_bytes(), type=_Index)
            except FileNotFoundError:
                self._remove()
                return
            except msgspec.MsgspecError as error:
                raise OSError(f"{self._index} is damaged: {error}") from error
            sync_directory(self._index.parent)  # The last process may have ended right after writing the index.
            for name in index.keys() & self._group.volumes.keys():
                volume = self._group.volumes[name]
                data_path(volume.path).with_suffix(".stage").stat()  # A new stage would replace the chunks with zeros.
                volume.stage = Stage(data_path(volume.path).with_suffix(".stage"), sealed=True)
            self._copy(index)

    def discard(self) -> None:
        """Delete the stages without applying them, because another release has written to the volumes since."""
        with self._lock:
            self._remove()

    def _copy(self, index: _Index) -> None:
        remaining = dict(index)
        for name, volume in self._group.volumes.items():
            ranges, freed, copied_bytes = index.get(name, []), 0, 0
            for done, (offset, length) in enumerate(ranges, 1):
                with self._group.lock:
                    if (stage := volume.stage) is None:
                        break
                    data = self._group.activity.call(read_at, stage.file.fileno(), offset, length)
                    for part in sparse_parts(offset, data):
                        volume.write(*part, staged=False)
                    volume.checksums.inherit(offset, data, volume.call(stage.crcs, offset, length))
                copied_bytes += length
                free_bytes, reserve_bytes = reserve.space(stage.file.fileno())
                is_due = free_bytes < reserve_bytes and copied_bytes >= free_bytes // 4
                if is_due or (done == len(ranges) and len(index) > 1):
                    remaining[name] = ranges[done:]
                    self._free(stage, ranges[freed:done], remaining)
                    freed, copied_bytes = done, 0
        self._group.sync()
        self._remove()

    def _free(self, stage: Stage, copied: list[Range], remaining: _Index) -> None:
        """Free ranges of a stage. In this order, a repeated copy never reads the holes."""
        self._group.sync()
        write_durably(self._index, msgspec.msgpack.encode(remaining))
        for offset, length in copied:
            write_at(stage.file.fileno(), offset, length, None)

    def _remove(self) -> None:
        stages = [data_path(volume.path).with_suffix(".stage") for volume in self._group.volumes.values()]
        has_stages = any(map(os.path.exists, stages))
        with self._group.lock:
            if has_stages or self._index.exists():  # The last process may have ended right after deleting the index.
                self._index.unlink(missing_ok=True)
                sync_directory(self._index.parent)
            for volume in self._group.volumes.values():
                self._has_overflowed |= volume.stage is not None and volume.stage.has_overflowed
                volume.stage = None
        for stage in stages:
            stage.unlink(missing_ok=True)
