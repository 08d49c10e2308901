"""Answers the syncs of nodes that were started by `launch`. Run as a program: ``supervisor CONTROL NODES``.

Through the socket ``NODES`` come the descriptors at which nodes are heard; through ``CONTROL`` come orders. It ends
with the lab. Should it die first, the kernel refuses all further syncs of the nodes.
"""

import errno
import fcntl
import heapq
import mmap
import os
import select
import socket
import stat
import struct
import sys
import time
from collections.abc import Iterable
from typing import Final

import msgspec

from plasmacloud.lab.disks import dirty_pages
from plasmacloud.lab.disks.orders import Do, Order, Syncs
from plasmacloud.lab.disks.unsynced import SECTOR_BYTES, Content, Patch, changed, lost_pages, torn

_RECEIVE: Final = 0xC0502100
_SEND: Final = 0xC0182101
_NOTIFICATION_BYTES: Final = 80
_CONTINUE: Final = 1
_FILE_MAX_BYTES: Final = 1 << 28
_SECTORS_TO_TEAR: Final = 2


class File:
    """One that a node has synced while its disk is to fail. ``synced``: what the disk has for certain."""

    def __init__(self, fd: int, path: str) -> None:
        self.fd = fd
        self.path = path
        self.synced: bytearray | None = None
        self.lost: list[tuple[Patch, Patch]] = []
        self.watched: set[int] = set()
        self.failed = False

    def spare_rewritten(self) -> None:
        """Before a sync: what was lost and has been written again gets to the disk."""
        again = dirty_pages.dirty(self.fd, self.watched)
        self.watched -= again
        self.lost = [(was, seen) for was, seen in self.lost if was.at not in again]

    def read(self) -> Content:
        """As programs see it."""
        size = min(os.fstat(self.fd).st_size, _FILE_MAX_BYTES)
        if not size:
            return b""
        return mmap.mmap(self.fd, size, flags=mmap.MAP_SHARED | mmap.MAP_POPULATE, prot=mmap.PROT_READ)

    def sync(self, written: Content, news: Iterable[int]) -> None:
        """The disk has it. ``news``: the sectors that it did not have."""
        os.fsync(self.fd)
        if self.synced is None:
            self.synced = bytearray(written)
            return
        self.synced.extend(bytes(max(0, len(written) - len(self.synced))))
        for at in news:
            self.synced[at : at + SECTOR_BYTES] = written[at : at + SECTOR_BYTES]


class Node:
    """The syncs of one node. ``listener``: where the kernel tells of them; a new one after each start."""

    def __init__(self) -> None:
        self.listener = -1
        self.order = Order("", Do.PASS)
        self.syncs = Syncs()
        self.files: dict[tuple[int, int], File] = {}
        self.waiting: list[tuple[float, int]] = []  # until when, and the number of the call

    def hear(self) -> None:
        """One more sync."""
        told = bytearray(_NOTIFICATION_BYTES)
        try:
            fcntl.ioctl(self.listener, _RECEIVE, told)
        except OSError:
            return  # whoever called has been killed meanwhile
        call, pid = struct.unpack_from("QI", told)
        (fd,) = struct.unpack_from("i", told, 32)
        self.syncs.seen += 1
        match self.order.do:
            case _ if self.syncs.caught:
                pass  # there is no answer: the power is about to go
            case Do.DELAY:
                self.syncs.delayed += 1
                heapq.heappush(self.waiting, (time.monotonic() + self.order.delay_ms / 1e3, call))
            case Do.FAIL | Do.TEAR:
                self._fail(call, f"/proc/{pid}/fd/{fd}")
            case _:
                self.answer(call)

    def answer(self, call: int, error: int | None = None) -> None:
        """``error``: 0 for what has been done here, or an errno; None: the kernel does it."""
        said = struct.pack("QqiI", call, 0, -(error or 0), _CONTINUE if error is None else 0)
        try:
            fcntl.ioctl(self.listener, _SEND, said)
        except OSError as problem:
            if problem.errno != errno.ENOENT:  # it has been killed, or interrupted, and calls again
                raise

    def _fail(self, call: int, link: str) -> None:
        """The first sync of a file is done, so that it is known what the disk has. The next one with news fails."""
        try:
            file = self._file(link)
        except OSError as error:
            self.syncs.error = f"{link}: {error.strerror}"
            self.answer(call)
            return
        if file is None or file.failed:
            if file is not None:
                file.spare_rewritten()
            self.answer(call)
            return
        written = file.read()
        news = [] if file.synced is None else [*changed(file.synced, written, SECTOR_BYTES)]
        if len(news) < (_SECTORS_TO_TEAR if self.order.do is Do.TEAR else 1):
            file.sync(written, news)
            self.answer(call, 0)
            return
        assert file.synced is not None
        self.syncs.file = os.path.basename(file.path)
        file.failed = True
        if self.order.do is Do.TEAR:
            self.syncs.caught = True
            return
        file.lost = lost_pages(file.synced, written)
        del written  # a page that is mapped stays in the cache
        file.watched = dirty_pages.watch(file.fd, [was.at for was, _ in file.lost])
        self.syncs.failed += 1
        self.answer(call, errno.EIO)

    def _file(self, link: str) -> File | None:
        """None for a folder. Raises `OSError`."""
        status = os.stat(link)
        if not stat.S_ISREG(status.st_mode):
            return None
        key = status.st_dev, status.st_ino
        if key not in self.files:
            self.files[key] = File(os.open(link, os.O_RDWR), os.readlink(link))
        return self.files[key]

    def power_off(self) -> None:
        """Make the files what the disk has."""
        for file in self.files.values():
            if self.order.do is Do.TEAR and file.failed and file.synced is not None:
                old, self.syncs.arrived, self.syncs.lost = torn(file.synced, file.read())
                for patch in old:
                    os.pwrite(file.fd, patch.data, patch.at)
            for was, seen in file.lost:
                if os.pread(file.fd, len(seen.data), seen.at) == seen.data:  # or else it was written again later
                    os.pwrite(file.fd, was.data, was.at)
                    self.syncs.lost += 1
        self.forget()

    def forget(self) -> None:
        """All files."""
        for file in self.files.values():
            os.close(file.fd)
        self.files.clear()


class Supervisor:
    """All nodes."""

    def __init__(self, control: socket.socket, starts: socket.socket) -> None:
        self._control = control
        self._starts = starts
        self._nodes: dict[str, Node] = {}

    def run(self) -> None:
        """Until the lab has gone."""
        while True:
            poll = select.poll()
            heard = {node.listener: node for node in self._nodes.values() if node.listener >= 0}
            for fd in (self._control.fileno(), self._starts.fileno(), *heard):
                poll.register(fd, select.POLLIN)
            for fd, event in poll.poll(self._pause_ms()):
                if fd == self._control.fileno():
                    if not self._obey():
                        return
                elif fd == self._starts.fileno():
                    self._welcome()
                elif event & select.POLLIN:
                    heard[fd].hear()
                else:  # all of its processes have ended
                    os.close(fd)
                    heard[fd].listener = -1
                    heard[fd].waiting.clear()
            self._answer_those_that_have_waited()

    def _pause_ms(self) -> float | None:
        due = [node.waiting[0][0] for node in self._nodes.values() if node.waiting]
        return max(0.0, min(due) - time.monotonic()) * 1e3 if due else None

    def _answer_those_that_have_waited(self) -> None:
        for node in self._nodes.values():
            while node.waiting and node.waiting[0][0] <= time.monotonic():
                node.answer(heapq.heappop(node.waiting)[1])

    def _welcome(self) -> None:
        name, listeners, _, _ = socket.recv_fds(self._starts, 256, 1)
        node = self._nodes.setdefault(name.decode(), Node())
        if node.listener >= 0:
            os.close(node.listener)
        (node.listener,) = listeners
        node.waiting.clear()

    def _obey(self) -> bool:
        """One order; whether there was one."""
        said = self._control.recv(1 << 16)
        if not said:
            return False
        order = msgspec.json.decode(said, type=Order)
        node = self._nodes.setdefault(order.node, Node())
        if order.do is Do.POWER_OFF:
            node.power_off()
            node.order = msgspec.structs.replace(order, do=Do.PASS)
        elif order.do is not Do.LOOK:
            node.forget()
            node.order, node.syncs = order, Syncs()
        self._control.send(msgspec.json.encode(node.syncs))
        return True


if __name__ == "__main__":
    Supervisor(*(socket.socket(fileno=int(word)) for word in sys.argv[1:])).run()
