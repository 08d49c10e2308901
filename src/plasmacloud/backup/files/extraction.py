"""Writes fetched files into a local directory, and nowhere else.

Names and links come from a guest. So each name is checked, everything is created exclusively and relative to an open
directory, and no link is ever followed. A file gets its name only when it is complete, and nothing is replaced.
"""

import contextlib
import errno
import os
import secrets
from collections.abc import AsyncIterator, Callable, Iterator
from pathlib import Path
from typing import BinaryIO, Final

import msgspec

from plasmacloud.backup.files.entries import Failure, FileEntry, Record, is_name, to_bytes
from plasmacloud.base.errors import ConfigError, StorageError, reported_as
from plasmacloud.base.files.durable_file import create_directory_durably

_DIRECTORY: Final = os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW
_NEW_FILE: Final = os.O_WRONLY | os.O_CREAT | os.O_EXCL
_OF_ONE_ENTRY: Final = (errno.EEXIST, errno.ENAMETOOLONG, errno.EINVAL, errno.EILSEQ, errno.EPERM, errno.EOPNOTSUPP)


class Extracted(msgspec.Struct, kw_only=True):
    """What a fetch has written at ``path``. ``failed`` counts what is missing, apart from the ``skipped`` devices."""

    path: str = ""
    files: int = 0
    size_bytes: int = 0
    failed: int = 0
    skipped: int = 0


async def extract(records: AsyncIterator[Record], target: Path, say: Callable[[str], None]) -> Extracted:
    """Write the records below ``target``, and tell ``say`` what is left out. Raises `PlasmaError`."""
    with contextlib.closing(_Extraction(target, say)) as extraction:
        async for record in records:
            with reported_as(StorageError, f"cannot write to {target}"):
                extraction.add(record)
        with reported_as(StorageError, f"cannot write to {target}"):
            return extraction.finish()


def check_unused(target: Path, name: bytes) -> None:
    """Raise `ConfigError` if the fetch of ``name`` would replace something."""
    if os.path.lexists(path := target / os.fsdecode(name)):
        raise ConfigError(f"{str(path)!r} already exists", hint="choose another directory with --to")


class _Extraction:
    def __init__(self, target: Path, say: Callable[[str], None]) -> None:
        self._target, self._say, self._result = target, say, Extracted()
        self._open: list[tuple[FileEntry, int]] = []  # The target, and the directories down to the current entry.
        self._entry = FileEntry(name="", kind="unknown")
        self._file: BinaryIO | None = None
        self._partial = f".plasma-{secrets.token_hex(8)}.part"

    def add(self, record: Record) -> None:
        if isinstance(record, FileEntry):
            self._finish_file()
            self._entry = record
            with self._failing_entry():
                self._begin(record)
        elif isinstance(record, Failure):
            self._fail(record.problem)
        elif self._file is not None and record.count(0) == len(record):
            self._file.seek(len(record), os.SEEK_CUR)
        elif self._file is not None:
            self._file.write(record)

    def finish(self) -> Extracted:
        self._finish_file()
        while self._open:
            self._leave()
        return self._result

    def close(self) -> None:
        self._discard_file()
        for _, descriptor in self._open:
            os.close(descriptor)

    def _begin(self, entry: FileEntry) -> None:
        parent, _, text = entry.name.rpartition("/")
        if not all(is_name(to_bytes(each)) for each in entry.name.split("/")):
            raise _LeftOut("its name is invalid")
        name = to_bytes(text)
        if not self._open:
            check_unused(self._target, name)
            create_directory_durably(self._target)
            self._open.append((FileEntry(name="", kind="unknown"), os.open(self._target, os.O_RDONLY | os.O_DIRECTORY)))
            self._result.path = str(self._target / text)
        elif not parent:
            raise _LeftOut("it is not below the fetched directory")
        if all(each.name != parent for each, _ in self._open):
            raise _LeftOut("its directory was not written")
        while self._open[-1][0].name != parent:
            self._leave()
        directory = self._open[-1][1]
        if entry.problem or entry.kind == "unknown":
            raise _LeftOut(entry.problem)
        if entry.kind == "directory":
            os.mkdir(name, 0o700, dir_fd=directory)
            self._open.append((entry, os.open(name, _DIRECTORY, dir_fd=directory)))
        elif entry.kind == "link":
            os.symlink(to_bytes(entry.link), name, dir_fd=directory)
        elif entry.kind == "file":
            self._file = os.fdopen(os.open(self._partial, _NEW_FILE, 0o600, dir_fd=directory), "wb")
        else:
            self._result.skipped += 1
            self._say(f"skipped {entry.name}: it is a device, a socket or a FIFO")

    def _finish_file(self) -> None:
        if (file := self._file) is None:
            return
        entry, directory = self._entry, self._open[-1][1]
        name = to_bytes(entry.name.rpartition("/")[2])
        with self._failing_entry():
            if file.tell() != entry.size_bytes:
                raise _LeftOut("its data is incomplete")
            file.truncate()
            _seal(file.fileno(), entry)
            with contextlib.suppress(FileNotFoundError):  # Not every file system has the hard links for an atomic test.
                os.lstat(name, dir_fd=directory)
                raise _LeftOut("its name is already in use")
            os.rename(self._partial, name, src_dir_fd=directory, dst_dir_fd=directory)
            self._file = None
            file.close()
            self._result.files += 1
            self._result.size_bytes += entry.size_bytes

    def _leave(self) -> None:
        entry, descriptor = self._open.pop()
        try:
            _seal(descriptor, entry) if entry.name else os.fsync(descriptor)
        finally:
            os.close(descriptor)

    def _fail(self, problem: str) -> None:
        self._discard_file()
        self._result.failed += 1
        self._say(f"NOT fetched: {self._entry.name}: {problem}")

    def _discard_file(self) -> None:
        if self._file is not None:
            file, self._file = self._file, None
            with contextlib.suppress(OSError):
                os.unlink(self._partial, dir_fd=self._open[-1][1])
            with contextlib.suppress(OSError):
                file.close()

    @contextlib.contextmanager
    def _failing_entry(self) -> Iterator[None]:
        """Fail only the current entry if the local file system does not accept its name or its kind."""
        try:
            yield
        except (_LeftOut, ValueError) as error:
            self._fail(str(error))
        except OSError as error:
            if error.errno not in _OF_ONE_ENTRY or not self._open:
                raise
            self._fail(str(error.strerror))


class _LeftOut(Exception):
    """One entry cannot be written."""


def _seal(descriptor: int, entry: FileEntry) -> None:
    """Apply the time and the mode, and make the data durable. The guest's setuid and write bits for others are lost."""
    with contextlib.suppress(PermissionError, OverflowError):  # FAT and some shares have no modes.
        os.fchmod(descriptor, entry.mode & 0o755)
        os.utime(descriptor, (entry.modified_s, entry.modified_s))
    os.fsync(descriptor)
