"""The disk supervisor, which answers system calls of nodes started by `launch`. Usage: ``supervisor CONTROL NODES``.

The socket ``NODES`` delivers the seccomp listener of each node, and ``CONTROL`` delivers requests from the lab. The
supervisor exits with the lab. If it dies first, the kernel fails all further supervised calls of the nodes.
"""

import contextlib
import errno
import heapq
import mmap
import os
import resource
import select
import socket
import stat
import sys
import time
from collections.abc import Iterable
from pathlib import Path
from typing import Final

import msgspec

from plasmacloud.sandbox.disks import dirty_pages
from plasmacloud.sandbox.disks.broken_disk import changes_file_in, needs_space
from plasmacloud.sandbox.disks.calls import Call, receive, switch_directly
from plasmacloud.sandbox.disks.protocol import Registration, SyncAction, SyncRequest, Syncs
from plasmacloud.sandbox.disks.unsynced import SECTOR_BYTES, Content, Patch, changed, lost_pages, torn
from plasmacloud.sandbox.disks.write_tracker import WriteTracker

_FILE_MAX_BYTES: Final = 1 << 28
_SECTORS_TO_TEAR: Final = 2
_NICENESS: Final = -15
_ERRORS: Final = {SyncAction.ERROR: errno.EIO, SyncAction.READ_ONLY: errno.EROFS, SyncAction.FULL: errno.ENOSPC}


class File:
    """A file that a node synced while a sync fault was active. ``synced`` is the content known to be on disk."""

    def __init__(self, fd: int, path: str) -> None:
        self.fd = fd
        self.path = path
        self.synced: bytearray | None = None
        self.lost: list[tuple[Patch, Patch]] = []
        self.watched: set[int] = set()
        self.failed = False

    def spare_rewritten(self) -> None:
        """Before a sync, stop treating rewritten pages as lost, because they will now reach the disk."""
        again = dirty_pages.dirty(self.fd, self.watched)
        self.watched -= again
        self.lost = [(was, seen) for was, seen in self.lost if was.at not in again]

    def read(self) -> Content:
        """Return the content of the file as programs see it."""
        size = min(os.fstat(self.fd).st_size, _FILE_MAX_BYTES)
        if not size:
            return b""
        return mmap.mmap(self.fd, size, flags=mmap.MAP_SHARED | mmap.MAP_POPULATE, prot=mmap.PROT_READ)

    def sync(self, written: Content, news: Iterable[int]) -> None:
        """Sync the file and update ``synced``. ``news`` holds the offsets of the changed sectors."""
        os.fsync(self.fd)
        if self.synced is None:
            self.synced = bytearray(written)
            return
        self.synced.extend(bytes(max(0, len(written) - len(self.synced))))
        for at in news:
            self.synced[at : at + SECTOR_BYTES] = written[at : at + SECTOR_BYTES]


class Node:
    """The disk of one node. Each of its programs has a listener, on which the kernel reports the program's calls."""

    def __init__(self) -> None:
        self.listeners: set[int] = set()
        self.order = SyncRequest("", SyncAction.PASS)
        self.syncs = Syncs()
        self.files: dict[tuple[int, int], File] = {}
        self.waiting: list[tuple[float, Call]] = []  # delayed syncs, each with the time at which it is due
        self.hanging: list[Call] = []
        self.tracker = WriteTracker()

    def handle(self, call: Call) -> None:
        """Record what the call is about to change, and answer it according to the current action."""
        affected = not self.order.directory or changes_file_in(call, self.order.directory)
        if affected and self.order.spared:
            affected = not changes_file_in(call, self.order.spared)
        if affected and self._breaks(call):
            return
        self.tracker.before(call)
        if call.name not in ("fsync", "fdatasync") or not affected:
            call.answer()
            return
        self.syncs.seen += 1
        match self.order.do:
            case _ if self.syncs.caught:
                pass  # Never answer: the power is about to be cut.
            case SyncAction.DELAY:
                self.syncs.delayed += 1
                heapq.heappush(self.waiting, (time.monotonic() + self.order.delay_ms / 1e3, call))
            case SyncAction.FAIL | SyncAction.TEAR:
                self._fail(call, call.link(0))
            case _:
                call.answer()

    def _breaks(self, call: Call) -> bool:
        """Fail, hold or ignore a call if the disk is broken, and return whether that was done."""
        do = self.order.do
        if do is SyncAction.HANG:
            self.syncs.delayed += 1
            self.hanging.append(call)
        elif do is SyncAction.LIE and call.name in ("fsync", "fdatasync"):
            self.syncs.seen += 1
            call.answer(0)
        elif do in _ERRORS and (do is not SyncAction.FULL or needs_space(call)):
            self.syncs.failed += 1
            call.answer(_ERRORS[do])
        else:
            return False
        return True

    def release(self) -> None:
        """Handle the calls that were held, according to the current action."""
        held, self.hanging = self.hanging, []
        for call in filter(Call.is_waiting, held):
            self.handle(call)

    def hang_up(self, listener: int) -> None:
        """Forget a program whose processes have all ended."""
        os.close(listener)
        self.listeners.remove(listener)
        self.hanging = [call for call in self.hanging if call.listener != listener]
        self.waiting = sorted(each for each in self.waiting if each[1].listener != listener)

    def _fail(self, call: Call, link: str) -> None:
        """Let the first sync of a file succeed, to learn what is on disk. Fail the next one that has changes."""
        try:
            file = self._file(link)
        except OSError as error:
            self.syncs.error = f"{link}: {error.strerror}"
            call.answer()
            return
        if file is None or file.failed:
            if file is not None:
                file.spare_rewritten()
            call.answer()
            return
        written = file.read()
        news = [] if file.synced is None else [*changed(file.synced, written, SECTOR_BYTES)]
        if len(news) < (_SECTORS_TO_TEAR if self.order.do is SyncAction.TEAR else 1):
            file.sync(written, news)
            call.answer(0)
            return
        assert file.synced is not None
        self.syncs.file = os.path.basename(file.path)
        file.failed = True
        if self.order.do is SyncAction.TEAR:
            self.syncs.caught = True
            return
        file.lost = lost_pages(file.synced, written)
        del written  # a page that is mapped stays in the cache
        file.watched = dirty_pages.watch(file.fd, [was.at for was, _ in file.lost])
        self.syncs.failed += 1
        call.answer(errno.EIO)

    def _file(self, link: str) -> File | None:
        """Return the tracked file behind a /proc link, or None if it is not a regular file. May raise `OSError`."""
        status = os.stat(link)
        if not stat.S_ISREG(status.st_mode):
            return None
        key = status.st_dev, status.st_ino
        if key not in self.files:
            self.files[key] = File(os.open(link, os.O_RDWR), os.readlink(link))
        return self.files[key]

    def power_off(self) -> None:
        """Reset the files to the content that had reached the disk."""
        if self.listeners:
            self.tracker.give_up("some processes of the node survived", "keep the service from detaching its processes")
        self.syncs.dropped = self.tracker.cut_power()
        for file in self.files.values():
            if self.order.do is SyncAction.TEAR and file.failed and file.synced is not None:
                old, self.syncs.arrived, self.syncs.lost = torn(file.synced, file.read())
                for patch in old:
                    os.pwrite(file.fd, patch.data, patch.at)
            for was, seen in file.lost:
                if os.pread(file.fd, len(seen.data), seen.at) == seen.data:  # otherwise it was rewritten later
                    os.pwrite(file.fd, was.data, was.at)
                    self.syncs.lost += 1
        self.forget()

    def forget(self) -> None:
        """Close and stop tracking all files."""
        for file in self.files.values():
            os.close(file.fd)
        self.files.clear()


class Supervisor:
    """The event loop that serves the system calls of all nodes and the requests of the lab."""

    def __init__(self, control: socket.socket, starts: socket.socket) -> None:
        self._control = control
        self._starts = starts
        self._nodes: dict[str, Node] = {}
        self._by_listener: dict[int, Node] = {}
        self._poll = select.poll()

    def run(self) -> None:
        """Serve until the lab closes the control socket."""
        control, starts = self._control.fileno(), self._starts.fileno()
        for fd in (starts, control):
            self._poll.register(fd, select.POLLIN)
        while True:
            for fd, event in self._poll.poll(self._pause_ms()):
                if fd == control:
                    if not self._obey():
                        return
                elif fd == starts:
                    self._welcome()
                elif event & select.POLLIN:
                    if (call := receive(fd)) is not None:
                        self._by_listener[fd].handle(call)
                elif event & select.POLLHUP:
                    self._poll.unregister(fd)
                    self._by_listener.pop(fd).hang_up(fd)
            self._answer_those_that_have_waited()

    def _pause_ms(self) -> float | None:
        due = [node.waiting[0][0] for node in self._nodes.values() if node.waiting]
        return max(0.0, min(due) - time.monotonic()) * 1e3 if due else None

    def _answer_those_that_have_waited(self) -> None:
        for node in self._nodes.values():
            while node.waiting and node.waiting[0][0] <= time.monotonic():
                heapq.heappop(node.waiting)[1].answer()

    def _welcome(self) -> None:
        message, listeners, _, _ = socket.recv_fds(self._starts, 1 << 16, 1)
        for listener in listeners:
            registration = msgspec.json.decode(message, type=Registration)
            node = self._by_listener[listener] = self._nodes.setdefault(registration.node, Node())
            node.listeners.add(listener)
            node.tracker.track(registration.directories)
            switch_directly(listener)
            self._poll.register(listener, select.POLLIN)

    def _obey(self) -> bool:
        """Handle one request from the lab. Return False if the control socket was closed."""
        said = self._control.recv(1 << 16)
        if not said:
            return False
        order = msgspec.json.decode(said, type=SyncRequest)
        node = self._nodes.setdefault(order.node, Node())
        if order.do is SyncAction.POWER_OFF:
            node.power_off()
            node.order = msgspec.structs.replace(order, do=SyncAction.PASS)
        elif order.do is not SyncAction.LOOK:
            node.forget()
            node.order, node.syncs = order, Syncs()
            node.release()
        node.syncs.running = bool(node.listeners)
        self._control.send(msgspec.json.encode(node.syncs))
        return True


def _raise_priority() -> None:
    """Run ahead of other processes, if this user may.

    This process stands in for the kernels of all machines. With one ordinary share of a busy computer, it would stall
    every store member at once. Linux divides CPU time among sessions if it has autogroups, and else among processes.
    """
    with contextlib.suppress(OSError):
        os.setpriority(os.PRIO_PROCESS, 0, _NICENESS)
        if os.getsid(0) == os.getpid():
            Path("/proc/self/autogroup").write_text(str(_NICENESS))


if __name__ == "__main__":
    _raise_priority()
    _, most_files = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (most_files, most_files))  # Each undo log holds a descriptor.
    Supervisor(*(socket.socket(fileno=int(word)) for word in sys.argv[1:])).run()
