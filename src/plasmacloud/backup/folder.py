"""A folder of backups, which several machines may share.

::

    store-20261223T164500Z.backup   the snapshot, optionally encrypted
    store-20261223T164500Z.json     `Backup` metadata; written last, so a backup without it is incomplete and ignored
    lock                            held while a backup is being taken

Drafts left by a crashed machine are removed when the next backup is taken.
"""

import contextlib
import errno
import fcntl
import hashlib
import os
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import msgspec

from plasmacloud.backup.records import FORMAT, NAME, Backup, name_at
from plasmacloud.base.errors import ConfigError, StorageError, reported_as
from plasmacloud.base.files.durable_file import sync_directory
from plasmacloud.base.files.identity import MARKER
from plasmacloud.base.logging import get_logger
from plasmacloud.control.record_rewrite import rewrite

_DATA: Final = ".backup"
_DRAFT: Final = ".unfinished"

log = get_logger("backup")


class Busy(ConfigError):
    """Another process is taking a backup to this destination."""


class Folder:
    """A backup folder. Methods raise `ConfigError` if it is unusable, and `StorageError` on write errors."""

    def __init__(self, path: Path) -> None:
        self.path = path.absolute()

    def backups(self, *, strict: bool = True) -> list[Backup]:
        """List the backups, newest first. See `decode_backup` for ``strict``."""
        with reported_as(ConfigError, f"cannot read the folder {self.path}"):
            files = [file for file in self.path.glob("*.json") if NAME.fullmatch(file.stem)]
            found = [_decode(file, strict=strict) for file in files]
        return sorted((backup for backup in found if backup is not None), key=lambda each: each.taken_ns, reverse=True)

    def data(self, backup: Backup) -> Path:
        """Return the path of a backup's data file."""
        return self.path / f"{backup.name}{_DATA}"

    def draft(self, now_ns: int, kind: str = "store") -> tuple[str, Path]:
        """Return the name and draft file of a new backup. Call this inside `taking`, and commit it with `finish`."""
        second = now_ns // 10**9
        # A pruned backup's chunks may still be in use, so its name is taken too.
        while any((self.path / form.format(name_at(kind, second))).exists() for form in ("{}" + _DATA, "chunks/{}")):
            second += 1
        return name_at(kind, second), self.path / f"{name_at(kind, second)}{_DRAFT}"

    def finish(self, backup: Backup, draft: Path) -> None:
        """Durably commit a draft as a complete backup."""
        with reported_as(StorageError, f"cannot store the backup in {self.path}"):
            with draft.open("rb+") as file:
                os.fsync(file.fileno())
            draft.rename(self.data(backup))
            sync_directory(self.path)
        self.describe(backup)

    def describe(self, backup: Backup, stored: bytes | None = None) -> None:
        """Atomically write or replace a backup's metadata."""
        draft = self.path / f"{backup.name}.json{_DRAFT}"
        with reported_as(StorageError, f"cannot write to {self.path}"):
            with open(draft, "wb", opener=private) as file:
                file.write(msgspec.json.format(rewrite(stored, backup)) + b"\n")
                file.flush()
                os.fsync(file.fileno())
            draft.rename(self.path / f"{backup.name}.json")
            sync_directory(self.path)

    def remove(self, backup: Backup) -> None:
        """Delete a backup. The metadata goes first, so that a partly deleted backup is ignored."""
        with reported_as(StorageError, f"cannot remove {backup.name} from {self.path}"):
            (self.path / f"{backup.name}.json").unlink(missing_ok=True)
            sync_directory(self.path)
            self.data(backup).unlink(missing_ok=True)

    def identity(self) -> str:
        """Return a name for the folder that does not depend on where a machine has mounted its share."""
        for top in (self.path, *self.path.parents[:4]):
            with contextlib.suppress(OSError):
                return f"{hashlib.sha256((top / MARKER).read_bytes()).hexdigest()[:32]}/{self.path.relative_to(top)}"
        return str(self.path)

    @contextlib.contextmanager
    def taking(self) -> Iterator[bool]:
        """Lock the folder, creating it if necessary, and yield whether it supports locks. Raises `Busy`.

        Many shares keep locks local to each machine, so the lock alone does not exclude other machines.
        """
        with reported_as(ConfigError, f"cannot use the folder {self.path}"):
            if not (self.path / "lock").exists():
                self._create()
            lock = os.open(self.path / "lock", os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        try:
            yield self._lock(lock)
        finally:
            os.close(lock)

    def _create(self) -> None:
        """Create the folder durably. A killed process may have created any part of its path without syncing it."""
        self.path.mkdir(mode=0o700, parents=True, exist_ok=True)
        path = Path(os.path.realpath(self.path))
        for parent in path.parents:
            if parent.stat().st_dev == path.stat().st_dev:
                with contextlib.suppress(PermissionError):  # A backup creates no directory that it cannot read.
                    sync_directory(parent)

    def _lock(self, file: int) -> bool:
        with reported_as(ConfigError, f"cannot lock the folder {self.path}"):
            try:
                fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except (BlockingIOError, PermissionError):  # Linux's SMB client reports a held lock as EACCES.
                raise Busy(f"another backup to {self.path} is in progress", hint="wait for it to finish") from None
            except OSError as error:
                if error.errno not in (errno.ENOLCK, errno.ENOSYS, errno.EOPNOTSUPP):
                    raise
                return False
        return True

    def remove_drafts(self) -> None:
        """Delete the drafts of interrupted backups. No other machine may be taking one."""
        with reported_as(StorageError, f"cannot write to {self.path}"):
            for left in self.path.glob(f"*{_DRAFT}"):
                if NAME.match(left.name):
                    left.unlink(missing_ok=True)


def private(path: str, flags: int) -> int:
    """Open a file, creating it readable only by its owner. Pass this to `open` as ``opener``."""
    return os.open(path, flags, 0o600)


def decode_backup(data: bytes, file: str, *, strict: bool) -> Backup | None:
    """Decode backup metadata that was read from ``file``. Raises `ConfigError`.

    Unless ``strict`` is set, a corrupt file gives None, so that it does not block the other backups.
    """
    try:
        backup = msgspec.json.decode(data, type=Backup)
    except msgspec.MsgspecError as error:
        if not strict:
            log.warning("ignoring a backup whose metadata is corrupt", file=file, reason=str(error))
            return None
        hint = "delete this file if you do not need the backup that it describes"
        raise ConfigError(f"{file} cannot be read: {error}", hint=hint) from error
    if backup.format > FORMAT or backup.name != Path(file).stem:
        raise ConfigError(f"{file} was written by a newer release of plasmacloud, or was renamed")
    return backup


def _decode(file: Path, *, strict: bool) -> Backup | None:
    """Read a metadata file. Return None if it was deleted concurrently."""
    try:
        return decode_backup(file.read_bytes(), str(file), strict=strict)
    except FileNotFoundError:
        return None
