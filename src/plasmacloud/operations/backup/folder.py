"""The folder with the backups, which several machines may share.

::

    store-20261223T164500Z.backup   the snapshot, encrypted or not
    store-20261223T164500Z.json     `Backup`; written last, so a backup without it is not finished, and does not count
    lock                            held by whoever takes one

What a machine leaves unfinished when it dies is removed by the next one.
"""

import contextlib
import fcntl
import os
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import msgspec

from plasmacloud.base.errors import ConfigError, StorageError
from plasmacloud.operations.backup.records import FORMAT, NAME, Backup, name_at

_DATA: Final = ".backup"
_DRAFT: Final = ".unfinished"


class Busy(ConfigError):
    """Somebody else takes a backup in this folder now."""


class Folder:
    """Raises `ConfigError` when it cannot be used, `StorageError` when the disk refuses."""

    def __init__(self, path: Path) -> None:
        self.path = path.absolute()

    def backups(self) -> list[Backup]:
        """The newest first."""
        try:
            files = [file for file in self.path.glob("*.json") if NAME.fullmatch(file.stem)]
            found = [_decode(file) for file in files]
        except OSError as error:
            raise ConfigError(f"cannot read the folder {self.path}: {error.strerror}") from error
        return sorted((backup for backup in found if backup is not None), key=lambda each: each.taken_ns, reverse=True)

    def data(self, backup: Backup) -> Path:
        """Where its snapshot is."""
        return self.path / f"{backup.name}{_DATA}"

    def draft(self, now_ns: int, kind: str = "store") -> tuple[str, Path]:
        """Name and file of a new backup, which takes its place by `finish`. To be asked for inside `taking`."""
        second = now_ns // 10**9
        while (self.path / f"{name_at(kind, second)}{_DATA}").exists():
            second += 1
        return name_at(kind, second), self.path / f"{name_at(kind, second)}{_DRAFT}"

    def finish(self, backup: Backup, draft: Path) -> None:
        """It counts from now on, also after a power cut."""
        try:
            with draft.open("rb+") as file:
                os.fsync(file.fileno())
            draft.rename(self.data(backup))
        except OSError as error:
            raise StorageError(f"cannot keep the backup in {self.path}: {error.strerror}") from error
        self.describe(backup)

    def describe(self, backup: Backup) -> None:
        """Write down what is known of it; replaces what was known before."""
        draft = self.path / f"{backup.name}.json{_DRAFT}"
        try:
            with open(draft, "wb", opener=private) as file:
                file.write(msgspec.json.format(msgspec.json.encode(backup)) + b"\n")
                file.flush()
                os.fsync(file.fileno())
            draft.rename(self.path / f"{backup.name}.json")
            self._sync()
        except OSError as error:
            raise StorageError(f"cannot write to {self.path}: {error.strerror}") from error

    def remove(self, backup: Backup) -> None:
        """What is known of it first: it does not count any more then."""
        try:
            (self.path / f"{backup.name}.json").unlink(missing_ok=True)
            self.data(backup).unlink(missing_ok=True)
        except OSError as error:
            raise StorageError(f"cannot remove {backup.name} from {self.path}: {error.strerror}") from error

    @contextlib.contextmanager
    def taking(self) -> Iterator[None]:
        """Nobody else takes a backup meanwhile. Makes the folder if it is missing. Raises `Busy`."""
        try:
            self.path.mkdir(mode=0o700, parents=True, exist_ok=True)
            lock = os.open(self.path / "lock", os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        except OSError as error:
            raise ConfigError(f"cannot use the folder {self.path}: {error.strerror}") from error
        try:
            try:
                fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                raise Busy(f"a backup is being taken in {self.path}", hint="wait until it is there") from None
            for left in self.path.glob(f"*{_DRAFT}"):
                if NAME.match(left.name):
                    left.unlink(missing_ok=True)
            yield
        finally:
            os.close(lock)

    def _sync(self) -> None:
        directory = os.open(self.path, os.O_RDONLY | os.O_DIRECTORY)
        try:
            os.fsync(directory)
        finally:
            os.close(directory)


def private(path: str, flags: int) -> int:
    """For `open`: a new file that only its owner can read."""
    return os.open(path, flags, 0o600)


def decode_backup(data: bytes, file: str) -> Backup:
    """``file``: where it is from. Raises `ConfigError`."""
    try:
        backup = msgspec.json.decode(data, type=Backup)
    except msgspec.MsgspecError as error:
        hint = "remove it, if the backup beside it is of no use"
        raise ConfigError(f"{file} cannot be read: {error}", hint=hint) from error
    if backup.format > FORMAT or backup.name != Path(file).stem:
        raise ConfigError(f"{file} is of a newer release of plasmacloud, or was renamed")
    return backup


def _decode(file: Path) -> Backup | None:
    """None: it was removed at this moment."""
    try:
        return decode_backup(file.read_bytes(), str(file))
    except FileNotFoundError:
        return None
