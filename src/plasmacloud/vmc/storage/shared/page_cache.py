"""Keeps background work from pushing the guests' data out of the page cache."""

import collections
import contextlib
import ctypes
import mmap
import os
import re
import threading
from typing import Final, Protocol

_WINDOW_BYTES: Final = 32 << 20
"""The unit of tracking. The kernel reads ahead by less than this."""
_SHORT_BYTES: Final = 64 << 10
"""Shorter accesses are ignored, because tracking scattered blocks would cost more than reading them."""
_UNCACHED: Final = re.compile(rb"\x00+")

_libc: Final = ctypes.CDLL(None)
_libc.mmap.restype = ctypes.c_ssize_t
_libc.mmap.argtypes = (ctypes.c_void_p, ctypes.c_size_t, ctypes.c_int, ctypes.c_int, ctypes.c_int, ctypes.c_int64)
_libc.mincore.argtypes = (ctypes.c_void_p, ctypes.c_size_t, ctypes.c_char_p)
_libc.munmap.argtypes = (ctypes.c_void_p, ctypes.c_size_t)


class _File(Protocol):
    def fileno(self) -> int: ...


def cached_pages(descriptor: int, offset: int, length: int) -> bytes:
    """Return one byte for each page of a range, which is 0 unless the page is known to be cached."""
    pages = ctypes.create_string_buffer(-(-length // mmap.PAGESIZE))
    if (address := _libc.mmap(None, length, mmap.PROT_READ, mmap.MAP_SHARED, descriptor, offset)) != -1:
        _libc.mincore(address, length, pages)
        _libc.munmap(address, length)
    return pages.raw


class DropBehind:
    """Evicts the pages that concurrent ascending ``passes`` over a file bring into the cache, and keeps all others.

    The methods never raise ``OSError``. They may wait for the drive, so the caller should hold no write lock.
    """

    def __init__(self, file: _File, passes: int = 1) -> None:
        self._file, self._capacity = file, 2 * passes
        self._lock = threading.Lock()
        self._before: dict[int, bytes] = {}  # by window in use, least recent first: what was cached before the pass
        # The first advice only starts the writeback of a dirty page, so it is repeated for the latest windows.
        self._behind: collections.deque[tuple[int, bytes]] = collections.deque(maxlen=3)

    def visit(self, offset: int, length: int) -> None:
        """Announce a read or a write of at most 32 MiB, before it happens."""
        if length < _SHORT_BYTES:
            return
        with self._lock:
            for window in (offset // _WINDOW_BYTES, offset // _WINDOW_BYTES + 1):
                pages = self._before.pop(window, b"")
                self._before[window] = pages or cached_pages(self._file.fileno(), window * _WINDOW_BYTES, _WINDOW_BYTES)
        if len(self._before) > self._capacity:
            self._evict(self._capacity)

    def close(self) -> None:
        """Evict the rest. Written pages stay cached unless the file has been synced."""
        self._evict(0)

    def _evict(self, kept: int) -> None:
        with self._lock:
            left = [(window, self._before.pop(window)) for window in list(self._before)[: -kept or None]]
            descriptor, behind = self._file.fileno(), [*self._behind, *left]
            self._behind.extend(left)
        with contextlib.suppress(OSError):
            for window, pages in behind:
                for run in _UNCACHED.finditer(pages):
                    offset = window * _WINDOW_BYTES + run.start() * mmap.PAGESIZE
                    os.posix_fadvise(descriptor, offset, len(run[0]) * mmap.PAGESIZE, os.POSIX_FADV_DONTNEED)
