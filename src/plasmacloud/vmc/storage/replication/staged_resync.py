"""Keeps an outdated replica usable while it is resynced.

A replica that has received half of a resync mixes two points in time, and a guest's file system may not survive that.
So a resync writes to a sparse *stage* file beside each volume. When all is there, the secondary *seals* the stages: it
syncs them, and writes one index of their chunks. Then it copies these chunks to the volumes. After a crash, it repeats
that copy if the index exists, and discards the stages otherwise. Either way the disk is whole.

Between the seal and the end of the copy, writes go to both files, so repeating the copy undoes none of them.
"""

import threading
from collections.abc import Callable
from pathlib import Path

import msgspec

from plasmacloud.base.files.durable_file import sync_directory, write_durably
from plasmacloud.vmc.storage.engine.chunks import Range, read_at, sparse_parts
from plasmacloud.vmc.storage.engine.group import VolumeGroup, Writer
from plasmacloud.vmc.storage.engine.staging import Stage

_Index = dict[str, list[Range]]


class StagedResync:
    """The stages of one disk, and their ``index`` file. The methods block, and raise ``OSError``."""

    def __init__(self, group: VolumeGroup, index: Path) -> None:
        self._group = group
        self._index = index
        self._lock = threading.Lock()

    def begin(self) -> None:
        """Divert all writes to new stages. Call `recover` first."""
        with self._lock, self._group.lock:
            for volume in self._group.volumes.values():
                volume.stage = Stage(volume.path.with_suffix(".stage"))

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
            for name in index.keys() & self._group.volumes.keys():
                volume = self._group.volumes[name]
                volume.path.with_suffix(".stage").stat()  # A new stage would replace the chunks with zeros.
                volume.stage = Stage(volume.path.with_suffix(".stage"))
                volume.stage.sealed = True
            self._copy(index)

    def discard(self) -> None:
        """Delete the stages without applying them, because another release has written to the volumes since."""
        with self._lock:
            self._remove()

    def _copy(self, index: _Index) -> None:
        for name, volume in self._group.volumes.items():
            for offset, length in index.get(name, ()):
                with self._group.lock:
                    if (stage := volume.stage) is not None:
                        data = self._group.activity.call(read_at, stage.file.fileno(), offset, length)
                        for part in sparse_parts(offset, data):
                            volume.write(*part, staged=False)
        self._group.sync()
        self._remove()

    def _remove(self) -> None:
        with self._group.lock:
            if self._index.exists():
                self._index.unlink()
                sync_directory(self._index.parent)
            for volume in self._group.volumes.values():
                volume.stage = None
        for volume in self._group.volumes.values():
            volume.path.with_suffix(".stage").unlink(missing_ok=True)
