"""The sources of sparse volumes, and the operations on files that `pipeline` needs to copy them.

Each blocking call opens its file itself. A thread outlives a cancelled task, and must not be left with a descriptor
number that has been reused for another file.
"""

import asyncio
import contextlib
import errno
import fcntl
import os
from collections.abc import Callable, Iterable, Iterator, Mapping
from pathlib import Path
from typing import Final, Protocol, Self

from plasmacloud.base.files.free_space import Fullness, measure
from plasmacloud.base.units import format_size
from plasmacloud.vmc.storage.shared.chunks import joined, sparse_parts, write_at
from plasmacloud.vmc.storage.shared.images.protocol import READ_BYTES, Extent, NoSpace
from plasmacloud.vmc.storage.shared.page_cache import DropBehind

SYNC_BYTES: Final = 64 << 20
"""A copy syncs this often, because syncing gigabytes at once would stall the guests."""
_FICLONE: Final = 0x40049409
_NO_REFLINKS: Final = (errno.EOPNOTSUPP, errno.ENOTTY, errno.EXDEV, errno.EINVAL, errno.ENOSYS)


class VolumeSource(Protocol):
    """Volumes that can be read, by name."""

    @property
    def sizes(self) -> Mapping[str, int]: ...

    @property
    def incremental(self) -> frozenset[str]:
        """The volumes whose changed extents are known."""

    async def extents(self, volume: str, *, changed: bool = False) -> list[Extent]:
        """Return the sorted extents that have changed, or by default those that may contain anything but zeros."""

    async def read(self, volume: str, offset: int, length: int) -> bytes: ...


class ExportSource(VolumeSource, Protocol):
    """Volumes whose bad blocks read as zeros. ``bad_ranges`` lists those blocks once the volume has been read."""

    bad_ranges: dict[str, list[Extent]]
    unverified: tuple[str, ...]


class Verifier(Protocol):
    """Reads the files of snapshots and images, and repairs their damage. `StoredFiles` implements this."""

    async def clone(self, path: Path, target: Path, size_bytes: int, progress: "CopyProgress") -> None: ...
    async def admit(self, path: Path) -> None: ...
    def extents(self, path: Path) -> Iterator[Extent]: ...
    def read_blocks(self, path: Path, offset: int, length: int) -> tuple[bytes, bytes]: ...
    def read(self, path: Path, offset: int, length: int) -> bytes: ...


class FileSource:
    """Volumes in local files. Raises `OSError`, also when a file is replaced while it is being read."""

    def __init__(self, paths: Mapping[str, Path], verifier: Verifier | None = None) -> None:
        statuses = {volume: path.stat() for volume, path in paths.items()}
        self.sizes = {volume: status.st_size for volume, status in statuses.items()}
        self.incremental = frozenset[str]()
        self._inodes = {volume: status.st_ino for volume, status in statuses.items()}
        self._paths = paths
        self._verifier = verifier
        self._caches: dict[str, DropBehind] = {}

    @contextlib.contextmanager
    def uncached(self) -> Iterator[Self]:
        """Keep what the block reads from filling the page cache."""
        with contextlib.ExitStack() as stack:
            for volume, path in self._paths.items():
                self._caches[volume] = DropBehind(stack.enter_context(path.open("rb", buffering=0)))
                stack.callback(self._caches[volume].close)
            yield self

    async def extents(self, volume: str, *, changed: bool = False) -> list[Extent]:
        if self._verifier is not None:
            return await asyncio.to_thread(joined, self._verifier.extents(self._paths[volume]))
        return await asyncio.to_thread(data_extents, self._paths[volume], self.sizes[volume])

    async def read(self, volume: str, offset: int, length: int) -> bytes:
        return (await asyncio.to_thread(self._read, volume, offset, length, False))[0]

    async def read_blocks(self, volume: str, offset: int, length: int) -> tuple[bytes, bytes]:
        """Return blocks with their CRCs, even if they are bad."""
        return await asyncio.to_thread(self._read, volume, offset, length, True)

    def _read(self, volume: str, offset: int, length: int, with_crcs: bool) -> tuple[bytes, bytes]:
        path, crcs = self._paths[volume], b""
        if cache := self._caches.get(volume):
            cache.visit(offset, length)
        if self._verifier is not None and with_crcs:
            data, crcs = self._verifier.read_blocks(path, offset, length)
        elif self._verifier is not None:
            data = self._verifier.read(path, offset, length)
        else:
            with path.open("rb") as file:
                file.seek(offset)
                data = file.read(length)
        status = path.stat()
        if len(data) != length or status.st_size < offset + length or status.st_ino != self._inodes[volume]:
            raise OSError(errno.ESTALE, "the file was replaced while it was being read")
        return data, crcs


class CopyProgress:
    """Counts the bytes of one or more copies, and calls ``changed`` after each step."""

    def __init__(self, changed: Callable[["CopyProgress"], None] = lambda _: None) -> None:
        self.done_bytes = 0
        self.total_bytes = 0
        self._changed = changed

    @property
    def percent(self) -> int:
        return self.done_bytes * 100 // self.total_bytes

    def advance(self, size_bytes: int) -> None:
        self.done_bytes += size_bytes
        self._changed(self)


def data_extents(path: Path, size_bytes: int) -> list[Extent]:
    """Return the extents of a file that are not holes. Blocks."""
    extents, position = [], 0
    with path.open("rb", buffering=0) as file:
        try:
            while (start := file.seek(position, os.SEEK_DATA)) < size_bytes:
                position = min(file.seek(start, os.SEEK_HOLE), size_bytes)
                extents.append((start, position - start))
        except OSError as error:
            if error.errno != errno.ENXIO:  # The rest of the file is a hole.
                raise
    return extents


def split_extents(extents: Iterable[Extent], most_bytes: int = READ_BYTES) -> Iterator[Extent]:
    """Cut extents into pieces of at most ``most_bytes``."""
    for offset, length in extents:
        for start in range(offset, offset + length, most_bytes):
            yield start, min(most_bytes, offset + length - start)


def reflink(source: Path, target: Path) -> bool:
    """Make ``target`` share the blocks of ``source``. Without reflinks, leave it empty and return False. Blocks."""
    with source.open("rb") as reader, target.open("wb") as writer:
        try:
            fcntl.ioctl(writer.fileno(), _FICLONE, reader.fileno())
        except OSError as error:
            if error.errno not in _NO_REFLINKS:
                raise
            return False
    return True


def check_space(directory: Path, size_bytes: int, subject: str = "the copy") -> None:
    """Raise `NoSpace` unless ``size_bytes`` fit below the level at which a drive gets no new copies."""
    space = measure(directory)
    if size_bytes > (free := space.until(Fullness.BACKFILLFULL)):
        hint = f"{format_size(space.margin(Fullness.BACKFILLFULL))} is reserved for the writes of guests"
        raise NoSpace(f"{subject} needs {format_size(size_bytes)}, but {format_size(free)} is free", hint=hint)


def write_sparse(path: Path, offset: int, data: bytes) -> None:
    """Write into a hole of an existing file, and leave out the chunks of zeros. Blocks."""
    with path.open("r+b") as file:
        for start, length, part in sparse_parts(offset, data):
            if part is not None:
                write_at(file.fileno(), start, length, part)


def create_sparse(path: Path, size_bytes: int) -> None:
    with path.open("wb") as file:
        file.truncate(size_bytes)


def sync_path(path: Path) -> None:
    """Make a file durable. Blocks."""
    with path.open("r+b") as file:
        os.fsync(file.fileno())


def finish_file(path: Path, size_bytes: int) -> None:
    """Extend a file with zeros to at least this size, and make it durable. Blocks."""
    with path.open("r+b") as file:
        file.truncate(max(size_bytes, file.seek(0, os.SEEK_END)))
        os.fsync(file.fileno())
