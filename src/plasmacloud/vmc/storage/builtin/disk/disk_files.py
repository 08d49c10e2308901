"""The files of one disk on this server: its metadata, and its volumes as the data path has them open.

A thread that needs several locks takes them in this order:

1. ``group.lock``, the write lock of the data path, guards the set of volumes.
2. ``_saving`` guards the files of the history and of the VM's definition, for which a fence must not wait.
3. ``_stamping`` keeps a volume's new file from missing a serial number.
4. ``_writing`` guards the metadata.
5. ``_locating`` guards `DiskFiles.linked`.

The lock of `StagedResync` precedes all of these, except in the first write of the metadata, which precedes any resync.
"""

import contextlib
import errno
import threading
import time
from collections.abc import AsyncIterator, Callable, Mapping
from pathlib import Path

import msgspec

from plasmacloud.base.boot_id import boot_id
from plasmacloud.base.errors import ConfigError
from plasmacloud.base.files.durable_file import write_durably
from plasmacloud.base.logging import get_logger
from plasmacloud.vmc.model.disk_history import includes, spliced
from plasmacloud.vmc.model.storage_records import ROOT, Copies, disk_name
from plasmacloud.vmc.model.vm_definitions import VmDefinition
from plasmacloud.vmc.storage.builtin.engine.activity import Writer
from plasmacloud.vmc.storage.builtin.engine.group import VolumeGroup
from plasmacloud.vmc.storage.builtin.engine.volume import Volume
from plasmacloud.vmc.storage.builtin.engine.volume_checksums import ChecksumsLost, Fault
from plasmacloud.vmc.storage.builtin.files.directory import DiskMetadata, PoolDirectory
from plasmacloud.vmc.storage.builtin.files.links import Draft, data_path, remove_sidecars
from plasmacloud.vmc.storage.builtin.files.provenance import Provenance
from plasmacloud.vmc.storage.builtin.replication.staged_resync import StagedResync
from plasmacloud.vmc.storage.shared.chunks import BLOCK_BYTES, REGION_BYTES
from plasmacloud.vmc.storage.shared.disks.membership import members
from plasmacloud.vmc.storage.shared.images.volume_io import create_sparse
from plasmacloud.vmc.storage.shared.reserve import allocated_bytes
from plasmacloud.vmc.storage.shared.workers import in_thread

_MARKS_IN_METADATA = 2
_LOCK_S = 1.0
_SERIAL = "serial"
_LOST_BOOT = "lost"

log = get_logger("pool")


class FileStatus(msgspec.Struct, frozen=True, kw_only=True):
    """A copy of the state of a disk's `DiskFiles`, which a worker can send to the main process."""

    metadata: DiskMetadata
    linked: Mapping[str, Path] = {}
    definition: VmDefinition | None = None
    has_history: bool = False
    has_unsaved_record: bool = False
    lacks_space: bool = False  # a write has just been refused
    is_faulty: bool = False  # see `Replica.is_faulty`
    resync_error: str = ""


class DiskFiles:
    """The files of a disk, whose existing volumes have these ``sizes``. Raises `ConfigError` for an invalid name.

    Methods raise ``OSError``. Those that are not coroutines block, so the event loop never waits for a hung disk.
    """

    def __init__(
        self,
        directory: PoolDirectory,
        metadata: DiskMetadata,
        sizes: Mapping[str, int],
        on_fault: Callable[[Fault, OSError], None],
    ) -> None:
        self.name = disk_name(metadata.vm, metadata.uuid)
        self.metadata = metadata
        self.directory = directory
        self.linked = directory.linked.pop(self.name, {})
        """The files of the volumes on further drives, available or not. The dictionary is replaced, never changed."""
        self._drives = directory.drives
        self._locating = threading.Lock()
        self._stamping = threading.Lock()
        self._on_fault = on_fault
        self.group = VolumeGroup(self._note_fault)
        self.staged = StagedResync(self.group, directory.path(self.name).with_suffix(".staged"))
        self.record = directory.read_beside(self.name, ".history", Copies) if metadata.marks else None
        """The last record with which this replica was in sync."""
        self.history = spliced(self.record.history if self.record else (), metadata.marks)
        self.definition = directory.read_beside(self.name, ".vm", VmDefinition) if metadata.marks else None
        self._saved_record = self.record
        self._writing = threading.RLock()
        self._saving = threading.RLock()
        if not (sizes or self.linked or metadata.serial):
            self.metadata = msgspec.structs.replace(metadata, serial=_first_serial())
        for volume, size_bytes in sizes.items():
            self.group.add(volume, directory.path(self.name, volume), size_bytes)
            if volume in self.linked:
                self.metadata = msgspec.structs.replace(self.metadata, serial=self._serial_of(volume))

    @property
    def sizes(self) -> dict[str, int]:
        return {name: volume.size_bytes for name, volume in self.group.volumes.items()}

    async def update_metadata(self, **changes: object) -> None:
        """Change the metadata durably."""
        await in_thread(self.write_metadata, **changes)

    def write_metadata(self, **changes: object) -> None:
        with self._writing:
            if not self.metadata.tracked:
                self.staged.discard()
                for volume in self.group.volumes.values():
                    volume.forget_changes()
            metadata = msgspec.structs.replace(self.metadata, tracked=True, **changes)
            if metadata.marks and not metadata.serial:
                # A volume on a further drive counts as 1 until `write_serial` has reached that drive.
                metadata = msgspec.structs.replace(metadata, serial=1 if self._drives.all else _first_serial())
            if metadata != self.metadata:
                self.group.activity.call(self.directory.write_metadata, self.name, metadata)
                self.metadata = metadata

    def _note_fault(self, fault: Fault, error: OSError) -> None:
        """Pass a fault on. Lost checksums and writes are recorded first, because nothing reveals their loss later."""
        if isinstance(error, ChecksumsLost) and not self.metadata.crcs:
            return
        try:
            if isinstance(error, ChecksumsLost):
                error.damage.record_provenance(Provenance.DERIVED)
                # The intent of a sync is lost too. And no guest may rely on writes that a witness has lost in a reboot.
                self._forget_unflushed(even_if_synced=self.metadata.shared)
            if fault is Fault.UNFLUSHED:
                self._forget_unflushed()
            if fault is Fault.CHECKSUMS:
                self.write_metadata(crcs="lost")
        except OSError:
            self._on_fault(Fault.READ, error)
            raise
        self._on_fault(fault, error)

    def _forget_unflushed(self, *, even_if_synced: bool = False) -> None:
        """Record that this replica may have lost its unflushed writes, as in a power cut."""
        with self._writing:
            metadata = self.metadata
            unflushed, boot = metadata.unflushed and ("", metadata.unflushed[1]), metadata.boot_id and _LOST_BOOT
            if even_if_synced and metadata.copied:
                boot = _LOST_BOOT
            elif even_if_synced and metadata.generation and not metadata.unopened:
                unflushed = "", metadata.generation
            self.write_metadata(unflushed=unflushed, boot_id=boot)

    def name_witnesses(self, record: Copies) -> None:
        """Note the replicas that are in sync in the first trusted record that was read after this disk was loaded."""
        if not (record.forced or self.metadata.ahead) and set(self.history[-1:]) <= set(record.known_history):
            for volume in self.group.volumes.values():
                if (derivation := volume.damage.derivation) is not None:
                    derivation.witnesses = frozenset(record.complete)

    @property
    def is_unverified(self) -> bool:
        """Whether a volume is known to have data whose checksums were derived. This does not block."""
        return any(volume.damage.provenance for volume in self.group.volumes.values())

    def open_volumes(self) -> bool:
        """Open the volumes, and return False if that reveals a loss, so that the next step must be chosen again."""
        before, had_power = self.metadata.crcs, self.has_kept_power
        for volume in self.group.volumes.values():
            volume.file()
            if before == "made" and volume.damage.unverified_blocks:  # The flag does not say which volume it means.
                volume.damage.record_provenance(Provenance.DERIVED)
        if before in ("", "made"):
            with contextlib.suppress(OSError):  # A full drive must still serve its disks.
                for volume in self.group.volumes.values():
                    volume.sync_checksums()
                with self._writing:
                    self.write_metadata(crcs="lost" if self.metadata.crcs == "lost" else "kept")
        return self.has_kept_power >= had_power and not (
            self.metadata.shared and self.metadata.crcs == "lost" != before
        )

    @property
    def has_kept_power(self) -> bool:
        """Whether the replica still has the unflushed writes that it has received, in either role."""
        metadata = self.metadata
        return metadata.boot_id in ("", boot_id()) and (not metadata.unflushed or metadata.unflushed[0] == boot_id())

    def derive_checksums(self) -> None:
        """Accept the data for which the checksums were lost. Those blocks count as unverified from now on."""
        for volume in self.group.volumes.values():
            if volume.checksums.has_failed_sync:  # They are loaded again, and all count as uncertain.
                with self.group.lock:
                    volume.sync()
                    volume.reset()
                    volume.file()
            volume.discard_unreadable_checksums()
            if size_bytes := min(
                len(volume.checksums.unconverted) * REGION_BYTES, allocated_bytes(volume.file().fileno())
            ):
                volume.damage.unverified_blocks += size_bytes // BLOCK_BYTES
                volume.damage.record_provenance(Provenance.DERIVED)
                log.error("the last copy of a volume has lost checksums; computing them", file=volume.path.name)
            volume.sync_checksums()
        self.write_metadata(crcs="kept")

    def write_serial(self, serial: int) -> None:
        """Record a serial number on each drive of the replica, because each may go back in time by itself."""
        if self.unavailable or any(map(self._drives.has_failed, self.linked.values())):
            return
        with self._stamping:
            for target in self.linked.values():
                _stamp(target, serial)
            with self._writing:
                if self.metadata.marks:  # Otherwise the replica may have been removed.
                    self.write_metadata(serial=serial)

    def write_history(self, record: Copies | None, **changes: object) -> None:
        """Change the metadata durably, and note that the replica has the history and volumes of ``record``, if given.

        If the saved record can stand in for the new one, this writes one sector, and leaves the rest to `save_record`.
        """
        if record is None:
            self.write_metadata(**changes)
            return
        # `save_record` may be replacing the saved record with the current one, so a crash can leave either.
        if not (_stands_in_for(self._saved_record, record) and _stands_in_for(self.record, record)):
            with self._saving:
                try:
                    self._write_record(record)
                except OSError:  # A full pool must still serve disks and delete volumes.
                    if self.record is None or self.record.contents != record.contents:
                        if record.restoring:
                            raise
                        # No record is better than one with the wrong volumes.
                        self.directory.path(self.name).with_suffix(".history").unlink(missing_ok=True)
                        self._saved_record = None
                self.record = record
        self.write_metadata(marks=record.history[-_MARKS_IN_METADATA:], **changes)
        self.record, self.history = record, record.history

    @property
    def has_unsaved_record(self) -> bool:
        return self.record is not self._saved_record

    def save_record(self) -> None:
        with self._saving:
            if self.record is not None and self.has_unsaved_record:
                self._write_record(self.record)

    def _write_record(self, record: Copies) -> None:
        self.group.activity.call(self.directory.write_record, self.name, record)
        self._saved_record = record

    def save_definition(self, definition: VmDefinition) -> None:
        with self._saving:
            if self.history:  # Otherwise the replica has been removed.
                self.directory.write_beside(self.name, ".vm", msgspec.json.encode(definition))
                self.definition = definition

    def resize_for_resync(self, name: str, volume: Volume, size_bytes: int) -> None:
        """Give a secondary's volume its primary's size. Growth keeps the change log, unless it was truncated."""
        if self.record is not None and self.record.sizes.get(name) == volume.size_bytes:
            volume.grow(size_bytes)
        volume.resize_for_resync(size_bytes)

    def create(self, volume: str, size_bytes: int) -> Volume:
        """Create a sparse volume with a durable name."""
        try:
            path = self.directory.path(self.name, volume)
        except ConfigError as error:
            raise OSError(errno.EINVAL, str(error)) from error
        _forget(path)
        if (draft := self._begin_draft(volume)) is None:
            create_sparse(path, size_bytes)
            self.group.activity.call(self.directory.sync)
        else:
            try:
                create_sparse(draft.file, size_bytes)
                self.group.activity.call(self.publish, volume, draft)
            finally:
                self._drives.links.release(draft)
        return self.group.add(volume, path, size_bytes)

    @contextlib.asynccontextmanager
    async def making(self, volume: str, upload: Path | None = None) -> AsyncIterator[Path]:
        """Yield a path at which the caller durably creates a volume and its checksums. Then add the volume."""
        draft = await in_thread(self._begin_draft, volume, upload) if self._drives.all else None
        if draft is None:
            await in_thread(_forget, self.directory.path(self.name, volume))
        try:
            yield self.directory.path(self.name, volume) if draft is None else draft.file
        except BaseException:
            if draft is not None:
                self._drives.links.release(draft)
            raise
        await in_thread(self._finish_making, volume, draft)

    def _finish_making(self, volume: str, draft: Draft | None) -> None:
        if draft is None:
            self.adopt(volume)
            return
        path = self.directory.path(self.name, volume)
        try:
            with self.group.lock:
                if volume in self.group.volumes:
                    raise FileExistsError(errno.EEXIST, "the volume has appeared while it was being created")
                if volume in self.linked:  # Its drive may return with the only copy of the earlier volume.
                    path.rename(_aside(path))
                _forget(path)
                if draft.file == draft.entry:
                    draft.file.with_suffix(".crc").rename(path.with_suffix(".crc"))
                    self.directory.sync()
                self.group.activity.call(self.publish, volume, draft)
                self.adopt(volume)
        finally:
            self._drives.links.release(draft)

    def _begin_draft(self, volume: str, upload: Path | None = None) -> Draft | None:
        """Choose the drive of a new volume, preferably its upload's. A server without further drives needs no draft."""
        if not self._drives.all:
            return None
        beside = self._drives.holding(self.linked.get(ROOT)) if ROOT in self.group.volumes else None
        request = self._drives.request_of(self.name, volume)
        if upload is not None:
            request, beside = request._replace(size_bytes=0), self._drives.holding(data_path(upload))
        folder = self._drives.allocate(request, beside)
        return self._drives.links.begin(folder, self.directory.path(self.name, volume).name)

    def adopt(self, volume: str) -> None:
        """Start to use a volume that was just made from an image."""
        path = self.directory.path(self.name, volume)
        self.directory.sync()
        self.group.add(volume, path, path.stat().st_size)

    def notice_missing(self) -> None:
        """Forget the volumes whose files another program has deleted."""
        for name, volume in self.group.volumes.items():
            if not volume.path.exists():
                with self.group.lock:
                    if not volume.path.exists():  # It may just have moved to another drive.
                        self.group.retire(name)

    def remove_volume(self, volume: str, writer: Writer | None = None, *, keep_aside: bool = False) -> None:
        """Delete a volume, unless ``writer`` is closed. With ``keep_aside``, it is kept until the VM is deleted."""
        path = self.directory.path(self.name, volume)
        aside = _aside(path)
        with self.group.lock:
            if volume not in self.group.volumes or (writer is not None and writer.closed):
                return
            self.group.retire(volume)
            path.rename(aside)
            _forget(path)
            self.locate(volume)
        if not keep_aside:
            self._drives.links.discard(aside)  # This can take seconds, so writes do not wait for it.
        self.directory.sync()

    def remove(self) -> None:
        """Delete all volumes and the metadata."""
        with self.group.lock:
            for volume in self.group.volumes:
                self.group.retire(volume)
        with self._saving, self._writing:
            self.directory.remove(self.name)
            self.staged.abandon_kept()  # An open file would keep its space.
            self.history = ()
            self.linked = {}
            self.record = self._saved_record = self.definition = None
            self.metadata = DiskMetadata(vm=self.metadata.vm, uuid=self.metadata.uuid, serial=_first_serial())

    # -- volumes on further drives ----------------------------------------------------------------------------------

    @property
    def unavailable(self) -> set[str]:
        """The volumes whose drive has failed, is not mounted or was replaced."""
        return self.linked.keys() - self.group.volumes.keys()

    def publish(self, volume: str, draft: Draft) -> None:
        """Make a finished draft the volume's file. On a further drive, it gets the replica's serial number first."""
        with self._stamping:
            if draft.file != draft.entry:
                _stamp(draft.file, self.metadata.serial)
            try:
                self._drives.links.publish(draft, self.directory.path(self.name, volume))
            finally:
                self.locate(volume)

    def locate(self, volume: str) -> None:
        """Update `linked` after a volume's path has changed."""
        path = self.directory.path(self.name, volume)
        with self._locating:
            self.linked = {name: it for name, it in {**self.linked, volume: data_path(path)}.items() if it != path}

    def leave_failed_drives(self) -> None:
        """Stop using the volumes on failed drives. Call this only while the replica is not in sync."""
        for name, target in self.linked.items():
            if self._drives.has_failed(target) and (volume := self.group.volumes.get(name)):
                if not self.group.lock.acquire(timeout=_LOCK_S):
                    raise OSError(errno.EBUSY, "a write to the failed drive has not returned")
                try:
                    if volume.is_dirty:
                        volume.on_fault(Fault.SYNC, OSError(errno.EIO, "its drive has failed"))
                    self.group.retire(name)
                finally:
                    self.group.lock.release()

    def prepare_rebuild(self) -> None:
        """Stop using failed drives before a resync. Raise ``OSError`` unless others can take their volumes."""
        self.leave_failed_drives()
        for name in self.unavailable:
            if self._drives.has_failed(self.linked[name]) or not self.reattach(name):
                self._drives.candidates(self._drives.request_of(self.name, name).drive_class)

    def discard_unavailable(self) -> None:
        """Delete the volumes that are still unavailable after a resync, because the primary no longer has them."""
        for name in self.unavailable:
            with self.group.lock:
                if name in self.unavailable:
                    self._drives.links.discard(self.directory.path(self.name, name))
                    self.locate(name)

    def reattach(self, volume: str) -> bool:
        """Use an unavailable volume again if its file is back, and return whether it is.

        The drive may have lost unflushed writes while it was away, so this counts as a power cut.
        """
        path = self.directory.path(self.name, volume)
        if not path.exists():
            return False
        with self.group.lock:
            if volume not in self.unavailable:
                return False
            self._forget_unflushed()
            remove_sidecars(path, ".changes")
            if self.metadata.shared and self._serial_of(volume) < self.metadata.serial:
                self.write_metadata(suspect=True)
            self.group.add(volume, path, path.stat().st_size)
        return True

    def _serial_of(self, volume: str) -> int:
        """Return the lower of the replica's serial number and the one stored on this volume's drive."""
        try:
            serial = int(self.linked[volume].with_name(_SERIAL).read_bytes())
        except (OSError, ValueError):
            serial = 0  # The drive may have gone back to a time when the file was still a draft.
        return min(self.metadata.serial, max(1, serial))  # A replica with the number 0 would not be checked.


def _stands_in_for(saved: Copies | None, record: Copies) -> bool:
    """Return whether ``saved`` and the marks in the metadata tell all that `recovery_steps` needs of ``record``.

    After a restore of the store, a replica with a gap in its history could not prove that it is the newest, and one
    that has forgotten a peer would not wait for it. In both cases an outdated replica would be served.
    """
    if saved is None or saved.contents != record.contents or not members(record) <= members(saved):
        return False
    history = spliced(saved.history, record.history[-_MARKS_IN_METADATA:])
    return all(includes(history, mark) for mark in record.history)


def _first_serial() -> int:
    """Return the serial number of a new replica, which is at least that of any earlier replica of the disk.

    The number 0 would exempt a copy of its first files from the check, because it marks files of earlier releases.
    """
    return int(time.time()) + 1


def _stamp(file: Path, serial: int) -> None:
    write_durably(file.with_name(_SERIAL), str(serial).encode())


def _forget(path: Path) -> None:
    """Delete the change log and checksums that an earlier volume at ``path`` has left in the data directory.

    On a further drive, these files are deleted together with the volume's folder.
    """
    for suffix in (".changes", ".crc", ".sums"):
        path.with_suffix(suffix).unlink(missing_ok=True)


def _aside(path: Path) -> Path:
    return path.with_suffix(f".aside-{time.time_ns()}")
