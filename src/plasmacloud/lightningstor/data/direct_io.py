"""Files of up to a stripe, past the page cache where the file system allows that (``man 2 open``, O_DIRECT).

That costs less than filling the cache, leaves it to guests, and lets a scrub see the disk itself. Raises `OSError`.
"""

import errno
import fcntl
import mmap
import os
import threading
from collections.abc import Callable
from pathlib import Path

from plasmacloud.lightningstor.data.stripes import STRIPE_BYTES

_BLOCK_BYTES = 4096


class _Aligned(threading.local):
    def __init__(self) -> None:
        self.buffer = memoryview(mmap.mmap(-1, STRIPE_BYTES, mmap.MAP_PRIVATE))


_own = _Aligned()


def write_direct(descriptor: int, data: bytes | memoryview) -> None:
    """All of a new file."""
    padded = _own.buffer[: -(-len(data) // _BLOCK_BYTES) * _BLOCK_BYTES]
    padded[: len(data)], padded[len(data) :] = data, bytes(len(padded) - len(data))
    if _directly(descriptor, lambda: os.pwrite(descriptor, padded, 0)) < len(data):
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
    if len(padded) > len(data):
        os.ftruncate(descriptor, len(data))


def read_direct(path: Path) -> bytes:
    """All of it."""
    with path.open("rb", buffering=0) as file:
        padded = _own.buffer[: -(-os.fstat(file.fileno()).st_size // _BLOCK_BYTES) * _BLOCK_BYTES]
        return bytes(padded[: _directly(file.fileno(), lambda: os.preadv(file.fileno(), [padded], 0))])


def _directly(descriptor: int, transfer: Callable[[], int]) -> int:
    try:
        fcntl.fcntl(descriptor, fcntl.F_SETFL, os.O_DIRECT)
        return transfer()
    except OSError as error:
        if error.errno != errno.EINVAL:
            raise
    fcntl.fcntl(descriptor, fcntl.F_SETFL, 0)
    return transfer()
