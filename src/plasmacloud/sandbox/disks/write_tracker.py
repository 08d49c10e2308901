"""Tracks the unsynced writes of one node from its system calls, and drops them when its power is cut.

Safety argument: a correct system must never lose data here that a real disk would have kept. The tracker sees each call
before the kernel executes it. A sync discards the file's undo log at that moment, so a log only ever holds bytes that
were read after the latest sync began, and these include every write that the sync covers. A write that is itself a sync
(O_DSYNC, RWF_DSYNC) lands after the tracker has seen it, so no new log is started while it may still be running.
Whenever the tracker is in doubt it keeps the data, as if the kernel had written it back early.
"""

import contextlib
import errno
import os
import re
import stat
import time
from collections.abc import Iterable, Iterator
from mmap import MAP_ANONYMOUS, PROT_WRITE
from typing import Final

from plasmacloud.sandbox.disks.calls import Call
from plasmacloud.sandbox.disks.launch import RWF_SYNCS
from plasmacloud.sandbox.disks.protocol import Dropped
from plasmacloud.sandbox.disks.undo_log import UndoLog

LOG_LIMIT_BYTES: Final = 256 << 20
"""A file with more overwritten bytes than this counts as written back."""
_NAMED_FILES: Final = 20
_PRUNE_S: Final = 0.5
_END: Final = 1 << 63
_RWF_APPEND: Final = 16
_FALLOCATE_ERASES: Final = 0x02 | 0x10
_FALLOCATE_SHIFTS: Final = 0x08 | 0x20
_IO_URING: Final = "the node uses io_uring, which the lab cannot see into"
_AIO: Final = "the node uses Linux AIO, whose writes and syncs the lab cannot see"
_MAPPED: Final = "memory-mapped"
_SHARED_MEMORY: Final = re.compile(rf"(lock\.mdb|-lock|-shm|pg_dynshmem/mmap\.\d+) \({_MAPPED}\)$")
"""This matches the shared memory of LMDB, SQLite and PostgreSQL, which holds no data and is rebuilt after a crash."""
_ALLOW_INSPECTION: Final = "run the lab as a user who may inspect the service's processes and files, such as root"

Inode = tuple[int, int]


class WriteTracker:
    """The undo logs of the regular files below a node's data directories."""

    def __init__(self) -> None:
        self._roots: tuple[str, ...] = ()
        self._logs: dict[Inode, UndoLog] = {}
        self._untracked: dict[Inode, tuple[int, str]] = {}
        """For each untracked file, a descriptor that keeps its inode number from being reused, and a description."""
        self._sync_writes: dict[int, tuple[Inode, Call]] = {}
        """The writes that are also syncs and may still be running, by thread."""
        self._mappers: set[int] = set()
        """The processes that have mapped a tracked file read-only. Only their mprotect calls need a closer look."""
        self._has_written = False
        self._problem = self._remedy = ""
        self._pruned_s = 0.0

    def track(self, directories: Iterable[str]) -> None:
        """Track the files below these directories, too."""
        self._roots = tuple({*self._roots, *(os.path.join(directory, "") for directory in directories)})

    def give_up(self, problem: str, remedy: str) -> None:
        """Leave all files alone at the next power cut."""
        if not self._problem:
            self._problem, self._remedy = problem, remedy
        self._sync_all()

    def before(self, call: Call) -> None:
        """Record what a call is about to do."""
        if self._problem or not self._roots:
            return
        self._sync_writes.pop(call.thread, None)
        try:
            self._dispatch(call)
        except OSError as error:
            # A missing entry in /proc is a bad descriptor, which the kernel will refuse as well.
            if error.errno != errno.ENOENT and call.is_waiting():
                self.give_up(f"the lab could not inspect a call of {call.name}: {error.strerror}", _ALLOW_INSPECTION)

    def cut_power(self) -> Dropped:
        """Roll every tracked file back to its last sync. All processes of the node must have ended."""
        self._prune()
        untracked = sorted(description for _, description in self._untracked.values())
        dropped_bytes = 0
        rolled_back = []
        for log in self._logs.values():
            try:
                dropped_bytes += log.roll_back()
                emptied = os.stat(log.link).st_size == 0
                rolled_back.append(self._name(log.link) + (" (now empty)" if emptied else ""))
            except OSError as error:
                untracked.append(f"{self._name(log.link)} (rollback failed: {error.strerror})")
        gap = _gap_in(untracked)
        problem, remedy = self._problem, self._remedy
        if not self._roots:
            problem = "the node's files are not tracked, because programs outside the node may write to them"
            remedy = "let the clients reach the data only through the service"
        elif not (problem or self._has_written):
            problem = "the lab saw no write below the node's data directory"
            remedy = "start the service directly, and let it keep its data in that directory"
        self._sync_all()
        for fd, _ in self._untracked.values():
            os.close(fd)
        self._untracked.clear()
        self._sync_writes.clear()
        self._mappers.clear()
        self._problem = ""
        gap = f"{problem}; {remedy}" if problem else gap
        return Dropped(dropped_bytes, len(rolled_back), _first(untracked), problem, gap, _first(sorted(rolled_back)))

    def _dispatch(self, call: Call) -> None:
        arguments = call.arguments
        match call.name:
            case "write" | "writev" | "pwrite64" | "pwritev" | "pwritev2" | "sendfile":
                self._write(call, 0)
            case "splice" | "copy_file_range":
                self._write(call, 2)
            case "fsync" | "fdatasync" | "ioctl":  # The ioctl clones a range, which is not undone.
                self._sync(_inode(os.stat(call.link(0))))
            case "sync" | "syncfs":
                self._sync_all()
            case "ftruncate":
                self._erase(call, call.link(0), arguments[1], _END)
            case "fallocate":
                self._fallocate(call)
            case "truncate" | "creat" | "open" | "openat" | "openat2":
                self._truncate_by_name(call)
            case "mmap" if not arguments[3] & MAP_ANONYMOUS:
                self._map(call)
            case "msync":
                self._use_mappings(call)
            case "mprotect" if self._mappers and call.process() in self._mappers:
                self._use_mappings(call)
            case "io_uring_setup":
                self.give_up(_IO_URING, "turn io_uring off in the service, or set io_uring = false in the target file")
            case "io_submit":
                self.give_up(_AIO, "turn native asynchronous I/O off in the service")

    def _write(self, call: Call, argument: int) -> None:
        link = call.link(argument)
        status = self._tracked(link)
        if status is None:
            return
        position, flags = call.descriptor(argument)
        write_flags = call.arguments[5] if call.name == "pwritev2" else 0
        if flags & os.O_DSYNC or write_flags & RWF_SYNCS:
            self._sync_write(call, _inode(status))
            return
        try:
            offset, length = extent_of(call)
        except OSError as error:
            if call.is_waiting():
                self._leave_alone(link, status, f"the arguments of {call.name} are unreadable: {error.strerror}")
            return
        if flags & os.O_APPEND or write_flags & _RWF_APPEND:
            offset = status.st_size
        start = position if offset < 0 else offset
        log = self._log(link, status)
        if log is not None and not log.before_write(start, start + length, limit_bytes=LOG_LIMIT_BYTES):
            self._sync(_inode(status))

    def _sync_write(self, call: Call, inode: Inode) -> None:
        self._sync(inode)
        self._sync_writes[call.thread] = inode, call

    def _erase(self, call: Call, link: str, start: int, end: int) -> None:
        status = self._tracked(link)
        if status is None or start < 0:
            return
        if call.name in ("ftruncate", "fallocate") and call.descriptor(0).flags & os.O_DSYNC:
            self._sync_write(call, _inode(status))
            return
        log = self._log(link, status)
        if log is not None and not log.before_erase(start, end, limit_bytes=LOG_LIMIT_BYTES):
            self._sync(_inode(status))

    def _fallocate(self, call: Call) -> None:
        _, mode, offset, length, *_ = call.arguments
        end = _END if mode & _FALLOCATE_SHIFTS else offset + length if mode & _FALLOCATE_ERASES else offset
        self._erase(call, call.link(0), offset, end)

    def _truncate_by_name(self, call: Call) -> None:
        try:
            if call.name == "openat2" and not call.integer_at(2) & os.O_TRUNC:
                return
            path = call.path(1, directory=0) if call.name.startswith("openat") else call.path(0)
        except OSError:
            return  # The truncation is not undone, as if it had reached the disk at once.
        with _opened(path) as link:
            if link is not None:
                self._erase(call, link, call.arguments[1] if call.name == "truncate" else 0, _END)

    def _map(self, call: Call) -> None:
        link = call.link(4)
        status = self._tracked(link)
        if status is None:
            return
        if call.arguments[2] & PROT_WRITE:
            self._leave_alone(link, status, _MAPPED)
        else:
            self._mappers.add(call.process())

    def _use_mappings(self, call: Call) -> None:
        """Handle a mapping that was read-only: msync syncs its file, and mprotect makes it writable."""
        for path in call.shared_mappings():
            with _opened(path) as link:
                if link is not None and (status := self._tracked(link)) is not None:
                    if call.name == "msync":
                        self._sync(_inode(status))
                    else:
                        self._leave_alone(link, status, _MAPPED)

    def _tracked(self, link: str) -> os.stat_result | None:
        """Return the status of the file behind a link in /proc if it is tracked. Sockets cost only the readlink."""
        path = os.readlink(link)
        if not path.startswith("/"):
            return None
        status = os.stat(link)
        inode = _inode(status)
        if not (path.startswith(self._roots) or inode in self._logs) or not stat.S_ISREG(status.st_mode):
            return None
        self._has_written = True
        return None if inode in self._untracked else status

    def _log(self, link: str, status: os.stat_result) -> UndoLog | None:
        """Return the file's undo log, or None if the coming change has to be kept."""
        inode = _inode(status)
        if inode not in self._logs:
            for thread, (target, call) in list(self._sync_writes.items()):
                if target == inode:
                    if call.may_be_running():
                        return None
                    del self._sync_writes[thread]
            if time.monotonic() > self._pruned_s + _PRUNE_S:
                self._prune()
            try:
                self._logs[inode] = UndoLog(link)
            except PermissionError:
                self._leave_alone(link, status, "not readable")
                return None
        return self._logs[inode]

    def _leave_alone(self, link: str, status: os.stat_result, reason: str) -> None:
        self._sync(_inode(status))
        description = f"{self._name(link)} ({reason})"
        self._untracked[_inode(status)] = os.open(link, os.O_PATH), description

    def _name(self, link: str) -> str:
        path = os.readlink(link)
        name = next((path.removeprefix(root) for root in self._roots if path.startswith(root)), path)
        return os.fsencode(name).decode(errors="replace")

    def _sync(self, inode: Inode) -> None:
        if (log := self._logs.pop(inode, None)) is not None:
            log.close()

    def _sync_all(self) -> None:
        for inode in list(self._logs):
            self._sync(inode)

    def _prune(self) -> None:
        """Release deleted files, whose space the descriptors would keep allocated."""
        self._pruned_s = time.monotonic()
        for inode in [inode for inode, log in self._logs.items() if log.deleted]:
            self._sync(inode)
        for inode in [inode for inode, (fd, _) in self._untracked.items() if not os.fstat(fd).st_nlink]:
            os.close(self._untracked.pop(inode)[0])


def _first(files: list[str]) -> tuple[str, ...]:
    """Shorten a list of files so that it fits into one message."""
    omitted = len(files) - _NAMED_FILES
    return (*files[:_NAMED_FILES], f"{omitted} more files") if omitted > 0 else tuple(files)


def _gap_in(untracked: Iterable[str]) -> str:
    """Return the cause and the remedy for the first of these files that may hold data, or an empty string."""
    for file in untracked:
        if not _SHARED_MEMORY.search(file):
            remedy = "turn memory-mapped writes off in the service" if _MAPPED in file else _ALLOW_INSPECTION
            return f"the lab could not track {file}; {remedy}"
    return ""


def extent_of(call: Call) -> tuple[int, int]:
    """Return the offset and the length of a write. A negative offset stands for the descriptor's position."""
    arguments = call.arguments
    match call.name:
        case "write":
            return -1, arguments[2]
        case "pwrite64":
            return arguments[3], arguments[2]
        case "writev":
            return -1, call.vector_bytes()
        case "pwritev" | "pwritev2":
            return arguments[3], call.vector_bytes()
        case "sendfile":
            return -1, arguments[3] % _END
        case _:
            return call.integer_at(3) if arguments[3] else -1, arguments[4] % _END


@contextlib.contextmanager
def _opened(path: str) -> Iterator[str | None]:
    """Yield a link in /proc to the file with this path, or None if there is no such file."""
    try:
        fd = os.open(path, os.O_PATH)
    except OSError:
        yield None
        return
    try:
        yield f"/proc/self/fd/{fd}"
    finally:
        os.close(fd)


def _inode(status: os.stat_result) -> Inode:
    return status.st_dev, status.st_ino
