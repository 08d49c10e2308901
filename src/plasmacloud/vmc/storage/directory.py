"""The directory of a pool: disks, notes about them, and images.

::

    DIR/lock                 held by the server and by its storage daemon
    DIR/server               the server's name, as the store has it
    DIR/images/              images, put there by people
    DIR/disks/VM-UUID.raw    a disk: what the guest sees, byte by byte
    DIR/disks/VM-UUID.json   `Notes`: the highest generation that was seen

A disk has its name only when it is complete: while it is made it is called ``.new``.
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
from plasmacloud.vmc.model.records import disk_name

_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,127}")
_NOTES_BYTES = 512
_ENDING_S = 3.0
"""For the storage daemon of a server that was killed: it ends by itself."""


class Notes(msgspec.Struct, frozen=True, kw_only=True):
    """What has to survive a restart. ``vm`` and ``uuid``: whose disk it is."""

    vm: str
    uuid: str
    generation: int = 0
    epoch: int = 0
    """The last one in which this disk was the copy of another server's, or was taken over from it."""
    boot_id: str = ""
    """Of this machine, when that copy began; empty when all of it is known to be on the medium."""
    copied: bool = False
    """Nobody but the other server has written to it since that copy began."""
    shared: bool = False
    """Another server may have taken the disk over: it is opened only when the store says that it is ours."""
    unflushed: tuple[str, int] | None = None
    """In which boot of this machine, and for which generation, writes may be in memory only."""
    failed: bool = False
    """A write or a sync of the file has failed. The replica needs a full resync before it can be trusted again."""
    since: int = 0
    """The last epoch in which this replica needed a full resync."""


def open_lock(directory: Path) -> int:
    """Not taken yet; the directory is made. Raises `ConfigError`."""
    try:
        for made in ("disks", "images"):
            (directory / made).mkdir(parents=True, exist_ok=True)
        return os.open(directory / "lock", os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    except OSError as error:
        raise ConfigError(f"cannot use the directory {directory}: {error.strerror}") from error


class Disks:
    """The files of a pool. Holds the directory until `close`. Raises `ConfigError` when another server has it.

    ``shared_lock``: other machines have the directory too, and its lock is taken already.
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
        """Nobody writes to these disks any more, once it is held: a storage daemon has the lock, too, until it ends."""
        deadline = time.monotonic() + _ENDING_S
        while True:
            try:
                fcntl.flock(self.lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
                return
            except OSError as error:
                if time.monotonic() > deadline:
                    os.close(self.lock)
                    raise ConfigError(
                        f"another server of disks uses {self.directory}",
                        hint="stop it, choose another --data-dir, or give both --shared",
                    ) from error
            time.sleep(0.01)

    def check_lock(self) -> None:
        """Raises ``OSError`` if a shared file system has taken it away."""
        if self.shared:
            try:
                os.pwrite(self.lock, b"\n", 0)
                os.fdatasync(self.lock)
            except OSError as error:
                if error.errno not in (errno.ENOSPC, errno.EDQUOT):
                    raise

    def close(self) -> None:
        """Give the directory free."""
        os.close(self.lock)

    def server_name(self) -> str:
        """Of the server that has this directory: the machine's, and something random. Raises `ConfigError`."""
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
            raise ConfigError(f"{path} has no name of a server: {name!r}")
        return name

    def path(self, disk: str) -> Path:
        """Where a disk is. Raises `ConfigError` for a name that is none of a file in this directory."""
        if not _NAME.fullmatch(disk):
            raise ConfigError(f"{disk!r} cannot be the name of a disk")
        return self._disks / f"{disk}.raw"

    def exists(self, disk: str) -> bool:
        """Whether the disk is there, complete."""
        return self.path(disk).exists()

    def notes(self) -> dict[str, Notes]:
        """Of all disks, by their names. Raises `StorageError` when one cannot be read: its generation is not known."""
        found = {}
        for path in self._disks.glob("*.json"):
            try:
                found[path.stem] = msgspec.json.decode(path.read_bytes(), type=Notes)
            except (OSError, msgspec.MsgspecError) as error:
                raise StorageError(
                    f"cannot read {path}: {error}",
                    hint="it says which generation of the VM may write; delete it only when the VM runs nowhere",
                ) from error
        return found

    def write_notes(self, disk: str, notes: Notes) -> None:
        """Durably. Raises ``OSError``.

        Replaced in place, in one sector: a failover must not need space on a disk that is full.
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
        """The disk first: without it its notes are not needed. Raises ``OSError``."""
        self.check_lock()
        path = self.path(disk)
        for gone in (path, path.with_suffix(".new"), path.with_suffix(".json")):
            gone.unlink(missing_ok=True)
        self.sync()

    def free_bytes(self) -> int:
        """Space for this user."""
        space = os.statvfs(self._disks)
        return space.f_bavail * space.f_frsize

    def sync(self) -> None:
        """Make new names durable."""
        directory = os.open(self._disks, os.O_RDONLY | os.O_DIRECTORY)
        try:
            os.fsync(directory)
        finally:
            os.close(directory)


def write_durably(path: Path, data: bytes, *, size_bytes: int = 0) -> None:
    """A new file with these bytes, and zeros up to ``size_bytes``. Raises ``OSError``, and leaves no file then."""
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
    """What was written to a disk is on the medium then, whoever wrote it. Raises ``OSError``."""
    descriptor = os.open(path, os.O_RDWR)
    try:
        os.fdatasync(descriptor)
    finally:
        os.close(descriptor)


class DiskFiles:
    """The file of one disk, and the notes beside it. Raises `ConfigError` for a name that no file can have."""

    def __init__(self, disks: Disks, notes: Notes) -> None:
        self.name = disk_name(notes.vm, notes.uuid)
        self.path = disks.path(self.name)
        self.notes = notes
        self._disks = disks
        self._writing = asyncio.Lock()

    async def note(self, **changes: object) -> None:
        """Change the notes durably. Raises ``OSError``."""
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
        """The disk and its notes. Raises ``OSError``."""
        await asyncio.to_thread(self._disks.remove, self.name)
        self.notes = Notes(vm=self.notes.vm, uuid=self.notes.uuid)
