"""Takes the checksums and the change log of a volume to another drive, while the guest keeps writing.

Each copy is identical to its original before it gets its name, so either may be in use after a crash.
"""

import collections
import os
from collections.abc import Callable
from pathlib import Path
from typing import Final

from plasmacloud.base.files.durable_file import sync_directory
from plasmacloud.vmc.storage.builtin.engine.volume_file import VolumeFile
from plasmacloud.vmc.storage.builtin.files.links import data_path, sidecar
from plasmacloud.vmc.storage.builtin.files.shared_file import SharedFile
from plasmacloud.vmc.storage.shared import reserve
from plasmacloud.vmc.storage.shared.chunks import Range, read_at
from plasmacloud.vmc.storage.shared.images.volume_io import SYNC_BYTES, data_extents, split_extents

_CATCH_UPS: Final = 3


class SidecarCopy:
    """Copies a volume's checksums and change log beside ``draft``, the file that will become ``final``.

    The caller must call `close`. Methods raise ``OSError``.
    """

    def __init__(self, volume: VolumeFile, draft: Path, final: Path) -> None:
        self._volume, self._draft, self._final = volume, draft, final
        self._sources: dict[str, SharedFile] = {}
        self._copies: dict[str, tuple[SharedFile, collections.deque[Range]]] = {}

    def copy(self) -> None:
        """Bring the copies nearly up to date. The caller must not hold the write lock."""
        if not self.is_current:
            self.close()
            self._sources = self._volume.sidecars()
            for suffix, source in self._sources.items():
                path = sidecar(self._volume.path, suffix)
                if path.parent != self._final.parent:
                    source.journal = collections.deque()
                    self._copies[suffix] = SharedFile(self._unfinished(suffix), create=True), source.journal
                    self._copies[suffix][0].truncate(0)
                    source.journal.extend(data_extents(path, path.stat().st_size))
            self._catch_up()
            with self._volume.lock:  # Closing the log would otherwise save a whole period while writes wait.
                record = self._volume.begin_checkpoint(0, pinned=False)
            record()
        for _ in range(_CATCH_UPS):
            self._catch_up()

    @property
    def is_current(self) -> bool:
        """Whether the volume still uses the files that were copied."""
        has_journals = all(self._sources[suffix].journal is it for suffix, (_, it) in self._copies.items())
        return has_journals and self._sources == self._volume.sidecars()

    def publish(self, switch: Callable[[], object]) -> None:
        """Rename the copies into place, and call ``switch`` to do so for the data. See `VolumeFile.replace_file`."""
        self._catch_up()
        for suffix in self._copies:
            self._unfinished(suffix).rename(self._final.with_suffix(suffix))
        sync_directory(self._final.parent)
        switch()
        for suffix in self._copies if data_path(self._volume.path) != self._volume.path else ():
            self._volume.path.with_suffix(suffix).unlink(missing_ok=True)
            sync_directory(self._volume.path.parent)

    def close(self) -> None:
        copies, self._copies = self._copies, {}
        for suffix in copies:
            self._sources[suffix].journal = None
        for suffix in copies:
            self._unfinished(suffix).unlink(missing_ok=True)

    def _unfinished(self, suffix: str) -> Path:
        return self._draft.with_suffix(f"{suffix}-new")

    def _catch_up(self) -> None:
        for suffix, (copy, journal) in self._copies.items():
            source, unsynced_bytes = self._sources[suffix].fileno(), 0
            for offset, length in split_extents(sorted({journal.popleft() for _ in range(len(journal))})):
                reserve.require(copy.fileno(), length)
                try:
                    data = read_at(source, offset, length)
                except OSError:
                    if suffix == ".changes":  # Nothing else may ever read this page, so every attempt would fail.
                        with self._volume.lock:
                            self._volume.forget_changes()
                    raise
                copy.write(offset, length, None if data == bytes(length) else data)
                if (unsynced_bytes := unsynced_bytes + length) >= SYNC_BYTES:
                    unsynced_bytes = 0
                    os.fdatasync(copy.fileno())
            copy.truncate(os.fstat(source).st_size)
            os.fdatasync(copy.fileno())
