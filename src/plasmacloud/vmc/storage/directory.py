"""The layout of a pool's directory: disks, their metadata, and images.

::

    DIR/lock                 held by the server and by its storage daemon
    DIR/server               the server's name in the store
    DIR/images/              imported images
    DIR/disks/VM-UUID.raw    a disk, in raw format
    DIR/disks/VM-UUID.json   the disk's metadata (`DiskMetadata`), such as the highest generation seen

A disk that is still being created has the suffix ``.new``, and is renamed when it is complete.
"""

import asyncio
import errno
import fcntl
import os
import re
import secrets
import socket
import time
from pathlib import Path

import msgspec

from plasmacloud.base.errors import ConfigError, StorageError
from plasmacloud.base.files.durable_file import sync_directory
from plasmacloud.vmc.model.records import disk_name

_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,127}")
_NOTES_BYTES = 512
_ENDING_S = 3.0
"""How long to wait for the lock. The storage daemon of a killed server exits by itself within this time."""


class DiskMetadata(msgspec.Struct, frozen=True, kw_only=True):
    """The metadata of a disk that must survive a restart. ``vm`` and ``uuid`` identify its VM."""

    vm: str
    uuid: str
    generation: int = 0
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
    """A write or a sync of the file has failed. The replica needs a full resync before it can be trusted again."""
    since: int = 0
    """The last epoch in which this replica needed a full resync."""


def open_lock(directory: Path) -> int:
    """Create the directory and open its lock file, without locking it. Raises `ConfigError`."""
    try:
        for made in ("disks", "images"):
            (directory / made).mkdir(parents=True, exist_ok=True)
        return os.open(directory / "lock", os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    except OSError as error:
        raise ConfigError(f"cannot use the directory {directory}: {error.strerror}") from error


class PoolDirectory:
    """The files of a pool, locked until `close`. Raises `ConfigError` if another server holds the lock.

    For a directory that other machines also mount, ``shared_lock`` is the lock that the caller already holds.
    """

    def __init__(self, directory: Path, shared_lock: int | None = None) -> None:
        self.directory = directory.absolute()
        self.images = self.directory / "images"
        self._disks = self.directory / "disks"
        self.shared = shared_lock is not None
        self.lock = open_lock(self.directory) if shared_lock is None else shared_lock
        if not self.shared:
            self._lock()
        for unfinished in self._disks.glob("*.new"):
            unfinished.unlink()

    def _lock(self) -> None:
        """Take the lock. A storage daemon holds it until it exits, so afterwards nothing else writes to these disks."""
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
        """Release the lock."""
        os.close(self.lock)

    def server_name(self) -> str:
        """Return the name of this directory's server. A new name is the host name with a random suffix.

        Raises `ConfigError`.
        """
        path = self.directory / "server"
        try:
            if not path.exists():
                machine = re.sub(r"[^a-z0-9-]", "", socket.gethostname().partition(".")[0].lower())[:40]
                draft = path.with_suffix(".new")
                write_durably(draft, f"{machine or 'pool'}-{secrets.token_hex(2)}\n".encode())
                draft.rename(path)
            name = path.read_text().strip()
        except (OSError, ValueError) as error:
            raise ConfigError(f"cannot use {path}: {error}") from error
        if not _NAME.fullmatch(name):
            raise ConfigError(f"{path} does not contain a valid server name: {name!r}")
        return name

    def path(self, disk: str) -> Path:
        """Return the path of a disk. Raises `ConfigError` if the name is not a plain file name."""
        if not _NAME.fullmatch(disk):
            raise ConfigError(f"{disk!r} is not a valid disk name")
        return self._disks / f"{disk}.raw"

    def exists(self, disk: str) -> bool:
        """Return whether the disk exists and is complete."""
        return self.path(disk).exists()

    def notes(self) -> dict[str, DiskMetadata]:
        """Return the metadata of all disks by name.

        Raises `StorageError` if a file is unreadable, because the disk's generation is then unknown.
        """
        found = {}
        for path in self._disks.glob("*.json"):
            try:
                found[path.stem] = msgspec.json.decode(path.read_bytes(), type=DiskMetadata)
            except (OSError, msgspec.MsgspecError) as error:
                raise StorageError(
                    f"cannot read {path}: {error}",
                    hint="it records which generation may write; delete it only if the VM is not running on any host",
                ) from error
        return found

    def write_notes(self, disk: str, notes: DiskMetadata) -> None:
        """Write a disk's metadata durably. Raises ``OSError``.

        The file is one sector and is overwritten in place, so that a failover also works on a full file system.
        """
        self.check_lock()
        data = (msgspec.json.encode(notes) + b"\n").ljust(_NOTES_BYTES)
        assert len(data) == _NOTES_BYTES
        path = self.path(disk).with_suffix(".json")
        if not path.exists():
            draft = path.with_suffix(".json.new")
            write_durably(draft, data)
            draft.rename(path)
            self.sync()
            return
        file = os.open(path, os.O_WRONLY)
        try:
            os.pwrite(file, data, 0)
            os.fdatasync(file)
        finally:
            os.close(file)

    def remove(self, disk: str) -> None:
        """Delete a disk and then its metadata. Raises ``OSError``."""
        self.check_lock()
        path = self.path(disk)
        for gone in (path, path.with_suffix(".new"), path.with_suffix(".json")):
            gone.unlink(missing_ok=True)
        self.sync()

    def free_bytes(self) -> int:
        """Return the free space that is available to unprivileged users."""
        space = os.statvfs(self._disks)
        return space.f_bavail * space.f_frsize

    def sync(self) -> None:
        """Sync the directory, so that new file names are durable."""
        sync_directory(self._disks)


def write_durably(path: Path, data: bytes, *, size_bytes: int = 0) -> None:
    """Write and sync a file, padded with zeros to ``size_bytes``. On ``OSError``, no file is left."""
    try:
        with path.open("wb") as file:
            file.write(data)
            file.flush()
            if size_bytes > len(data):
                file.truncate(size_bytes)
            os.fsync(file.fileno())
    except OSError:
        path.unlink(missing_ok=True)
        raise


def sync_file(path: Path) -> None:
    """Make all completed writes to a file durable, including those of other processes. Raises ``OSError``."""
    descriptor = os.open(path, os.O_RDWR)
    try:
        os.fdatasync(descriptor)
    finally:
        os.close(descriptor)


class DiskFiles:
    """The data file and the metadata of one disk. Raises `ConfigError` for an invalid disk name."""

    def __init__(self, disks: PoolDirectory, notes: DiskMetadata) -> None:
        self.name = disk_name(notes.vm, notes.uuid)
        self.path = disks.path(self.name)
        self.notes = notes
        self._disks = disks
        self._writing = asyncio.Lock()

    async def note(self, **changes: object) -> None:
        """Change the metadata durably. Raises ``OSError``."""
        async with self._writing:
            notes = msgspec.structs.replace(self.notes, **changes)
            await asyncio.to_thread(self._disks.write_notes, self.name, notes)
            self.notes = notes

    async def create(self, size_bytes: int) -> None:
        """Make a sparse file of this size with a durable name, keeping what an old one holds. Raises ``OSError``."""

        def create() -> None:
            with self.path.open("ab") as file:
                if file.tell() != size_bytes:
                    file.truncate(size_bytes)
            self._disks.sync()

        await asyncio.to_thread(create)

    async def remove(self) -> None:
        """Delete the disk and its metadata. Raises ``OSError``."""
        await asyncio.to_thread(self._disks.remove, self.name)
        self.notes = DiskMetadata(vm=self.notes.vm, uuid=self.notes.uuid)
