"""The undo log of one file: the data needed to restore the file to its state at the last sync."""

import errno
import os
import stat
from bisect import bisect_left, bisect_right
from collections.abc import Iterator
from typing import Final

from plasmacloud.sandbox.disks.unsynced import Patch

_CHUNK_BYTES: Final = 1 << 20


class Ranges:
    """A set of byte ranges, each from its start up to but not including its end."""

    def __init__(self) -> None:
        self._starts: list[int] = []
        self._ends: list[int] = []

    def __iter__(self) -> Iterator[tuple[int, int]]:
        return zip(self._starts, self._ends, strict=True)

    def add(self, start: int, end: int) -> list[tuple[int, int]]:
        """Add a range, and return the parts of it that were not in the set."""
        if start >= end:
            return []
        first, last = bisect_left(self._ends, start), bisect_right(self._starts, end)
        edges = zip([start, *self._ends[first:last]], [*self._starts[first:last], end], strict=True)
        added = [(low, high) for low, high in edges if low < high]
        if first < last:
            start, end = min(start, self._starts[first]), max(end, self._ends[last - 1])
        self._starts[first:last], self._ends[first:last] = [start], [end]
        return added

    def bytes_below(self, limit: int) -> int:
        """Return how many bytes of the set lie below this offset."""
        return sum(max(0, min(end, limit) - start) for start, end in self)


class UndoLog:
    """The undo log of one file, from its first change after a sync until the next sync. Methods may raise `OSError`.

    The log holds a descriptor, so it follows the file through renames.
    """

    def __init__(self, path: str) -> None:
        self._fd = os.open(path, os.O_RDONLY)
        os.posix_fadvise(self._fd, 0, 0, os.POSIX_FADV_RANDOM)
        self._synced_size = os.fstat(self._fd).st_size
        self._covered = Ranges()
        self._written = Ranges()
        self._old: list[Patch] = []
        self._saved_bytes = 0
        self.link = f"/proc/self/fd/{self._fd}"

    @property
    def deleted(self) -> bool:
        return os.fstat(self._fd).st_nlink == 0

    def before_write(self, start: int, end: int, *, limit_bytes: int) -> bool:
        """As `before_erase`, for a range whose new bytes count as dropped if the power is cut."""
        self._written.add(start, end)
        return self.before_erase(start, end, limit_bytes=limit_bytes)

    def before_erase(self, start: int, end: int, *, limit_bytes: int) -> bool:
        """Save the synced bytes of a range that is about to change.

        Returns False if the log would grow beyond ``limit_bytes``. The log is then incomplete and must be closed.
        """
        for low, high in self._covered.add(start, min(end, self._synced_size)):
            for at, size in _allocated(self._fd, low, high):
                self._saved_bytes += size
                if self._saved_bytes > limit_bytes:
                    return False
                self._old.append(Patch(at, os.pread(self._fd, size, at)))
        return True

    def roll_back(self) -> int:
        """Restore the synced contents and size, and return how many written bytes that dropped."""
        status = os.fstat(self._fd)
        fd = self._open_for_writing(status.st_mode)
        try:
            os.ftruncate(fd, self._synced_size)
            restored = Ranges()
            for patch in self._old:
                restored.add(patch.at, patch.at + len(patch.data))
                os.pwrite(fd, patch.data, patch.at)
            for start, end in self._covered:
                for low, high in restored.add(start, end):  # What was not saved was a hole.
                    for at, size in _allocated(self._fd, low, high):
                        os.pwrite(fd, bytes(size), at)
        finally:
            os.close(fd)
        return self._written.bytes_below(status.st_size)

    def close(self) -> None:
        os.close(self._fd)

    def _open_for_writing(self, mode: int) -> int:
        if mode & stat.S_IWUSR:
            return os.open(self.link, os.O_WRONLY)
        os.fchmod(self._fd, mode | stat.S_IWUSR)  # The program made the file read-only after writing it.
        try:
            return os.open(self.link, os.O_WRONLY)
        finally:
            os.fchmod(self._fd, mode)


def _allocated(fd: int, start: int, end: int) -> Iterator[tuple[int, int]]:
    """Yield the offset and size of the pieces of a range that are not holes."""
    while start < end:
        try:
            start = os.lseek(fd, start, os.SEEK_DATA)
        except OSError as error:
            if error.errno == errno.ENXIO:
                return
            raise
        size = min(end - start, _CHUNK_BYTES)
        if size > 0:
            yield start, size
        start += _CHUNK_BYTES
