"""The write-ahead log of a member.

It stores Raft entries, the hard state (term, vote, commit) and the log mark, and nothing is acknowledged before it is
durable. This module is the public interface to `wal_format` (encoding), `wal_recovery` (replay, torn tails, damage),
`wal_writer` (groups, segments), `wal_pool` (preallocated segments), `wal_flusher` (the writing job), `wal_index` (terms
and locations) and `wal_reader`.

**Threads.** The *owner thread* (the event loop's) calls every method of `Wal` and owns the index, the window and the
reader. The *flusher thread* owns the writer: the open file, offsets and sequence numbers. They share only two queues,
for submitted and for finished requests (`deque`, each with one producer and one consumer). A request belongs to exactly
one thread at a time, except for its ``live`` field, which stays with the owner. The *pool thread* shares the pool's
lock with the flusher. The log's state therefore needs no locks. Reads (`pread`) never overlap bytes being written,
because an entry is read from disk only after its request has finished. The threads come from `workers.ThreadWorkers`;
other `Workers` may run the same work elsewhere, one piece at a time.

**Order.** Requests are written in the order of `append`, their callbacks run in that order on the event loop, and a
group is on disk either completely or not at all. What survives a crash is therefore always a prefix of the requests
that includes every acknowledged one.
"""

import asyncio
import time
from array import array
from collections import deque
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Self

from plasmacloud.base.errors import ConfigError, StorageError
from plasmacloud.raft_storage.disk import DirectoryLock, Disk, OsDisk
from plasmacloud.raft_storage.entry import Compacted, Entry, HardState, Unavailable
from plasmacloud.raft_storage.wal_errors import InvalidAppend, WriteFailed, write_error
from plasmacloud.raft_storage.wal_flusher import Flusher
from plasmacloud.raft_storage.wal_format import (
    HARD_STATE_BYTES,
    MAX_CONF_BYTES,
    Identity,
    LogMark,
    SegmentHeader,
    group_size_bytes,
)
from plasmacloud.raft_storage.wal_index import LogIndex
from plasmacloud.raft_storage.wal_metrics import WalMetrics
from plasmacloud.raft_storage.wal_pool import SLOW_DISK_S, SegmentPool
from plasmacloud.raft_storage.wal_reader import SegmentReader
from plasmacloud.raft_storage.wal_recovery import RecoveryReport, list_segments, recover, segment_name
from plasmacloud.raft_storage.wal_writer import AppendRequest, MarkChange, SegmentWriter
from plasmacloud.raft_storage.workers import ThreadWorkers, Workers

DEFAULT_SEGMENT_BYTES = 32 * 1024 * 1024
MIN_SEGMENT_BYTES = 4096
MAX_SEGMENT_BYTES = 1024 * 1024 * 1024
DEFAULT_WINDOW_BYTES = 32 * 1024 * 1024
_BLOCKING_TIMEOUT_S = 60.0


class Wal:
    """One member's log in one locked directory. Implements the raft core's ``StableLog``.

    ``on_fatal(error)`` is called once, on the event loop, after a failed write or sync; the log is then dead and the
    process should end. ``on_space(error | None)`` is called on the event loop when the next segment cannot be prepared
    (a warning: appends still have reserved space), and with None when it can again. Appends beyond that space wait for
    it: see `has_space_for`.
    """

    def __init__(
        self,
        path: Path,
        identity: Identity,
        disk: Disk,
        lock: DirectoryLock,
        workers: Workers,
        stopwatch: Callable[[], float],
        segment_bytes: int,
        window_bytes: int,
    ) -> None:
        """Use `open` instead of calling this directly."""
        self.path = path
        self.identity = identity
        self.on_fatal: Callable[[StorageError], None] = _ignore
        self.on_space: Callable[[StorageError | None], None] = _ignore
        self.metrics = WalMetrics()
        self.recovery = RecoveryReport()
        self._window_bytes = window_bytes
        self._lock = lock
        self._workers = workers
        self._pool = SegmentPool(disk, path, segment_bytes)
        self._writer = SegmentWriter(disk, path, identity, self._pool, segment_bytes, self.metrics, stopwatch)
        self._reader = SegmentReader(disk, path)
        self._index = LogIndex(0, 0, window_bytes)
        self._hard_state = HardState()
        self._mark = LogMark()
        self._durable_mark = 0
        self._segments: deque[SegmentHeader] = deque()
        self._free_bytes = 0  # free space in the open segment after the last finished request
        self._pending: deque[AppendRequest] = deque()
        self._flusher: Flusher | None = None
        self._loop: asyncio.AbstractEventLoop | None = None
        self._failure: WriteFailed | None = None
        self._fatal_reported = False
        self._closed = False

    @classmethod
    def open(
        cls,
        path: Path,
        *,
        identity: Identity,
        disk: Disk | None = None,
        workers: Workers | None = None,
        stopwatch: Callable[[], float] = time.perf_counter,
        segment_bytes: int = DEFAULT_SEGMENT_BYTES,
        window_bytes: int = DEFAULT_WINDOW_BYTES,
        initial_mark: LogMark | None = None,
    ) -> Self:
        """Create or recover the log. Blocks for about a second per million entries.

        ``initial_mark`` holds the initial configuration at index 0; it is ignored if the log exists. ``stopwatch`` is a
        thread-safe clock in seconds, for the metrics.

        Raises `DirectoryInUse`, `WrongIdentity`, `UnsupportedFormat`, `CorruptLog`, `DiskFull` or `WriteFailed`.
        """
        if not MIN_SEGMENT_BYTES <= segment_bytes <= MAX_SEGMENT_BYTES or segment_bytes % 512:
            raise ConfigError(f"log segment size {segment_bytes} must be a multiple of 512 from 4 KiB to 1 GiB")
        disk = OsDisk() if disk is None else disk
        try:
            disk.make_directory(path)
            lock = disk.lock_directory(path)
        except OSError as error:
            raise write_error(f"opening the data directory {path}", error) from error
        wal = cls(path, identity, disk, lock, workers or ThreadWorkers(), stopwatch, segment_bytes, window_bytes)
        try:
            wal._recover(disk, LogMark() if initial_mark is None else initial_mark)
        except BaseException:
            wal._writer.close()
            lock.release()
            raise
        return wal

    def _recover(self, disk: Disk, initial_mark: LogMark) -> None:
        numbers = list_segments(disk, self.path)
        try:
            self._pool.remove_leftovers()
        except OSError as error:
            raise write_error(f"removing unfinished segments in {self.path}", error) from error
        if not numbers:
            self._mark = initial_mark
            self._index = LogIndex(initial_mark.index, initial_mark.term, self._window_bytes)
            self._segments.append(self._writer.create(initial_mark))
            self.recovery.created = True
        else:
            recovered = recover(disk, self.path, numbers, self.identity, self._window_bytes)
            self._index = recovered.index
            self._hard_state = recovered.hard_state
            self._mark = recovered.mark
            self._segments.extend(recovered.headers)
            self.recovery = recovered.report
            self._writer.resume(recovered)
            self._writer.seal()
        self._durable_mark = self._mark.index
        self._free_bytes = self._writer.free_bytes

    # --- what is in the log -------------------------------------------------------------------------------------

    @property
    def hard_state(self) -> HardState:
        """The latest hard state that was appended or recovered. It may not be durable yet."""
        return self._hard_state

    @property
    def log_mark(self) -> LogMark:
        """The latest log mark that was set or recovered. It may not be durable yet."""
        return self._mark

    @property
    def durable_index(self) -> int:
        """The last index that is known to be on disk."""
        return self._index.located_last

    @property
    def durable_mark(self) -> int:
        """Index of the newest log mark that is known to be on disk."""
        return self._durable_mark

    def first_index(self) -> int:
        return self._index.base_index + 1

    def last_index(self) -> int:
        """Return the last appended index, or ``first_index() - 1`` if the log is empty."""
        return self._index.last_index

    def term(self, index: int) -> int:
        """Return the term of an entry, or of ``first_index() - 1``. Raises `Compacted` or `Unavailable`."""
        return self._index.term(index)

    def entries(self, lo: int, hi: int, max_bytes: int) -> list[Entry]:
        """Return entries from [lo, hi) up to ``max_bytes`` of records, but always at least one.

        Raises `Compacted`, `Unavailable`, or `CorruptLog` if the data on disk is damaged.
        """
        index = self._index
        if lo <= index.base_index:
            raise Compacted(f"entry {lo} was compacted; the log starts after {index.base_index}")
        if hi > index.last_index + 1:
            raise Unavailable(f"entry {hi - 1} is beyond the last log entry, {index.last_index}")
        assert lo < hi
        in_memory = index.window.first_index
        if lo >= in_memory:
            return index.window.get(lo, hi, max_bytes)
        found = self._reader.read(index, lo, min(hi, in_memory), max_bytes)
        left = max_bytes - sum(len(entry.record) for entry in found)
        after = lo + len(found)
        if after == in_memory and after < hi and left >= len(index.window.get(after, after + 1, 1)[0].record):
            found += index.window.get(after, hi, left)
        return found

    # --- writing ------------------------------------------------------------------------------------------------

    def append(
        self, hard_state: HardState | None, entries: Sequence[Entry], on_durable: Callable[[], None] | None = None
    ) -> None:
        """Queue a write and return at once. The entries are readable immediately. Call this on the event loop.

        An entry at or below the last index first truncates the log there. ``on_durable`` runs on the event loop once
        this and all earlier requests are on disk, and never after a failure. Raises `InvalidAppend` (nothing changed)
        or the `WriteFailed` that stopped the log.

        Even a small write goes to the flusher thread. A sync that stalls on the event loop would stop the heartbeats,
        and Raft would take the member for dead.
        """
        flusher = self._flusher or self._start()
        self._submit(flusher, self._request(hard_state, entries, None, on_durable))

    def append_blocking(
        self, hard_state: HardState | None, entries: Sequence[Entry], timeout_s: float = _BLOCKING_TIMEOUT_S
    ) -> None:
        """Like `append`, but returns when everything is on disk. Without a running flusher it writes inline."""
        self._write_blocking(self._request(hard_state, entries, None, None), timeout_s)

    def mark(
        self, index: int, term: int, conf: bytes, *, keep: int = 0, on_durable: Callable[[], None] | None = None
    ) -> None:
        """Record that the state up to ``index`` is durable elsewhere, and compact the log. Returns at once.

        Entries up to ``index``, except the last ``keep``, leave the log now; their segments are removed once the mark
        is durable. A mark beyond the end of the log, or whose term differs from the entry at that index, discards the
        whole log, as installing a snapshot requires.
        """
        flusher = self._flusher or self._start()
        self._submit(flusher, self._mark_request(LogMark(index, term, conf), keep, on_durable))

    def mark_blocking(self, index: int, term: int, conf: bytes, *, keep: int = 0) -> None:
        """Like `mark`, but returns when the mark is on disk."""
        self._write_blocking(self._mark_request(LogMark(index, term, conf), keep, None), _BLOCKING_TIMEOUT_S)

    def compact(self, index: int) -> None:
        """Discard the entries up to and including ``index``, but not beyond the mark."""
        self._index.compact(min(index, self._mark.index))
        self._drop_segments()

    def size_bytes(self) -> int:
        """Return the disk space of the segments in use."""
        return sum(header.segment_bytes for header in self._segments)

    def has_space_for(self, size_bytes: int) -> bool:
        """Return whether ``size_bytes`` of entries, on top of all queued writes, fit without waiting for space."""
        if self._pool.problem is None:
            return True
        sizes = [size_bytes, *(request.size_bytes for request in self._pending)]
        return sum([group_size_bytes(size + HARD_STATE_BYTES) for size in sizes]) <= self._free_bytes

    @property
    def space_problem(self) -> StorageError | None:
        """The error that prevents preparing the next segment, if any."""
        return self._pool.problem

    def close(self, timeout_s: float = SLOW_DISK_S) -> None:
        """Finish queued writes, run their callbacks and unlock the directory. Blocks up to ``timeout_s``; idempotent.

        Raises `WriteFailed` on timeout. The directory then stays locked until the process exits, because the write may
        still be in progress.
        """
        if self._closed:
            return
        self._closed = True
        if self._flusher is not None and not self._flusher.stop(timeout_s):
            raise WriteFailed(
                f"the log in {self.path} could not be written within {timeout_s:g} s", hint="check the disk"
            )
        self._reap()
        if self._failure is None and (self._flusher is None or self._flusher.failure is None):
            self._writer.seal()
        stopped = self._pool.stop(timeout_s)
        self._writer.close()
        self._reader.close()
        if not stopped:
            raise WriteFailed(f"a segment in {self.path} is still being prepared after {timeout_s:g} s")
        self._lock.release()

    # --- requests -----------------------------------------------------------------------------------------------

    def _request(
        self,
        hard_state: HardState | None,
        entries: Sequence[Entry],
        mark: MarkChange | None,
        on_durable: Callable[[], None] | None,
    ) -> AppendRequest:
        """Validate a request and add it to the index, which makes it part of the log."""
        self._check_alive()
        last = self._index.last_index
        if entries:
            self._check_entries(entries)
            last = entries[-1].index
        if hard_state is not None:
            if hard_state.commit > last:
                raise InvalidAppend(f"the commit index {hard_state.commit} is beyond the last log entry, {last}")
            if hard_state.term < self._hard_state.term:
                raise InvalidAppend(f"the term cannot go back from {self._hard_state.term} to {hard_state.term}")
            self._hard_state = hard_state
        size_bytes = 0
        if entries:
            if entries[0].index <= self._index.last_index:
                self._disown(entries[0].index)
            size_bytes = sum([len(entry.record) for entry in entries])
            self._index.append(entries, size_bytes)
        return AppendRequest(hard_state, entries, mark, on_durable, size_bytes)

    def _check_entries(self, entries: Sequence[Entry]) -> None:
        first, last = entries[0].index, self._index.last_index
        if not self._mark.index < first <= last + 1:
            raise InvalidAppend(f"entry {first} cannot follow entry {last} (log mark at {self._mark.index})")
        term = self._index.term(first - 1)
        for expected, entry in enumerate(entries, first):
            if entry.index != expected or entry.term < term:
                raise InvalidAppend(
                    f"entry {entry.index} of term {entry.term} cannot follow entry {expected - 1} of term {term}"
                )
            term = entry.term

    def _mark_request(self, mark: LogMark, keep: int, on_durable: Callable[[], None] | None) -> AppendRequest:
        if mark.index < self._mark.index:
            raise InvalidAppend(f"the log mark cannot go back from {self._mark.index} to {mark.index}")
        if len(mark.conf) > MAX_CONF_BYTES:
            raise InvalidAppend(f"a configuration of {len(mark.conf)} bytes is too large")
        log = self._index
        keeps_log = log.base_index <= mark.index <= log.last_index and log.term(mark.index) == mark.term
        request = self._request(None, (), MarkChange(mark, reset=not keeps_log), on_durable)
        self._mark = mark
        if keeps_log:
            log.compact(mark.index - keep)
        else:
            for pending in self._pending:
                pending.live = 0
            log.reset(mark.index, mark.term)
        return request

    def _disown(self, index: int) -> None:
        """Mark in-flight entries from ``index`` on as truncated, so that they never get a location in the index."""
        for request in reversed(self._pending):
            if not request.live:
                continue
            first = request.entries[0].index
            request.live = min(request.live, max(index - first, 0))
            if first < index:
                break

    def _submit(self, flusher: Flusher, request: AppendRequest) -> None:
        self._pending.append(request)
        flusher.submit(request)

    def _write_blocking(self, request: AppendRequest, timeout_s: float) -> None:
        self._pending.append(request)
        if self._flusher is not None:
            try:
                self._flusher.wait(request, timeout_s)
            except WriteFailed as error:
                self._failure = error
                raise
            self._reap()
            return
        try:
            self._writer.write([request])
        except WriteFailed as error:
            self._failure = error
            raise
        self._complete(request)

    def _start(self) -> Flusher:
        """Start the workers and bind the log to the running event loop, on the first `append`."""
        self._loop = asyncio.get_running_loop()
        self._pool.start(self._workers, self._space_changed)
        self._flusher = Flusher(self._writer.write, self._wake, self._workers)
        return self._flusher

    def _check_alive(self) -> None:
        if self._failure is not None:
            raise self._failure
        if self._flusher is not None and self._flusher.failure is not None:
            raise self._flusher.failure
        if self._closed:
            raise InvalidAppend(f"the log in {self.path} is closed")

    # --- completions --------------------------------------------------------------------------------------------

    def _wake(self) -> None:
        """Schedule `_reap`. The flusher thread calls this after each group and after a failure."""
        self._call_owner(self._reap)

    def _space_changed(self, problem: WriteFailed | None) -> None:
        """Pass a change in disk space from the pool thread to ``on_space``."""
        self._call_owner(lambda: self.on_space(problem))

    def _call_owner(self, call: Callable[[], None]) -> None:
        assert self._loop is not None
        try:
            self._loop.call_soon_threadsafe(call)
        except RuntimeError:
            pass  # the loop is closed, so there is nothing to notify

    def _reap(self) -> None:
        """Take finished requests back, in order, and run their callbacks. Runs on the owner thread."""
        flusher = self._flusher
        if flusher is None:
            return
        done = flusher.done
        while done:
            request = done.popleft()
            self._complete(request)
            if request.on_durable is not None:
                try:
                    request.on_durable()
                except BaseException:
                    self._wake()  # the rest must not wait for the next group
                    raise
        if flusher.failure is not None and not self._fatal_reported:
            self._fatal_reported = True
            self._failure = flusher.failure
            self.on_fatal(flusher.failure)

    def _complete(self, request: AppendRequest) -> None:
        """Record the locations of a durable request's entries, and drop the segments that its mark frees."""
        assert self._pending[0] is request
        self._pending.popleft()
        self._free_bytes = request.free_bytes
        if request.opened is not None:
            self._segments.append(request.opened)
        if request.live:
            assert request.locations is not None
            self._locate(request, request.locations)
        if request.mark is not None:
            self._durable_mark = request.mark.mark.index
            self._drop_segments()

    def _locate(self, request: AppendRequest, locations: "array[int]") -> None:
        if request.live < len(locations):
            locations = locations[: request.live]
        self._index.locate(locations)

    def _drop_segments(self) -> None:
        """Remove the segments whose entries are all compacted. The newest segment is never removed.

        A segment can be removed if, when its successor was opened, the log ended at or below the compaction point. It
        then holds no needed entries, and the successor's header repeats the remaining state. The mark must be durable
        first.
        """
        limit = min(self._index.base_index, self._durable_mark)
        doomed: list[Path] = []
        while len(self._segments) > 1 and self._segments[1].last_index <= limit:
            number = self._segments.popleft().segment
            self._reader.forget(number)
            doomed.append(self.path / segment_name(number))
        if doomed:
            self._pool.remove(doomed)


def _ignore(_: StorageError | None) -> None:
    """Do nothing; the default callback."""
