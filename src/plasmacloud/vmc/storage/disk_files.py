"""The files of one disk on this server: its metadata, and its volumes as the data path has them open."""

import errno
import threading
import time
from collections.abc import Callable, Mapping

import msgspec

from plasmacloud.base.errors import ConfigError
from plasmacloud.vmc.model.disk_history import spliced
from plasmacloud.vmc.model.records import Copies, disk_name
from plasmacloud.vmc.model.vm_definitions import VmDefinition
from plasmacloud.vmc.storage.directory import DiskMetadata, PoolDirectory
from plasmacloud.vmc.storage.engine.group import VolumeGroup, Writer
from plasmacloud.vmc.storage.engine.volume import Fault, Volume
from plasmacloud.vmc.storage.engine.workers import in_thread
from plasmacloud.vmc.storage.replication.staged_resync import StagedResync
from plasmacloud.vmc.storage.replication.volume_steps import recorded_sizes

_MARKS_IN_METADATA = 2


class DiskFiles:
    """The files of a disk, whose existing volumes have these ``sizes``. Raises `ConfigError` for an invalid name.

    Methods raise ``OSError``. Those that are not coroutines block, so the event loop never waits for a hung disk.
    """

    def __init__(
        self,
        directory: PoolDirectory,
        notes: DiskMetadata,
        sizes: Mapping[str, int],
        on_fault: Callable[[Fault, OSError], None],
    ) -> None:
        self.name = disk_name(notes.vm, notes.uuid)
        self.notes = notes
        self.directory = directory
        self.group = VolumeGroup(on_fault)
        self.staged = StagedResync(self.group, directory.path(self.name).with_suffix(".staged"))
        self.record = directory.read_beside(self.name, ".history", Copies) if notes.marks else None
        """The last record with which this replica was in sync."""
        self.history = spliced(self.record.history if self.record else (), notes.marks)
        self.definition = directory.read_beside(self.name, ".vm", VmDefinition) if notes.marks else None
        self._saved_record = self.record
        self._writing = threading.RLock()
        self._saving = threading.RLock()  # for the other two files, which a fence does not wait for; taken first
        for volume, size_bytes in sizes.items():
            self.group.add(volume, directory.path(self.name, volume), size_bytes)

    @property
    def sizes(self) -> dict[str, int]:
        return {name: volume.size_bytes for name, volume in self.group.volumes.items()}

    async def note(self, **changes: object) -> None:
        """Change the metadata durably."""
        await in_thread(self.write_note, **changes)

    def write_note(self, **changes: object) -> None:
        with self._writing:
            if not self.notes.tracked:
                self.staged.discard()
                for volume in self.group.volumes.values():
                    volume.forget_changes()
            notes = msgspec.structs.replace(self.notes, tracked=True, **changes)
            if notes != self.notes:
                self.group.activity.call(self.directory.write_notes, self.name, notes)
                self.notes = notes

    def write_serial(self, serial: int) -> None:
        with self._writing:
            if self.notes.marks:  # Otherwise the replica may have been removed.
                self.write_note(serial=serial)

    def write_history(self, record: Copies | None, **changes: object) -> None:
        """Change the metadata durably, and note that the replica has the history and volumes of ``record``, if given.

        Unless the volumes have changed, this writes one sector, and leaves the rest to a later `save_record`.
        """
        if record is None:
            self.write_note(**changes)
            return
        if self.record is None or self.record.contents != record.contents:
            with self._saving:
                try:
                    self._write_record(record)
                except OSError:
                    if record.restoring:
                        raise
                    # A full pool must still serve disks and delete volumes. No record is better than a wrong one.
                    self.directory.path(self.name).with_suffix(".history").unlink(missing_ok=True)
                self.record = record
        self.write_note(marks=record.history[-_MARKS_IN_METADATA:], **changes)
        self.record, self.history = record, record.history

    @property
    def has_unsaved_record(self) -> bool:
        return self.record is not self._saved_record

    def save_record(self) -> None:
        with self._saving:
            if self.record is not None and self.has_unsaved_record:
                self._write_record(self.record)

    def _write_record(self, record: Copies) -> None:
        self.group.activity.call(self.directory.write_beside, self.name, ".history", msgspec.json.encode(record))
        self._saved_record = record

    def save_definition(self, definition: VmDefinition) -> None:
        with self._saving:
            if self.history:  # Otherwise the replica has been removed.
                self.directory.write_beside(self.name, ".vm", msgspec.json.encode(definition))
                self.definition = definition

    def resize_for_resync(self, name: str, volume: Volume, size_bytes: int) -> None:
        """Give a volume its primary's size. One that is known not to be truncated keeps its change log if it grows."""
        if self.record is not None and recorded_sizes(self.record).get(name) == volume.size_bytes:
            volume.grow(size_bytes)
        volume.resize_for_resync(size_bytes)

    def create(self, volume: str, size_bytes: int) -> Volume:
        """Create a sparse volume with a durable name."""
        try:
            path = self.directory.path(self.name, volume)
        except ConfigError as error:
            raise OSError(errno.EINVAL, str(error)) from error
        path.with_suffix(".changes").unlink(missing_ok=True)
        with path.open("wb") as file:
            file.truncate(size_bytes)
        self.group.activity.call(self.directory.sync)
        return self.group.add(volume, path, size_bytes)

    def adopt(self, volume: str) -> None:
        """Start to use a volume that was just made from an image."""
        path = self.directory.path(self.name, volume)
        path.with_suffix(".changes").unlink(missing_ok=True)
        self.directory.sync()
        self.group.add(volume, path, path.stat().st_size)

    def notice_missing(self) -> None:
        """Forget the volumes whose files were deleted behind this server's back."""
        for name, volume in self.group.volumes.items():
            if not volume.path.exists():
                with self.group.lock:
                    self.group.retire(name)

    def remove_volume(self, volume: str, writer: Writer | None = None, *, keep_aside: bool = False) -> None:
        """Delete a volume, unless ``writer`` is closed. With ``keep_aside``, it is kept until the VM is deleted."""
        path = self.directory.path(self.name, volume)
        aside = path.with_suffix(f".aside-{time.time_ns()}")
        with self.group.lock:
            if volume not in self.group.volumes or (writer is not None and writer.closed):
                return
            self.group.retire(volume)
            path.rename(aside)
        if not keep_aside:
            aside.unlink()  # This can take seconds, so writes do not wait for it.
        self.directory.sync()

    def remove(self) -> None:
        """Delete all volumes and the metadata."""
        with self.group.lock:
            for volume in self.group.volumes:
                self.group.retire(volume)
        with self._saving, self._writing:
            self.directory.remove(self.name)
            self.history = ()
            self.record = self._saved_record = self.definition = None
            self.notes = DiskMetadata(vm=self.notes.vm, uuid=self.notes.uuid)
