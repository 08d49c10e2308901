"""The layout of a pool's directory: disks, their metadata, and images.

::

    DIR/lock                      held by the server and by the programs that it starts
    DIR/server                    the server's name in the store
    DIR/space-floor               see `health.FLOOR_MARKER`
    DIR/usage-history             hourly samples of the used space, for the forecast
    DIR/store-receipt             the revision of the last report of serial numbers; see `server.serials`
    DIR/images/                   the images and their inbox; see `shared.images.image_files`
    DIR/disks/VM-UUID.raw         a disk's root volume, in raw format
    DIR/disks/VM-UUID@NAME.raw    another volume
    DIR/disks/VM-UUID.json        the disk's metadata (`DiskMetadata`), such as the highest generation seen
    DIR/disks/VM-UUID.history     the last `Copies` record with which the replica was in sync
    DIR/disks/VM-UUID.spare       space for the next such record, in case the drive is full then
    DIR/disks/VM-UUID.vm          the VM's definition

``VM`` is the VM's full name, so outside the project ``default`` it contains an ``@`` of its own.

Beside each volume are its change log (``.changes``), its checksums (``.crc``) and, during a resync, its ``.stage``.
A volume that is still being created has the suffix ``.new``, and is renamed when it is complete.
A volume on a further drive is a symbolic link; see `files.links`.
"""

import contextlib
import errno
import fcntl
import os
import re
import secrets
import socket
import time
from pathlib import Path
from typing import Literal, TypeVar

import msgspec

from plasmacloud.base.errors import ConfigError, reported_as
from plasmacloud.base.files.durable_file import create_directory_durably, sync_directory, write_durably
from plasmacloud.base.logging import get_logger
from plasmacloud.vmc.model.disk_history import History
from plasmacloud.vmc.model.storage_records import Copies
from plasmacloud.vmc.storage.builtin.decisions.state import Condition
from plasmacloud.vmc.storage.builtin.files.drive_set import DriveSet
from plasmacloud.vmc.storage.builtin.files.links import data_path
from plasmacloud.vmc.storage.builtin.files.shared_file import SharedFile
from plasmacloud.vmc.storage.shared.images.volume_io import sync_path

_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9._@-]{0,127}")
_VOLUME = re.compile(r"[a-z0-9][a-z0-9_-]{0,63}")
_DISK = re.compile(r".+-[0-9a-f]{8}")
_FILE = re.compile(
    r"(.+?)\.(?:raw|new|spare|log|changes|crc|sums|staged?|stage-[-a-z]+|(?:json|history|vm)(?:\.new)?|aside-\d+)"
)
_METADATA_BYTES = 512
_RECORD_BYTES = 8192
_ENDING_S = 3.0
"""How long to wait for the lock. The child processes of a killed server exit within this time."""

T = TypeVar("T")
log = get_logger("pool")


class DiskMetadata(msgspec.Struct, frozen=True, kw_only=True):
    """The metadata of a disk that survives a restart. ``vm`` and ``uuid`` are from before any rename."""

    vm: str
    uuid: str
    generation: int = 0
    unopened: bool = False
    """Whether ``generation`` has had no export here yet, so that a rollback or a new volume may be unfinished."""
    epoch: int = 0
    """The last epoch in which this replica was a secondary, or was promoted to primary."""
    boot_id: str = ""
    """This machine's boot id when it became a secondary. It is empty once all data is known to be synced."""
    copied: bool = False
    """Whether only the primary has written to this replica since it became a secondary."""
    shared: bool = False
    """Whether another server may have taken over. If so, the store must confirm this primary before it is opened."""
    unflushed: tuple[str, int] | None = None
    """The boot id and the generation whose writes may exist only in the page cache."""
    failed: bool = False
    """A read or a sync has failed. The whole replica must be compared before it can be trusted again."""
    partial: bool = False
    """Whether a resync has begun to write to the volumes directly, so that they are not a usable disk."""
    tracked: bool = False
    """Whether the change logs are valid. The files of release 0.2.0 have none."""
    marks: History = ()
    """The last marks of the replica's history."""
    serial: int = 0
    """See `plasmacloud.vmc.storage.builtin.server.serials`."""
    suspect: bool = False
    """Whether the replica has gone back in time, lost its metadata or failed, and no resync has ended since."""
    ahead: bool = False
    """Whether only this replica has an isolated guest's acknowledged writes, while others still count as in sync."""
    crcs: Literal["", "kept", "lost", "made"] = ""
    """Whether checksums were lost. This is empty until all volumes have had some, as old releases kept none.

    Release 0.7.0 wrote "made" for derived checksums, which `DiskFiles.open_volumes` turns into a `Provenance`.
    """

    @property
    def condition(self) -> Condition:
        unverified = self.crcs == "lost"
        return Condition.of(unverified=unverified, failed=self.failed, suspect=self.suspect, partial=self.partial)

    @classmethod
    def replacement(cls, vm: str, uuid: str, history: History = ()) -> "DiskMetadata":
        """Return the metadata that replaces an unreadable metadata file. It marks the replica as suspect."""
        return cls(vm=vm, uuid=uuid, shared=True, suspect=True, marks=history[-1:])


def read_json(path: Path, kind: type[T]) -> T | None:
    """Return the content of a JSON file, or None if it is missing or unreadable."""
    try:
        return msgspec.json.decode(path.read_bytes(), type=kind)
    except (OSError, ValueError, msgspec.MsgspecError):
        return None


def open_lock(directory: Path) -> int:
    """Create the directory and open its lock file, without locking it. Raises `ConfigError`."""
    with reported_as(ConfigError, f"cannot use the directory {directory}"):
        for made in ("disks", "images"):
            create_directory_durably(directory / made)
        return os.open(directory / "lock", os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)


class PoolDirectory:
    """The files of a pool, locked until `close`. Raises `ConfigError` if another server holds the lock.

    For a directory that other machines also mount, ``shared_lock`` is the lock that the caller already holds.
    A worker passes the ``inherited_lock`` of its server, and so opens a directory that is in use.
    """

    def __init__(self, directory: Path, shared_lock: int | None = None, *, inherited_lock: int | None = None) -> None:
        self.directory = directory.absolute()
        self.images = self.directory / "images"
        self._disks = self.directory / "disks"
        self.unreadable: set[str] = set()
        """The disks whose metadata could not be read, until that is replaced."""
        self.drives = DriveSet(self.directory)
        self.linked: dict[str, dict[str, Path]] = {}
        """The volume files that `volumes` last found on further drives, indexed by disk and volume name."""
        self.shared = shared_lock is not None
        if inherited_lock is not None:
            self.lock = inherited_lock
            return
        self.lock = open_lock(self.directory) if shared_lock is None else shared_lock
        if not self.shared:
            self._lock()
        for unfinished in self._disks.glob("*.new"):
            unfinished.unlink()
        for checksums in self._disks.glob("*.crc"):  # Release 0.4.0 leaves them behind when it deletes a volume.
            if not os.path.lexists(checksums.with_suffix(".raw")):
                checksums.unlink()

    def _lock(self) -> None:
        """Take the lock. Child processes hold it until they exit, so afterwards nothing else writes to these disks."""
        deadline = time.monotonic() + _ENDING_S
        while True:
            try:
                fcntl.flock(self.lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
                return
            except OSError as error:
                if time.monotonic() > deadline:
                    os.close(self.lock)
                    raise ConfigError(
                        f"another storage server is using {self.directory}",
                        hint="stop it, choose another --data-dir, or pass --shared to both",
                    ) from error
            time.sleep(0.01)

    def check_lock(self) -> None:
        """Raise ``OSError`` if a shared file system has revoked the lock."""
        if self.shared:
            try:
                os.pwrite(self.lock, b"\n", 0)
                os.fdatasync(self.lock)
            except OSError as error:
                if error.errno not in (errno.ENOSPC, errno.EDQUOT):
                    raise

    def close(self) -> None:
        os.close(self.lock)

    def server_name(self) -> str:
        """Return the name of this directory's server. A new name is the host name with a random suffix.

        Raises `ConfigError`.
        """
        path = self.directory / "server"
        with reported_as(ConfigError, f"cannot use {path}", OSError, ValueError):
            if not path.exists():
                machine = re.sub(r"[^a-z0-9-]", "", socket.gethostname().partition(".")[0].lower())[:40]
                write_durably(path, f"{machine or 'pool'}-{secrets.token_hex(2)}\n".encode(), mode=0o644)
            name = path.read_text().strip()
        if not _NAME.fullmatch(name):
            raise ConfigError(f"{path} does not contain a valid server name: {name!r}")
        return name

    def path(self, disk: str, volume: str = "") -> Path:
        """Return the path of a disk's volume. Raises `ConfigError` if a name is not a plain file name."""
        if not _NAME.fullmatch(disk):
            raise ConfigError(f"{disk!r} is not a valid disk name")
        if volume and not _VOLUME.fullmatch(volume):
            raise ConfigError(f"{volume!r} is not a valid volume name")
        return self._disks / (f"{disk}@{volume}.raw" if volume else f"{disk}.raw")

    def volumes(self, only: str = "") -> dict[str, dict[str, int]]:
        """Return the sizes of the volumes of all disks or ``only`` one, by disk and name. Raises ``OSError``."""
        sizes: dict[str, dict[str, int]] = {}
        for path in self._disks.glob(f"{only}*.raw"):
            with contextlib.suppress(OSError):  # Its disk then lacks a volume, which is reported.
                disk, volume = self._disk_and_volume(path.stem)
                if only not in ("", disk):
                    continue
                if (target := data_path(path)) != path:
                    self.linked.setdefault(disk, {})[volume] = target
                    if self.drives.has_failed(target):
                        continue
                sizes.setdefault(disk, {})[volume] = path.stat().st_size
        return sizes

    def _disk_and_volume(self, stem: str) -> tuple[str, str]:
        """Return the disk and the volume to which a file name with this stem belongs.

        A stem with one ``@`` is either ``VM-UUID@VOLUME`` or ``VM@PROJECT-UUID``. Names of VMs and volumes may
        themselves end like a UUID. The files then decide, because only a disk has metadata.
        """
        disk, separator, volume = stem.rpartition("@")
        if not separator:
            return stem, ""
        if "@" in disk:
            return disk, volume
        if (self._disks / f"{stem}.json").exists():
            return stem, ""
        has_disk = any(os.path.lexists(self._disks / f"{disk}{suffix}") for suffix in (".json", ".raw"))
        return (stem, "") if _DISK.fullmatch(volume) and not has_disk else (disk, volume)

    def read_metadata(self) -> dict[str, DiskMetadata]:
        """Return the metadata of all disks. An unreadable file is replaced from the replica's history, or omitted."""
        metadata = {}
        for path in self._disks.glob("*.json"):
            try:
                metadata[path.stem] = _load_metadata(path)
            except (OSError, ValueError, msgspec.MsgspecError) as error:
                if record := self._note_unreadable(path.stem, error):
                    vm = record.original_name or record.vm
                    metadata[path.stem] = DiskMetadata.replacement(vm, record.uuid, record.history)
        return metadata

    def _note_unreadable(self, disk: str, error: Exception) -> Copies | None:
        """List a disk in `unreadable`, and return the record that its replica has saved, if any."""
        log.error("cannot read the metadata of a replica, so it is not trusted", disk=disk, error=str(error))
        self.unreadable.add(disk)
        return self.read_beside(disk, ".history", Copies) if _NAME.fullmatch(disk) else None

    def recover_disk(self, disk: str, vm: str, uuid: str) -> tuple[DiskMetadata, dict[str, int]]:
        """Delete one disk's unfinished files, and return its metadata and its volumes' sizes. Raises ``OSError``."""
        for file in self._files_of(disk):
            if file.suffix == ".new":
                file.unlink()
        try:
            metadata = _load_metadata(self.path(disk).with_suffix(".json"))
        except FileNotFoundError:
            metadata = DiskMetadata(vm=vm, uuid=uuid)
        except (OSError, ValueError, msgspec.MsgspecError) as error:
            record = self._note_unreadable(disk, error)
            metadata = DiskMetadata.replacement(vm, uuid, record.history if record else ())
        return metadata, self.volumes(disk).get(disk, {})

    def _files_of(self, disk: str) -> list[Path]:
        names = {file: _FILE.fullmatch(file.name) for file in self._disks.glob(f"{disk}[@.]*")}
        return [file for file, name in names.items() if name and self._disk_and_volume(name[1])[0] == disk]

    def write_metadata(self, disk: str, metadata: DiskMetadata) -> None:
        """Write a disk's metadata durably. Raises ``OSError``.

        The file is one sector and is overwritten in place, so that a failover also works on a full file system.
        """
        self.check_lock()
        data = (msgspec.json.encode(metadata) + b"\n").ljust(_METADATA_BYTES)
        assert len(data) == _METADATA_BYTES
        path = self.path(disk).with_suffix(".json")
        if disk in self.unreadable or not path.exists():
            self.write_beside(disk, ".json", data)
            self.unreadable.discard(disk)
            return
        file = SharedFile(path, mode=os.O_WRONLY)
        file.write(0, len(data), data)
        os.fdatasync(file.fileno())

    def read_beside(self, disk: str, suffix: str, kind: type[T]) -> T | None:
        return read_json(self.path(disk).with_suffix(suffix), kind)

    def write_beside(self, disk: str, suffix: str, data: bytes) -> None:
        """Replace a file beside a disk atomically and durably. Raises ``OSError``."""
        self.check_lock()
        draft = self.path(disk).with_suffix(f"{suffix}.new")
        try:
            draft.write_bytes(data)
            sync_path(draft)
        except OSError:
            draft.unlink(missing_ok=True)
            raise
        draft.rename(draft.with_suffix(""))
        self.sync()

    def write_record(self, disk: str, record: Copies) -> None:
        """Replace a disk's saved record atomically and durably, also on a full drive. Raises ``OSError``.

        After a restore of the store, only this record shows which replica is the newest. So a full drive takes it in
        the spare file, which then changes places with the old record.
        """
        data, path = msgspec.json.encode(record).ljust(_RECORD_BYTES), self.path(disk)
        spare, saved, link = (path.with_suffix(suffix) for suffix in (".spare", ".history", ".history.new"))
        link.unlink(missing_ok=True)  # After a crash, this draft may be a second name of the saved record.
        try:
            self.write_beside(disk, ".history", data)
        except OSError as error:
            if error.errno not in (errno.ENOSPC, errno.EDQUOT) or not spare.exists():
                raise
            file = SharedFile(spare, mode=os.O_WRONLY)
            file.write(0, len(data), data)
            file.truncate(len(data))
            os.fdatasync(file.fileno())
            try:
                with contextlib.suppress(OSError):  # This merely costs the next spare.
                    os.link(saved, link)
                spare.rename(saved)
                self.sync()
                with contextlib.suppress(OSError):
                    link.rename(spare)
            finally:
                link.unlink(missing_ok=True)
        else:
            with contextlib.suppress(OSError):
                if not spare.exists() or spare.stat().st_blocks * 512 < len(data):
                    spare.write_bytes(data)
                    sync_path(spare)

    def remove(self, disk: str) -> None:
        """Delete a disk and then its metadata. Raises ``OSError``."""
        self.check_lock()
        path = self.path(disk)
        last = (path, path.with_suffix(".json"))  # These identify the other files if the removal is interrupted.
        for file in self._files_of(disk):
            if file not in last:
                self.drives.links.discard(file)
        for file in last:
            self.sync()
            self.drives.links.discard(file)
        self.sync()

    def sync(self) -> None:
        """Sync the directory, so that new file names are durable."""
        sync_directory(self._disks)


def _load_metadata(path: Path) -> DiskMetadata:
    """Read a disk's metadata and make it durable, because its writer may have been killed before the sync."""
    with path.open("rb") as file:
        with contextlib.suppress(OSError):  # A drive that cannot write must still serve its disks.
            os.fdatasync(file.fileno())
        return msgspec.json.decode(file.read(), type=DiskMetadata)
