"""Pieces of up to a stripe, past the page cache where the file system allows that (``man 2 open``, O_DIRECT).

That costs less than filling the cache, leaves it to guests, and lets a scrub see the disk itself. Raises `OSError`.
"""

import contextlib
import errno
import fcntl
import mmap
import os
import threading
from collections.abc import Callable, Sequence

from plasmacloud.lightningstor.data.stripes import STRIPE_BYTES

_BLOCK_BYTES = 4096


class _Aligned(threading.local):
    def __init__(self) -> None:
        memory = mmap.mmap(-1, STRIPE_BYTES, mmap.MAP_PRIVATE)
        with contextlib.suppress(OSError):  # as one page it is one segment for the disk, not 512
            memory.madvise(mmap.MADV_HUGEPAGE)
        self.buffer = memoryview(memory)


_own = _Aligned()


def padded(length: int) -> int:
    """To whole blocks."""
    return -(-length // _BLOCK_BYTES) * _BLOCK_BYTES


def write_direct(descriptor: int, start: int, pieces: Sequence[bytes | memoryview]) -> None:
    """One behind the other, each `padded` with zeros."""
    buffer, used = _own.buffer, 0
    for data in pieces:
        if used + len(data) > len(buffer):
            _write_all(descriptor, start, buffer[:used])
            start, used = start + used, 0
        end = used + len(data)
        buffer[used:end], buffer[end : padded(end)] = data, bytes(padded(end) - end)
        used = padded(end)
    _write_all(descriptor, start, buffer[:used])


def read_direct(path: str, start: int = 0, length: int = STRIPE_BYTES) -> bytes:
    """Fewer bytes where the file ends."""
    descriptor, buffer = os.open(path, os.O_RDONLY), _own.buffer[: padded(length)]
    try:
        return bytes(buffer[: min(length, _directly(descriptor, lambda: os.preadv(descriptor, [buffer], start)))])
    finally:
        os.close(descriptor)


def _write_all(descriptor: int, start: int, data: memoryview) -> None:
    if _directly(descriptor, lambda: os.pwrite(descriptor, data, start)) < len(data):
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))


def _directly(descriptor: int, transfer: Callable[[], int]) -> int:
    try:
        fcntl.fcntl(descriptor, fcntl.F_SETFL, os.O_DIRECT)
        return transfer()
    except OSError as error:
        if error.errno != errno.EINVAL:
            raise
    fcntl.fcntl(descriptor, fcntl.F_SETFL, 0)
    return transfer()
