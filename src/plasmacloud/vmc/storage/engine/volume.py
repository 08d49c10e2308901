"""One volume's file on this server, with its change log and its stage."""

import contextlib
import errno
import fcntl
import os
import struct
import threading
import time
from collections.abc import Callable, Iterator
from enum import Enum
from pathlib import Path
from typing import Final, Protocol, TypeVar

from plasmacloud.base.files.durable_file import sync_directory
from plasmacloud.base.logging import get_logger
from plasmacloud.vmc.storage.engine import chunks
from plasmacloud.vmc.storage.engine.change_log import MAX_VOLUME_BYTES, ChangeLog
from plasmacloud.vmc.storage.engine.chunks import CHUNK_BYTES, REGION_BYTES, read_at, write_at
from plasmacloud.vmc.storage.engine.shared_file import SharedFile
from plasmacloud.vmc.storage.engine.staging import Stage
from plasmacloud.vmc.storage.engine.workers import spawn

_BACKLOG_BYTES: Final = 64 << 20
"""A background sync starts at this much unsynced data, and writes wait at twice as much. Each write counts as a chunk
more than its length, for its seek. So no flush takes long enough to make a slow disk look hung."""
_QEMU_WRITE_LOCKS: Final = (101, 201)
"""The bytes that QEMU locks for "I write" and "nobody else may write". NFS fails all I/O once such a lock is lost."""

T = TypeVar("T")
log = get_logger("pool")


class Fault(Enum):
    """What the local disk has failed to do."""

    WRITE = "write"  # Everything that was acknowledged is still there.
    READ = "read"  # Some data is unreadable.
    SYNC = "sync"  # Any write since the last successful sync may be lost.


class Observer(Protocol):
    def preserve(self, offset: int, length: int) -> None:
        """Note that a range is about to be overwritten. This must not raise."""


class Activity:
    """The file operations of one disk that are in progress, from which a hang is detected."""

    def __init__(self) -> None:
        self._began: dict[object, float] = {}

    def call(self, function: Callable[..., T], *arguments: object) -> T:
        token = object()
        self._began[token] = time.monotonic()
        try:
            return function(*arguments)
        finally:
            del self._began[token]

    def oldest_s(self) -> float:
        """Return for how long the oldest operation has been running."""
        now = time.monotonic()
        return now - min(self._began.copy().values(), default=now)


class Volume:
    """A raw file that is opened on first use. Methods raise ``OSError``, after telling ``on_fault``.

    Methods that change the volume, and `close`, must be called under the write lock of its group.
    """

    def __init__(
        self, path: Path, size_bytes: int, activity: Activity, on_fault: Callable[[Fault, OSError], None]
    ) -> None:
        self.path = path
        self.size_bytes = size_bytes
        self.stage: Stage | None = None
        self.is_changed = False
        """Whether it was written since the last checkpoint."""
        self.observers: tuple[Observer, ...] = ()
        self._call = activity.call
        self._on_fault = on_fault
        self._file: SharedFile | None = None
        self._log: ChangeLog | None = None
        self._error: OSError | None = None
        self._opening = threading.Lock()
        self._syncing = threading.Lock()
        self._queueing = threading.Lock()
        self._waiters: list[Callable[[OSError | None], None]] = []
        self._is_served = False
        self._written = 1  # An earlier process may have left unsynced writes.
        self._synced = 0
        self._sync_due = _BACKLOG_BYTES
        self._has_nowait = True

    def file(self) -> SharedFile:
        """Return the open file. After a failed sync it is refused until `reset`, because its content is unknown."""
        if self._error is not None:
            raise OSError(self._error.errno, self._error.strerror)
        return self._file or self._call(self._open)

    def _open(self) -> SharedFile:
        with self._opening:
            if self._file is None:
                file = SharedFile(self.path)
                for byte in _QEMU_WRITE_LOCKS:
                    fcntl.fcntl(file, fcntl.F_OFD_SETLK, struct.pack("hhqqi4x", fcntl.F_RDLCK, os.SEEK_SET, byte, 1, 0))
                with self._logging():
                    self._log = self._open_log(file)
                self._file = file
            return self._file

    def _open_log(self, file: SharedFile) -> ChangeLog:
        return ChangeLog(self.path.with_suffix(".changes"), os.fstat(file.fileno()))

    @property
    def is_dirty(self) -> bool:
        """Whether the file is open and has unsynced writes."""
        return self._file is not None and self._error is None and self._written != self._synced

    # -- reading ----------------------------------------------------------------------------------------------------

    def read(self, offset: int, length: int, *, report: bool = True) -> bytes:
        """Read a range. Without ``report``, a failure is no fault, because the caller will overwrite the range."""
        file = self.file()
        try:
            return self._call(read_at, file.fileno(), offset, length)
        except OSError as error:
            if report:
                self._on_fault(Fault.READ, error)
            raise

    def read_cached(self, offset: int, length: int) -> bytearray | None:
        """Return a range if that does not have to wait for the disk."""
        file = self._file
        if file is None or self._error is not None or not self._has_nowait:
            return None
        data = bytearray(length)
        try:
            return data if os.preadv(file.fileno(), [data], offset, os.RWF_NOWAIT) == length else None
        except OSError as error:
            self._has_nowait = error.errno != errno.EOPNOTSUPP
            return None

    def checkpoints(self) -> list[int]:
        self.file()
        return [] if (changes := self._log) is None else changes.checkpoints()

    def regions(self, checkpoint: int) -> list[int]:
        """Return the regions written since a checkpoint or, if that is 0, those that hold data."""
        file, changes = self.file(), self._log
        every = range(-(-self.size_bytes // REGION_BYTES))
        if checkpoint:
            return list(every) if changes is None else changes.regions_since(checkpoint)
        found: list[int] = []
        start = 0
        while extent := next(chunks.extents(file.fileno(), start, self.size_bytes), None):
            found.append(extent[0] // REGION_BYTES)
            start = (found[-1] + 1) * REGION_BYTES
        return found

    def chunks(self, checkpoint: int, region: int) -> list[int]:
        """Return the chunks of a region that were written since a checkpoint or, if that is 0, that hold data."""
        file, changes = self.file(), self._log
        start, end = region * REGION_BYTES, min((region + 1) * REGION_BYTES, self.size_bytes)
        if checkpoint and changes is not None:
            return [each for each in changes.chunks_since(checkpoint, region) if each * CHUNK_BYTES < end]
        ranges = [(start, end - start)] if checkpoint else chunks.extents(file.fileno(), start, end)
        return sorted({chunk for each in ranges for chunk in chunks.chunks_of(*each)})

    # -- writing ----------------------------------------------------------------------------------------------------

    def write(self, offset: int, length: int, data: bytes | None, *, staged: bool = True) -> None:
        """Write ``data``, or zeros. Without ``staged``, the write bypasses the stage."""
        if self._written - self._synced > 2 * _BACKLOG_BYTES:
            self.sync()
        file = self.file()
        try:
            self._call(self._write, file, offset, length, data, self.stage if staged else None)
        except OSError as error:
            self._on_fault(Fault.WRITE, error)
            raise
        finally:
            self._written += CHUNK_BYTES + (0 if data is None else length)
        if self._written > max(self._sync_due, self._synced + _BACKLOG_BYTES):
            self._sync_due = self._written + _BACKLOG_BYTES
            spawn(self.sync_quietly)

    def _write(self, file: SharedFile, offset: int, length: int, data: bytes | None, stage: Stage | None) -> None:
        if stage is not None:
            stage.write(file.fileno(), offset, length, data)
            if not stage.sealed:
                return
        self.is_changed = True
        for observer in self.observers:
            observer.preserve(offset, length)
        try:
            if (changes := self._log) is not None:
                changes.mark(offset, length)
        except OSError as error:
            self._lose_log(error)
        write_at(file.fileno(), offset, length, data)

    def grow(self, size_bytes: int) -> None:
        """Make the volume at least this large."""
        if size_bytes > MAX_VOLUME_BYTES:
            raise OSError(errno.EFBIG, os.strerror(errno.EFBIG))
        if size_bytes > self.size_bytes:
            self._call(self.file().truncate, size_bytes)
            self.size_bytes = size_bytes
            self._written += 1

    def resize_for_resync(self, size_bytes: int) -> None:
        """Give a secondary its primary's size. If that differs, the resync compares the whole volume.

        The file may have lost its end, or belong to a deleted volume of the same name. The change log shows neither.
        """
        if size_bytes == self.size_bytes:
            return
        file = self.file()
        self.forget_changes()
        self._log = None
        if size_bytes < self.size_bytes:
            self.write(size_bytes, self.size_bytes - size_bytes, None, staged=False)  # Open views keep their data.
            self._call(file.truncate, size_bytes)
            self.size_bytes = size_bytes
        self.grow(size_bytes)

    def sync(self) -> None:
        """Make all completed writes durable. Callers that wait together share one system call.

        Linux reports a failed writeback to one caller only, so syncs take turns, and the failure is remembered.
        """
        wanted = self._written
        with self._syncing:
            if self._synced >= wanted and self._error is None:
                return
            file, stage, written = self.file(), self.stage, self._written
            try:
                for each in (file,) if stage is None else (file, stage.file):
                    self._call(os.fdatasync, each.fileno())
            except OSError as error:
                self._error = error
                self._on_fault(Fault.SYNC, error)
                raise
            self._synced = written

    def sync_then(self, done: Callable[[OSError | None], None]) -> None:
        """Sync and call ``done`` in another thread, which serves all waiting callers. This does not block."""
        with self._queueing:
            self._waiters.append(done)
            is_served, self._is_served = self._is_served, True
        if not is_served:
            spawn(self._serve_waiters)

    def _serve_waiters(self) -> None:
        while True:
            with self._queueing:
                waiters, self._waiters = self._waiters, []
                self._is_served = bool(waiters)
            if not waiters:
                return
            problem = None
            try:
                self.sync()
            except OSError as error:
                problem = error
            for done in waiters:
                done(problem)

    def sync_quietly(self) -> None:
        """Sync if there is a need. A failure is reported only to ``on_fault``."""
        if self.is_dirty:
            with contextlib.suppress(OSError):
                self.sync()

    # -- checkpoints and life cycle ---------------------------------------------------------------------------------

    def begin_checkpoint(self, checkpoint: int, *, pinned: bool) -> Callable[[], None]:
        """Fix a checkpoint at this point. Return the function that records it, which needs no lock."""
        file = self.file()
        period, self.is_changed = 0, False
        with self._logging():
            self._log = self._log or self._call(self._open_log, file)
            period = self._call(self._log.end_period)
        changes = self._log

        def record() -> None:
            self.sync()
            if period and changes is self._log:
                with self._logging():
                    self._call(lambda: changes.record(checkpoint, period, pinned=pinned))

        return record

    def close(self) -> None:
        """Sync and close the file, so that other programs may use it."""
        if (file := self._file) is not None and not self.observers:
            self.sync()
            with self._opening:
                with self._logging():
                    if self._log is not None:
                        self._call(self._log.close, os.fstat(file.fileno()))
                self._file = self._log = None

    def reset(self) -> None:
        """Stop trusting what is known about the file after a fault, and allow its use again.

        After a failed writeback, the page cache shows data that the disk lacks, so it is dropped.
        """
        with self._syncing, self._opening:
            self._file = self._log = None
            self.forget_changes()
            file = SharedFile(self.path)
            with contextlib.suppress(OSError):
                self._call(os.fdatasync, file.fileno())
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
            self._error = None

    def forget_changes(self) -> None:
        """Delete the change log durably."""
        with contextlib.suppress(FileNotFoundError):
            self._call(self.path.with_suffix(".changes").unlink)
            self._call(sync_directory, self.path.parent)

    def retire(self) -> None:
        """Fail all further requests, because the file is about to be deleted or renamed."""
        self._error = OSError(errno.ENOENT, "the volume was removed")
        self._file = self._log = self.stage = None
        self.forget_changes()

    @contextlib.contextmanager
    def _logging(self) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            self._lose_log(error)

    def _lose_log(self, error: OSError) -> None:
        log.warning("cannot track changes; the next resync compares everything", file=self.path.name, error=str(error))
        self.forget_changes()
        self._log = None
