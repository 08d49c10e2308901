"""A drive with a file system of sparse files, a page cache, and faults.

A sync covers the writes that were complete when it began. A power cut keeps any subset of the sectors of the other
writes, and the oldest of the unsynced changes to directories. Linux writes everything back within `_WRITEBACK_NS`.

As on Linux, a failed sync reports its error once and never writes its pages. They stay readable until they are evicted.
"""

import errno
import itertools
import random
import stat
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from typing import NamedTuple

from plasmacloud.sim.kernel.descriptors import os_error
from plasmacloud.sim.kernel.threads import WaitQueue, current_thread
from plasmacloud.sim.runtime.clock import NS_PER_S, World
from plasmacloud.sim.runtime.disk import SECTOR_BYTES

PAGE_BYTES = 4096
EPOCH_NS = 1_800_000_000 * NS_PER_S
"""The wall-clock time at which every run begins."""
_HOLE = bytes(PAGE_BYTES)
_WRITEBACK_NS = 35 * NS_PER_S
_TORN_SHARE = 0.05
_SYNC_S, _STRAGGLER_S = 0.002, 0.15


class _BadSector(bytes):
    """A page that the drive cannot read. Clones share it, and only a write of the whole page replaces it."""


class Contents:
    """The pages of a file, of which holes are left out."""

    def __init__(self) -> None:
        self.pages: dict[int, bytes] = {}
        self.size_bytes = 0

    def apply(self, size_bytes: int, pages: dict[int, bytes | None]) -> None:
        self.size_bytes = size_bytes
        for number, page in pages.items():
            if page is None:
                self.pages.pop(number, None)
            else:
                self.pages[number] = page

    def read(self, offset: int, length: int) -> bytes:
        end, get = min(offset + length, self.size_bytes), self.pages.get
        data = b"".join([get(number, _HOLE) for number in range(offset // PAGE_BYTES, -(-end // PAGE_BYTES))])
        return data[offset % PAGE_BYTES :][: max(0, end - offset)]


class _Write(NamedTuple):
    serial: int
    at_ns: int
    size_bytes: int
    pages: dict[int, bytes | None]


class Inode:
    """A file, a directory, a symbolic link or a socket."""

    def __init__(self, drive: "Drive", mode: int) -> None:
        self.drive, self.mode, self.number = drive, mode, next(drive.serials)
        self.cached, self.durable = Contents(), Contents()
        self.unsynced: deque[_Write] = deque()
        self._unwritten: set[int] = set()  # the pages of failed syncs
        self.entries: dict[str, Inode] = {}
        self.durable_entries: dict[str, Inode] = {}
        self.target = ""
        self.links = self.opens = 0
        self.modified_ns = EPOCH_NS + drive.world.now_ns
        self.attributes: dict[str, bytes] = {}
        self._durable_metadata = self.modified_ns, self.attributes
        self.locks: dict[object, bool] = {}
        """For each open file that holds an ``flock``, whether that is exclusive."""
        self.unlocked = WaitQueue()

    def change(self, size_bytes: int, pages: dict[int, bytes | None]) -> None:
        drive, present = self.drive, self.cached.pages
        needed = sum([number not in present for number, page in pages.items() if page])
        if needed and needed * PAGE_BYTES > drive.free_bytes():
            raise os_error(errno.ENOSPC)
        self.cached.apply(size_bytes, pages)
        self.unsynced.append(_Write(next(drive.serials), drive.world.now_ns, size_bytes, pages))
        self.modified_ns = EPOCH_NS + drive.world.now_ns

    def is_unreadable(self, offset: int) -> bool:
        return type(self.cached.pages.get(offset // PAGE_BYTES)) is _BadSector

    def _check_readable(self, offsets: Iterable[int]) -> None:
        if self.drive.has_bad_sectors and any(map(self.is_unreadable, offsets)):
            raise os_error(errno.EIO)

    def read(self, offset: int, length: int, *, is_direct: bool = False) -> bytes:
        """Read from the cache. A direct read reveals what failed syncs have lost, but leaves the cache as it is."""
        self._check_readable(range(offset - offset % PAGE_BYTES, offset + length, PAGE_BYTES))
        contents = self.cached
        if is_direct and self._unwritten:
            contents = Contents()
            contents.apply(self.cached.size_bytes, {**self.cached.pages, **self._lost_pages()})
        return contents.read(offset, length)

    def write(self, offset: int, data: bytes) -> None:
        self._check_readable(edge for edge in (offset, offset + len(data)) if edge % PAGE_BYTES)
        end, first, get = offset + len(data), offset // PAGE_BYTES, self.cached.pages.get
        head = get(first, _HOLE)[: offset % PAGE_BYTES]
        whole = head + data + get(end // PAGE_BYTES, _HOLE)[end % PAGE_BYTES or PAGE_BYTES :]
        pages = [whole[at : at + PAGE_BYTES] for at in range(0, len(whole), PAGE_BYTES)]
        self.change(max(end, self.cached.size_bytes), dict(enumerate(pages, first)))

    def erase(self, start: int, end: int, size_bytes: int) -> None:
        """Punch a hole, and set the size."""
        self._check_readable(edge for edge in (start, end) if edge % PAGE_BYTES and edge < size_bytes)
        pages: dict[int, bytes | None] = {}
        for number in self.allocated(start, end):
            page, base = self.cached.pages[number], number * PAGE_BYTES
            head, tail = page[: max(0, start - base)], page[end - base :]
            pages[number] = head + tail.rjust(PAGE_BYTES - len(head), b"\0") if head or tail else None
        self.change(size_bytes, pages)

    def truncate(self, size_bytes: int) -> None:
        self.erase(size_bytes, max(size_bytes, self.cached.size_bytes) + PAGE_BYTES, size_bytes)

    def allocated(self, start: int, end: int) -> list[int]:
        """Return the pages with data between two offsets, in any order."""
        numbers, pages = range(start // PAGE_BYTES, -(-end // PAGE_BYTES)), self.cached.pages
        few, many = (numbers, pages) if len(numbers) < len(pages) else (pages, numbers)
        return list(filter(many.__contains__, few))

    def commit(self, before: int, *, metadata: bool) -> None:
        """Make the writes durable that precede this serial number."""
        while self.unsynced and self.unsynced[0].serial < before:
            self.durable.apply(*self.unsynced.popleft()[2:])
        if metadata:
            self._durable_metadata = self.modified_ns, self.attributes

    def fail_writeback(self, before: int) -> None:
        """Give up the data of the writes that precede this serial number. Sizes and holes are journalled, and stay."""
        while self.unsynced and self.unsynced[0].serial < before:
            _, _, size_bytes, pages = self.unsynced.popleft()
            self.durable.apply(size_bytes, {number: None for number, page in pages.items() if page is None})
            self._unwritten.update(pages)

    def evict(self) -> None:
        """Drop the clean pages from the cache, which reveals what failed syncs have lost."""
        self.cached.apply(self.cached.size_bytes, lost := self._lost_pages())
        self._unwritten.difference_update(lost)

    def _lost_pages(self) -> dict[int, bytes | None]:
        """Return what the drive has in place of the clean pages that failed syncs have left in the cache."""
        clean = self._unwritten.difference(*(write.pages for write in self.unsynced)) if self._unwritten else set()
        return {number: self.durable.pages.get(number) for number in sorted(clean)}

    def damage(self, offset: int, bit: int | None) -> bool:
        """Flip a bit at rest, or without one make its page unreadable. Return False if no data rests at this offset."""
        number = offset // PAGE_BYTES
        is_written = number in self._unwritten or any(number in write.pages for write in self.unsynced)
        if number not in self.cached.pages or is_written or self.is_unreadable(offset):
            return False
        page = bytearray(self.cached.pages[number])
        page[offset % PAGE_BYTES] ^= 0 if bit is None else 1 << bit
        self.cached.pages[number] = self.durable.pages[number] = _BadSector(page) if bit is None else bytes(page)
        self.drive.has_bad_sectors |= bit is None
        return True

    def lose_power(self, rng: random.Random) -> None:
        durable, written_back_ns = self.durable, self.drive.world.now_ns - _WRITEBACK_NS
        kept_share = rng.choice((0.0, 0.0, 0.5, 0.9, 1.0))
        for _, at_ns, size_bytes, pages in self.unsynced:
            if at_ns > written_back_ns:
                if size_bytes != durable.size_bytes and rng.random() >= kept_share:
                    break  # Later writes may depend on the new size.
                if size_bytes >= durable.size_bytes:
                    kept = [number for number in pages if rng.random() < kept_share]
                    durable.apply(size_bytes, {it: _tear(durable.pages.get(it), pages[it], rng) for it in kept})
                    continue
            durable.apply(size_bytes, pages)
        self.unsynced.clear()
        self._unwritten.clear()
        self.cached.pages, self.cached.size_bytes = dict(durable.pages), durable.size_bytes
        if self.modified_ns - EPOCH_NS > written_back_ns and rng.random() < 0.5:
            self.modified_ns, self.attributes = self._durable_metadata
        self.commit(0, metadata=True)
        self.entries, self.links = dict(self.durable_entries), 0

    def durable_copy(self) -> "Inode":
        """Return a new file without a name, which has what a power cut would certainly leave of this one."""
        copy = Inode(self.drive, self.mode)
        for contents in (copy.cached, copy.durable):
            contents.apply(self.durable.size_bytes, dict(self.durable.pages))
        return copy

    def walk(self) -> Iterator["Inode"]:
        """Yield this inode and those below it on the same drive."""
        yield self
        for child in self.entries.values():
            if child.drive is self.drive:
                yield from child.walk()


def _tear(old: bytes | None, new: bytes | None, rng: random.Random) -> bytes | None:
    if old is None or new is None or rng.random() >= _TORN_SHARE:
        return new
    return b"".join(rng.choice((old, new))[at : at + SECTOR_BYTES] for at in range(0, PAGE_BYTES, SECTOR_BYTES))


Entry = tuple[Inode, str, Inode | None]
"""A directory, a name, and its new inode or None."""


class Drive:
    """A drive of a machine, with the device number ``device``."""

    def __init__(self, world: World, rng: random.Random, device: int = 1) -> None:
        self.world, self.rng, self.device = world, rng, device
        self.serials = itertools.count(2)
        self.root = Inode(self, stat.S_IFDIR | 0o755)
        self.capacity_bytes = 16 << 30
        self.foreign_bytes = 0
        """The space that other programs have filled."""
        self.has_reflinks = False
        """Whether files can be cloned. The clone takes as much space as a copy."""
        self.latency_s = 0.0
        """The longest that a slow drive adds to each operation."""
        self.straggler_share = 0.0
        """The share of the operations that take far longer than usual."""
        self.stall: Callable[[str, Inode], float] | None = None
        """Returns for how many seconds a ``read``, ``write`` or ``sync`` hangs."""
        self.fails: Callable[[str, Inode], bool] | None = None
        """Returns whether such an operation ends with an I/O error."""
        self.has_bad_sectors = False
        self.watches: list[Callable[[Inode], None]] = []
        """These get each directory whose entries change."""
        self._in_use: dict[Inode, Contents] = {}
        self._journal: list[tuple[int, tuple[Entry, ...]]] = []

    def free_bytes(self) -> int:
        used_bytes = PAGE_BYTES * sum([len(each.pages) for each in self._in_use.values()])
        return max(0, self.capacity_bytes - self.foreign_bytes - used_bytes)

    def heal(self) -> None:
        self.foreign_bytes, self.latency_s, self.stall, self.fails = 0, 0.0, None, None

    def access(self, operation: str, inode: Inode) -> None:
        """Block for as long as an operation takes, and raise its I/O error."""
        longest_s = self.latency_s + (_SYNC_S if operation == "sync" else 0.0)
        stall_s = self.stall(operation, inode) if self.stall else 0.0
        if self.straggler_share and self.rng.random() < self.straggler_share:
            longest_s += _STRAGGLER_S
        if longest_s or stall_s > 0:
            current_thread().block(longest_s * self.rng.random() + max(0.0, stall_s))
        else:
            current_thread().preempt()
        if self.fails and self.fails(operation, inode):
            raise os_error(errno.EIO)

    def reference(self, inode: Inode, *, links: int = 0, opens: int = 0) -> None:
        """Count the names and descriptors of an inode, which takes space while it has any."""
        inode.links += links
        inode.opens += opens
        if inode.links or inode.opens:
            self._in_use[inode] = inode.cached
        else:
            self._in_use.pop(inode, None)

    def set_entries(self, *entries: Entry) -> None:
        """Change directories atomically, but not durably."""
        for directory, name, inode in entries:
            directory.modified_ns = EPOCH_NS + self.world.now_ns
            if (old := directory.entries.pop(name, None)) is not None:
                self.reference(old, links=-1)
            if inode is not None:
                directory.entries[name] = inode
                self.reference(inode, links=1)
            for watch in self.watches:
                watch(directory)
        self._journal.append((self.world.now_ns, entries))

    def sync(self, inode: Inode, *, metadata: bool) -> None:
        serial, began_ns = next(self.serials), self.world.now_ns
        try:
            self.access("sync", inode)
        except OSError:
            inode.fail_writeback(serial)
            raise
        inode.commit(serial, metadata=metadata)
        if stat.S_ISDIR(inode.mode):
            directories, due = {inode}, []
            for index, (at_ns, entries) in reversed(list(enumerate(self._journal))):
                if at_ns <= began_ns and any(entry[0] in directories for entry in entries):
                    directories.update(entry[0] for entry in entries)  # A rename depends on its source directory.
                    due.append(self._journal.pop(index)[1])
            for entries in reversed(due):
                _commit_entries(entries)

    def lose_power(self, rng: random.Random) -> None:
        kept = rng.randint(0, len(self._journal))
        for index, (at_ns, entries) in enumerate(self._journal):
            if index < kept or at_ns < self.world.now_ns - _WRITEBACK_NS:
                _commit_entries(entries)
        self._journal.clear()
        self._in_use.clear()
        for inode in self.root.walk():
            inode.lose_power(rng)
        for inode in self.root.walk():
            self.reference(inode, links=1)

    def find(self, path: str) -> Inode | None:
        """Return the inode at an absolute path. Only its last name may be a link, which is followed."""
        inode: Inode | None = self.root
        for name in path.split("/")[1:]:
            inode = inode and inode.entries.get(name)
        return self.find(inode.target) if inode and inode.target else inode

    def install(self, path: str, data: bytes) -> Inode:
        """Create or replace a file and its directories durably, from outside the machine and even if it is full."""
        inode, names = self.root, path.split("/")[1:]
        for depth, name in enumerate(names, 1):
            if name not in inode.entries:
                new = Inode(self, stat.S_IFDIR | 0o755 if depth < len(names) else stat.S_IFREG | 0o644)
                inode.entries[name] = inode.durable_entries[name] = new
                self.reference(new, links=1)
            inode = inode.entries[name]
        foreign_bytes, self.foreign_bytes = self.foreign_bytes, 0
        inode.truncate(0)
        inode.write(0, data)
        inode.commit(next(self.serials), metadata=True)
        self.foreign_bytes = foreign_bytes
        return inode


def _commit_entries(entries: tuple[Entry, ...]) -> None:
    for directory, name, inode in entries:
        if inode is None:
            directory.durable_entries.pop(name, None)
        else:
            directory.durable_entries[name] = inode
