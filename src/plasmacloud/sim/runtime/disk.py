"""An in-memory file system that simulates power loss, full disks, I/O errors and corruption.

It provides the guarantees of `plasmacloud.raft_storage.disk.Disk` and no others. Each file has two images: the data
that reads return, and the durable data. A power loss keeps an arbitrary subset of the 512-byte sectors of the unsynced
writes. Directories work the same way: unsynced changes survive in any combination, and a rename is atomic. Killing a
process loses nothing.

`cut_after` simulates a process that dies in the middle of an operation. The write at that point is applied in part,
later operations have no effect, and all of them raise `PowerLoss`.
"""

import errno
import os
import random
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

from plasmacloud.raft_storage.disk import DirectoryLock, DiskFile
from plasmacloud.raft_storage.wal_errors import DirectoryInUse

SECTOR_BYTES = 512
_LOG = "wal"  # the log directory; a preallocated segment is open under a different file name

Keep = Callable[[], bool]
"""A callback that decides whether an unsynced sector or directory change survives a power loss."""


class PowerLoss(BaseException):
    """The machine or process died in the middle of an operation."""


class Inode:
    """The contents of a simulated file."""

    def __init__(self, data: bytes = b"") -> None:
        self.data = bytearray(data)  # what reads return
        self.durable = bytearray(data)  # what is guaranteed to survive a power loss
        self.unsynced: list[tuple[int, bytes]] = []

    def write(self, offset: int, data: bytes) -> None:
        """Write data without making it durable."""
        _overwrite(self.data, offset, data)
        self.unsynced.append((offset, data))

    def sync(self) -> None:
        """Make all writes durable."""
        for offset, data in self.unsynced:
            _overwrite(self.durable, offset, data)
        self.unsynced.clear()

    def sync_last(self) -> None:
        """Make only the last write durable."""
        offset, data = self.unsynced.pop()
        _overwrite(self.durable, offset, data)

    def fail_to_sync(self, keep: Keep) -> None:
        """Simulate a failed sync: some sectors become durable, reads return all data, and later syncs do not retry."""
        self._write_out(keep)

    def lose_power(self, keep: Keep) -> None:
        """Discard the unsynced sectors, except those that ``keep`` accepts."""
        self._write_out(keep)
        self.data = bytearray(self.durable)

    def _write_out(self, keep: Keep) -> None:
        for offset, data in self.unsynced:
            at = 0
            while at < len(data):
                size = min(SECTOR_BYTES - (offset + at) % SECTOR_BYTES, len(data) - at)
                if keep():
                    _overwrite(self.durable, offset + at, data[at : at + size])
                at += size
        self.unsynced.clear()

    def is_durable(self, offset: int) -> bool:
        return not any(start <= offset < start + len(data) for start, data in self.unsynced)

    def alter(self, offset: int, data: bytes) -> None:
        """Silently corrupt the data at ``offset``, in both images."""
        for image in (self.data, self.durable):
            part = data[: max(0, len(image) - offset)]
            image[offset : offset + len(part)] = part

    def copy(self) -> "Inode":
        """Return a copy of the durable contents."""
        return Inode(bytes(self.durable))

    def size_bytes(self) -> int:
        return len(self.data)


class Folder:
    """A simulated directory."""

    def __init__(self) -> None:
        self.names: dict[str, Node] = {}
        self.durable: dict[str, Node] = {}
        self.unsynced: list[dict[str, Node | None]] = []  # each change survives or is lost as a whole

    def change(self, change: "dict[str, Node | None]") -> None:
        """Add, replace or remove entries without making the change durable. None removes an entry."""
        _apply(self.names, change)
        self.unsynced.append(change)

    def sync(self) -> None:
        """Make the directory entries durable."""
        self.durable = dict(self.names)
        self.unsynced.clear()

    def lose_power(self, keep: Keep) -> None:
        """Recursively discard the unsynced changes, except those that ``keep`` accepts."""
        for change in self.unsynced:
            if keep():
                _apply(self.durable, change)
        self.unsynced.clear()
        self.names = dict(self.durable)
        for name in sorted(self.names):
            self.names[name].lose_power(keep)

    def copy(self) -> "Folder":
        """Return a recursive copy of the durable contents."""
        copied = Folder()
        copied.names = {name: node.copy() for name, node in self.durable.items()}
        copied.durable = dict(copied.names)
        return copied

    def size_bytes(self) -> int:
        """Return the total size of all files below the directory."""
        return sum(node.size_bytes() for node in self.names.values())


Node = Inode | Folder


class SimFile:
    """An open file on a `SimDisk`."""

    def __init__(self, disk: "SimDisk", path: Path, inode: Inode) -> None:
        self._disk, self._path, self._inode = disk, path, inode

    def pread(self, size_bytes: int, offset: int) -> bytes:
        self._disk.step("read", self._path)
        return bytes(self._inode.data[offset : offset + size_bytes])

    def pwritev(self, buffers: Sequence[bytes], offset: int) -> int:
        data = buffers[0] if len(buffers) == 1 else b"".join(buffers)
        disk, inode = self._disk, self._inode
        if disk.tears(self._path, len(data)):
            inode.write(offset, bytes(data))  # the power loss keeps some of these sectors
            raise PowerLoss
        try:
            disk.step("write", self._path)
        except PowerLoss:
            if disk.dies_now and data:
                inode.write(offset, bytes(data[: SECTOR_BYTES * disk.rng.randrange(len(data) // SECTOR_BYTES + 1)]))
            raise
        growth = offset + len(data) - len(inode.data)
        if growth > 0:
            data = data[: max(0, len(data) - max(0, growth - disk.room(growth)))]
        if data:
            inode.write(offset, bytes(data))
        return len(data)

    def write_durably(self, buffers: Sequence[bytes], offset: int) -> int:
        accepted = self.pwritev(buffers, offset)
        self._sync()
        if accepted:
            self._inode.sync_last()
        return accepted

    def zero_fill(self, size_bytes: int) -> None:
        self._disk.step("write", self._path)
        if self._disk.room(size_bytes) < size_bytes:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        self._inode.write(0, bytes(size_bytes))

    def fdatasync(self) -> None:
        self._sync()
        self._inode.sync()

    def _sync(self) -> None:
        try:
            self._disk.step("sync", self._path)
        except OSError:
            self._inode.fail_to_sync(self._disk.coin)
            raise

    fsync = fdatasync

    def size_bytes(self) -> int:
        return len(self._inode.data)

    def close(self) -> None:
        pass


class SimLock:
    """A held lock on a directory."""

    def __init__(self, held: set[Path], path: Path) -> None:
        self._held, self._path = held, path

    def release(self) -> None:
        self._held.discard(self._path)


class SimDisk:
    """Implements `Disk` for one machine. Paths are absolute.

    ``on_step(operation, path)`` is called before each read, write, sync, name or open operation, and may raise
    ``OSError``. ``capacity_bytes`` is None for an unlimited disk.
    """

    def __init__(self, rng: random.Random) -> None:
        self.rng = rng
        self.root = Folder()
        self.capacity_bytes: int | None = None
        self.on_step: Callable[[str, Path], None] | None = None
        self.steps = 0
        self._held: set[Path] = set()
        self.false_start: int | None = None  # crash the next startup after this many operations
        # The same for the next startup that installs a snapshot. A value of -n crashes before the nth directory change.
        self.false_install: int | None = None
        self.on_log_write: Callable[[], None] | None = None  # if set, the next log write is torn and calls this
        self.on_name: Callable[[Path], None] | None = None  # called before a directory entry changes
        self.least_torn_bytes = 0
        self._cut_after: int | None = None
        self._dead = False

    # Fault injection

    def step(self, operation: str, path: Path) -> None:
        """Count an operation that is about to run, and inject any fault that is due."""
        self.steps += 1
        if self._cut_after is not None:
            self._cut_after -= 1
            if self._cut_after < 0:
                self._dead = True
        if self._dead:
            raise PowerLoss
        if operation == "name" and self.on_name is not None:
            self.on_name(path)
        if self.on_step is not None:
            self.on_step(operation, path)

    def tears(self, path: Path, size_bytes: int) -> bool:
        """Return whether the power fails during this write, and mark the disk as dead if so."""
        told = self.on_log_write
        if told is None or path.parent.name != _LOG or size_bytes < self.least_torn_bytes:
            return False
        self.on_log_write, self._dead = None, True
        told()
        return True

    @property
    def dead(self) -> bool:
        """Whether the disk rejects all further operations because its process has died."""
        return self._dead

    @property
    def dies_now(self) -> bool:
        """Whether the process dies during the current operation."""
        return self._cut_after == -1

    def coin(self) -> bool:
        """Return True with probability 0.5."""
        return self.rng.random() < 0.5

    def cut_after(self, steps: int | None) -> None:
        """Let the disk die after ``steps`` more operations. None cancels this."""
        self._cut_after, self._dead = steps, False

    def end(self) -> None:
        """Reject all further operations: the process is dead, although the simulation may still run its code."""
        self._cut_after, self._dead = None, True

    def restart(self, *, power_lost: bool) -> None:
        """Prepare the disk for a new process. After a power loss, unsynced data may be lost."""
        self._cut_after, self._dead = None, False
        self.false_start = self.on_log_write = self.on_name = None
        self._held = set()  # a new set, so that a dead process cannot release its successor's lock
        if power_lost:
            share = self.rng.choice((0.0, 0.5, 0.9, 1.0))
            self.root.lose_power(lambda: self.rng.random() < share)

    def wipe(self) -> None:
        """Replace the disk with an empty one."""
        self.root = Folder()

    def room(self, wanted_bytes: int) -> int:
        """Return how many of ``wanted_bytes`` fit on the disk."""
        if self.capacity_bytes is None:
            return wanted_bytes
        return max(0, min(wanted_bytes, self.capacity_bytes - self.root.size_bytes()))

    def would_survive(self, path: Path, offset: int) -> bool:
        """Return whether the file's name and its data at ``offset`` would survive a power loss now."""
        node: Node | None = self.root
        for part in path.parts[1:]:
            if not isinstance(node, Folder) or any(part in change for change in node.unsynced):
                return False
            node = node.durable.get(part)
        return isinstance(node, Inode) and node.is_durable(offset)

    def durable_bytes(self, path: Path) -> bytes | None:
        """Return the durable contents of a file, or None if its name is not durable."""
        node: Node | None = self.root
        for part in path.parts[1:]:
            node = node.durable.get(part) if isinstance(node, Folder) else None
        return bytes(node.durable) if isinstance(node, Inode) else None

    def inodes(self, path: Path) -> Iterator[tuple[Path, Inode]]:
        """Yield every file below a directory, sorted by name."""
        node = self.find(path)
        if isinstance(node, Folder):
            for name in sorted(node.names):
                yield from self.inodes(path / name)
        elif node is not None:
            yield path, node

    # Path lookup

    def find(self, path: Path) -> Node | None:
        """Return the file or directory at ``path``, or None if there is none."""
        node: Node | None = self.root
        for part in path.parts[1:]:
            if not isinstance(node, Folder):
                return None
            node = node.names.get(part)
        return node

    def folder(self, path: Path) -> Folder:
        """Return the directory at ``path``. Raises ``FileNotFoundError`` or ``NotADirectoryError`` otherwise."""
        node = self.find(path)
        if node is None:
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), str(path))
        if not isinstance(node, Folder):
            raise NotADirectoryError(errno.ENOTDIR, os.strerror(errno.ENOTDIR), str(path))
        return node

    def add(self, path: Path, node: Node) -> None:
        """Add a directory entry without making it durable."""
        self.folder(path.parent).change({path.name: node})

    # The Disk interface

    def make_directory(self, path: Path) -> None:
        self.step("name", path)
        folder = self.root
        for part in path.parts[1:]:
            found = folder.names.get(part)
            if found is None:
                found = Folder()
                folder.change({part: found})
                folder.sync()
            if not isinstance(found, Folder):
                raise NotADirectoryError(errno.ENOTDIR, os.strerror(errno.ENOTDIR), str(path))
            folder = found

    def list_directory(self, path: Path) -> list[str]:
        return sorted(self.folder(path).names)

    def create(self, path: Path) -> DiskFile:
        self.step("name", path)
        folder = self.folder(path.parent)
        if path.name in folder.names:
            raise FileExistsError(errno.EEXIST, os.strerror(errno.EEXIST), str(path))
        inode = Inode()
        folder.change({path.name: inode})
        return SimFile(self, path, inode)

    def open(self, path: Path) -> DiskFile:
        self.step("open", path)
        node = self.find(path)
        if node is None:
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), str(path))
        if isinstance(node, Folder):
            raise IsADirectoryError(errno.EISDIR, os.strerror(errno.EISDIR), str(path))
        return SimFile(self, path, node)

    def rename(self, source: Path, target: Path) -> None:
        self.step("name", target)
        folder = self.folder(source.parent)
        node = folder.names.get(source.name)
        if node is None:
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), str(source))
        if isinstance(node, Folder) and self.find(target) is not None:
            raise OSError(errno.ENOTEMPTY, os.strerror(errno.ENOTEMPTY), str(target))
        if source.parent == target.parent:
            folder.change({source.name: None, target.name: node})
        else:
            self.folder(target.parent).change({target.name: node})
            folder.change({source.name: None})

    def remove(self, path: Path) -> None:
        self.step("name", path)
        folder = self.folder(path.parent)
        if path.name not in folder.names:
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), str(path))
        folder.change({path.name: None})

    def remove_tree(self, path: Path) -> None:
        node = self.find(path)
        if isinstance(node, Folder):
            for name in sorted(node.names):
                self.remove_tree(path / name)
        if node is not None:
            self.remove(path)

    def sync_directory(self, path: Path) -> None:
        self.step("sync", path)
        self.folder(path).sync()

    def lock_directory(self, path: Path) -> DirectoryLock:
        self.folder(path)
        if path in self._held:
            raise DirectoryInUse(f"{path} is in use")
        self._held.add(path)
        return SimLock(self._held, path)

    def random_u64(self) -> int:
        return self.rng.getrandbits(64)

    def yield_cpu(self) -> None:
        pass


def _overwrite(image: bytearray, offset: int, data: bytes) -> None:
    if len(image) < offset:
        image.extend(bytes(offset - len(image)))
    image[offset : offset + len(data)] = data


def _apply(names: dict[str, Node], change: dict[str, Node | None]) -> None:
    for name, node in change.items():
        if node is None:
            names.pop(name, None)
        else:
            names[name] = node
