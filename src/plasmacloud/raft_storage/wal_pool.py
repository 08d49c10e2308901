"""Background preallocation of new log segments and removal of old ones.

Both are slow (writing and syncing zeros, freeing blocks) and must not delay an append, so a worker does them. A segment
under construction has a temporary name, which recovery deletes, and gets its real name only after its header is
durable. A file with a segment name is therefore either a whole segment or damaged.

A full disk is noticed here first, one segment before an append would have to wait: `problem` is set and the callback is
called, while appends continue into the space already reserved.

A group that is larger than a segment gets a segment of its own size, created on demand.
"""

import threading
from collections import deque
from collections.abc import Callable
from functools import partial
from pathlib import Path

from plasmacloud.raft_storage.disk import Disk, DiskFile
from plasmacloud.raft_storage.wal_errors import DiskFull, NoSegment, WriteFailed, write_error
from plasmacloud.raft_storage.workers import Report, Worker, Workers

PREPARED_SUFFIX = ".tmp"
_RETRY_S = 2.0
SLOW_DISK_S = 60.0
"""How long the disk may take to prepare a segment or finish queued writes before it counts as failed."""


class PreparedSegment:
    """A zero-filled, synced file that has no segment name yet."""

    def __init__(self, path: Path, file: DiskFile, size_bytes: int) -> None:
        self.path = path
        self.file = file
        self.size_bytes = size_bytes


class SegmentPool:
    """Prepares the next segment and removes old ones, inline until `start` is called. Thread-safe."""

    def __init__(self, disk: Disk, directory: Path, segment_bytes: int) -> None:
        self._disk = disk
        self._directory = directory
        self._segment_bytes = segment_bytes
        self._counter = 0
        self._changed = threading.Condition()
        # Guarded by _changed:
        self._ready: PreparedSegment | None = None
        self._preparing = False
        self._stopping = False
        self._doomed: deque[Path] = deque()
        self._worker: Worker | None = None
        self._on_problem: Callable[[WriteFailed | None], None] | None = None
        self._next_problem: WriteFailed | None = None
        self._large_problem: WriteFailed | None = None

    @property
    def problem(self) -> WriteFailed | None:
        """The error that prevents preparing the required or next segment, if any."""
        return self._large_problem or self._next_problem

    def remove_leftovers(self) -> None:
        """Delete the temporary segments left by an earlier process."""
        for name in self._disk.list_directory(self._directory):
            if name.endswith(PREPARED_SUFFIX):
                self._disk.remove(self._directory / name)

    def start(self, workers: Workers, on_problem: Callable[[WriteFailed | None], None]) -> None:
        """Start the background worker, which calls ``on_problem`` with an error, or with None once it clears."""
        assert self._worker is None
        self._on_problem = on_problem
        self._worker = workers.start("wal-pool", self._work)
        self._worker.wake()

    def stop(self, timeout_s: float) -> bool:
        """Stop the worker, finish removals and drop the prepared segment. Return False on timeout."""
        with self._changed:
            self._stopping = True
        if self._worker is not None and not self._worker.stop(timeout_s):
            return False
        try:
            self._remove_doomed()
        except WriteFailed:
            pass  # they are removed after the next start's first mark
        if self._ready is not None:
            self._ready.file.close()
            try:
                self._disk.remove(self._ready.path)
            except OSError:
                pass  # the next start removes it
            self._ready = None
        return True

    def take(self, size_bytes: int = 0, *, divisible: bool = False) -> PreparedSegment:
        """Return a prepared segment of at least ``size_bytes``, creating one on the calling thread if none is ready.

        ``divisible`` means that the caller can split its group, so failing to create an oversized segment is not
        recorded as a `problem`. Raises `NoSegment`, after which the call may be retried, or `WriteFailed`.
        """
        if size_bytes > self._segment_bytes:
            return self._take_large(size_bytes, divisible)
        with self._changed:
            if self._preparing and not self._changed.wait_for(lambda: not self._preparing, SLOW_DISK_S):
                raise WriteFailed(f"preparing a log segment in {self._directory} took over {SLOW_DISK_S:.0f} s")
            ready, self._ready = self._ready, None
        self._wake()
        if ready is not None:
            return ready
        try:
            return self._prepare(self._segment_bytes)
        except DiskFull as error:
            raise NoSegment(str(error), hint=error.hint) from error

    def _take_large(self, size_bytes: int, divisible: bool) -> PreparedSegment:
        before, problem = self.problem, None
        try:
            return self._prepare(size_bytes)
        except DiskFull as error:
            problem = NoSegment(str(error), hint=error.hint)
            raise problem from error
        finally:
            self._large_problem = None if divisible else problem
            self._notify_problem(before)

    def remove(self, paths: list[Path]) -> None:
        """Remove segments, oldest first, in the background if the worker is running."""
        with self._changed:
            self._doomed.extend(paths)
        if self._worker is None:
            self._remove_doomed()
        self._wake()

    def _wake(self) -> None:
        if self._worker is not None:
            self._worker.wake()

    def _work(self) -> Report | None:
        with self._changed:
            if self._stopping or (self._ready is not None and not self._doomed):
                return None
            self._preparing = self._ready is None
        problem: WriteFailed | None = None
        try:
            self._remove_doomed()
            if self._preparing:
                self._prepare_next()
        except WriteFailed as error:
            problem = error
        finally:
            with self._changed:
                self._preparing = False
                self._changed.notify_all()
        return partial(self._report, problem)

    def _prepare_next(self) -> None:
        segment = self._prepare(self._segment_bytes)
        with self._changed:
            self._ready = segment

    def _report(self, problem: WriteFailed | None) -> None:
        before, self._next_problem = self.problem, problem
        if problem is not None and self._worker is not None:
            self._worker.wake(_RETRY_S)
        self._notify_problem(before)

    def _notify_problem(self, before: WriteFailed | None) -> None:
        problem = self.problem
        if self._on_problem is not None and (before is None) != (problem is None):
            self._on_problem(problem)

    def _prepare(self, size_bytes: int) -> PreparedSegment:
        with self._changed:
            self._counter += 1
            path = self._directory / f"prepare-{self._counter}{PREPARED_SUFFIX}"
        file: DiskFile | None = None
        try:
            file = self._disk.create(path)
            file.zero_fill(size_bytes)
            file.fsync()
        except OSError as error:
            self._discard(path, file)
            raise write_error(f"preparing a log segment of {size_bytes} bytes in {self._directory}", error) from error
        return PreparedSegment(path, file, size_bytes)

    def _discard(self, path: Path, file: DiskFile | None) -> None:
        if file is None:
            return
        file.close()
        try:
            self._disk.remove(path)
        except OSError:
            pass  # the next start removes it

    def _remove_doomed(self) -> None:
        """Remove queued segments, syncing after each so that a crash leaves no gap in the sequence."""
        while True:
            with self._changed:
                if not self._doomed:
                    return
                path = self._doomed[0]
            try:
                self._disk.remove(path)
                self._disk.sync_directory(self._directory)
            except FileNotFoundError:
                pass
            except OSError as error:
                raise write_error(f"removing the old log segment {path}", error) from error
            with self._changed:
                self._doomed.popleft()
