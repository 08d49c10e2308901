"""The file system interface of the storage package.

The log's guarantees depend on how a disk behaves on power loss, when full and when faulty. Tests cannot produce those
cases on a real disk, so the log uses a `Disk`: `OsDisk` in production, and a simulated one in fault tests and in the
simulator. Methods raise plain ``OSError``, which callers translate.

A `Disk` guarantees only the following:

- written bytes are durable only after ``fdatasync`` or ``fsync`` of that file has returned;
- a created, renamed or removed name is durable only after ``sync_directory`` of its directory has returned;
- before that, any subset of the written 512-byte sectors and of the name changes may survive a power loss.
"""

import contextlib
import errno
import fcntl
import os
import shutil
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Protocol

from plasmacloud.raft_storage.wal_errors import DirectoryInUse

PAUSE_S = 50e-6
"""How long a thread doing bulk work pauses so that the event loop can take the GIL."""
_ZEROS = bytes(256 * 1024)


class DiskFile(Protocol):
    """One open file. Reads may run in one thread while another writes elsewhere in the file."""

    def pread(self, size_bytes: int, offset: int) -> bytes:
        """Read ``size_bytes`` bytes at ``offset``. The result is shorter only at the end of the file."""

    def pwritev(self, buffers: Sequence[bytes], offset: int) -> int:
        """Write the buffers consecutively at ``offset`` and return the number of bytes written."""

    def write_durably(self, buffers: Sequence[bytes], offset: int) -> int:
        """Combine `pwritev` and `fdatasync` for these bytes, and return the number that are durable."""

    def zero_fill(self, size_bytes: int) -> None:
        """Make the file ``size_bytes`` long, every byte written as zero, so that later writes change no metadata."""

    def fdatasync(self) -> None:
        """Make the written bytes durable."""

    def fsync(self) -> None:
        """Make the written bytes and all metadata durable."""

    def size_bytes(self) -> int:
        """Return the length of the file."""

    def close(self) -> None:
        """Close the file without syncing it."""


class DirectoryLock(Protocol):
    """A held lock on a directory."""

    def release(self) -> None:
        """Release the lock. A second call does nothing."""


class Disk(Protocol):
    """A file system."""

    def make_directory(self, path: Path) -> None:
        """Create the directory and its parents where missing, durably."""

    def list_directory(self, path: Path) -> list[str]:
        """Return the names in the directory, in any order."""

    def create(self, path: Path) -> DiskFile:
        """Create a new file for reading and writing. Raises ``FileExistsError`` if the name is taken."""

    def open(self, path: Path) -> DiskFile:
        """Open an existing file for reading and writing."""

    def rename(self, source: Path, target: Path) -> None:
        """Rename a file, replacing any existing target, or rename a directory to an unused name."""

    def remove(self, path: Path) -> None:
        """Remove a file."""

    def remove_tree(self, path: Path) -> None:
        """Remove a file or a directory tree, in any order. Do nothing if it does not exist."""

    def sync_directory(self, path: Path) -> None:
        """Make the names in the directory durable."""

    def lock_directory(self, path: Path) -> DirectoryLock:
        """Lock the directory for one process; raises `DirectoryInUse`."""

    def yield_cpu(self) -> None:
        """Yield the processor to other threads. Worker threads call this between pieces of bulk work."""

    def random_u64(self) -> int:
        """Return a random 64-bit number. The simulator makes it reproducible."""


_RWF_DSYNC: int = getattr(os, "RWF_DSYNC", 0)
"""The RWF_DSYNC flag, or 0 if this Python was built without ``pwritev2``, as portable builds are."""


class OsFile:
    """A `DiskFile` on a file descriptor."""

    def __init__(self, fd: int) -> None:
        self._fd = fd

    def pread(self, size_bytes: int, offset: int) -> bytes:
        data = os.pread(self._fd, size_bytes, offset)
        if len(data) == size_bytes or not data:
            return data
        parts = [data]  # the kernel cuts reads at 2 GiB and at signals
        while (size_bytes := size_bytes - len(parts[-1])) > 0:
            offset += len(parts[-1])
            more = os.pread(self._fd, size_bytes, offset)
            if not more:
                break
            parts.append(more)
        return b"".join(parts)

    def pwritev(self, buffers: Sequence[bytes], offset: int) -> int:
        if len(buffers) == 1:
            return os.pwrite(self._fd, buffers[0], offset)
        return os.pwritev(self._fd, buffers, offset)

    def write_durably(self, buffers: Sequence[bytes], offset: int) -> int:
        # Use one system call, so that the thread reacquires the GIL once instead of twice. With a busy event loop, that
        # is most of the wait.
        if _RWF_DSYNC:
            try:
                return os.pwritev(self._fd, buffers, offset, _RWF_DSYNC)
            except OSError as error:
                if error.errno not in (errno.EOPNOTSUPP, errno.ENOSYS):
                    raise
        written = self.pwritev(buffers, offset)
        os.fdatasync(self._fd)
        return written

    def zero_fill(self, size_bytes: int) -> None:
        # Preallocation makes the file contiguous and fails early if the disk is too full. Writing zeros then turns
        # reserved blocks into written ones; otherwise every append would change metadata and cost a journal commit
        # (measured: 162 us instead of 93 us per synced append). The zeros are synced in pieces, so that a concurrent
        # sync of the log never waits for tens of megabytes.
        try:
            os.posix_fallocate(self._fd, 0, size_bytes)
        except OSError as error:
            if error.errno not in (errno.EOPNOTSUPP, errno.ENOSYS, errno.EINVAL):
                raise
        for offset in range(0, size_bytes, len(_ZEROS)):
            wanted = min(len(_ZEROS), size_bytes - offset)
            written = os.pwrite(self._fd, _ZEROS[:wanted], offset)
            if written != wanted:
                raise OSError(errno.ENOSPC, f"short write: {written} of {wanted} bytes")
            os.fdatasync(self._fd)

    def fdatasync(self) -> None:
        os.fdatasync(self._fd)

    def fsync(self) -> None:
        os.fsync(self._fd)

    def size_bytes(self) -> int:
        return os.fstat(self._fd).st_size

    def close(self) -> None:
        fd, self._fd = self._fd, -1
        if fd >= 0:
            os.close(fd)


class OsDirectoryLock:
    """An ``flock`` on the file LOCK, which the kernel releases whenever the process exits."""

    def __init__(self, directory: Path) -> None:
        path = directory / "LOCK"
        self._fd = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        try:
            fcntl.flock(self._fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            holder = os.pread(self._fd, 32, 0).decode("ascii", "replace").strip("\0\n ") or "unknown"
            self.release()
            raise DirectoryInUse(
                f"data directory {directory} is in use by process {holder}",
                hint="stop that process first, or give this member its own data directory",
            ) from None
        except OSError:
            self.release()
            raise
        with contextlib.suppress(OSError):  # the lock works without the PID, e.g. on a full disk
            os.ftruncate(self._fd, 0)
            os.pwrite(self._fd, f"{os.getpid()}\n".encode(), 0)

    def release(self) -> None:
        fd, self._fd = self._fd, -1
        if fd >= 0:
            os.close(fd)


class OsDisk:
    """A `Disk` backed by the operating system's file system."""

    def make_directory(self, path: Path) -> None:
        missing = []
        while not path.exists():
            missing.append(path)
            path = path.parent
        for directory in reversed(missing):
            with contextlib.suppress(FileExistsError):
                directory.mkdir(mode=0o700)
            self.sync_directory(directory.parent)
        if missing and not missing[0].is_dir():
            raise NotADirectoryError(errno.ENOTDIR, os.strerror(errno.ENOTDIR), str(missing[0]))

    def list_directory(self, path: Path) -> list[str]:
        return os.listdir(path)

    def create(self, path: Path) -> DiskFile:
        return OsFile(os.open(path, os.O_RDWR | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600))

    def open(self, path: Path) -> DiskFile:
        return OsFile(os.open(path, os.O_RDWR | os.O_CLOEXEC))

    def rename(self, source: Path, target: Path) -> None:
        os.rename(source, target)

    def remove(self, path: Path) -> None:
        os.unlink(path)

    def remove_tree(self, path: Path) -> None:
        if path.is_dir() and not path.is_symlink():
            shutil.rmtree(path)
        else:
            path.unlink(missing_ok=True)

    def sync_directory(self, path: Path) -> None:
        fd = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        try:
            os.fsync(fd)
        finally:
            os.close(fd)

    def lock_directory(self, path: Path) -> DirectoryLock:
        return OsDirectoryLock(path)

    def yield_cpu(self) -> None:
        time.sleep(PAUSE_S)  # without it the event loop may wait 5 ms for the interpreter lock

    def random_u64(self) -> int:
        return int.from_bytes(os.urandom(8), "little")
