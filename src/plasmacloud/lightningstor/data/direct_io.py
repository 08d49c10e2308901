"""Direct I/O for pieces of up to one stripe, where the file system allows it (``man 2 open``, O_DIRECT).

It is cheaper than filling the page cache, leaves the cache to guests, and lets a scrub read the disk itself. All
functions raise `OSError`.
"""

import errno
import os
import threading
from collections.abc import Sequence

from plasmacloud.base.files.uncached import directly
from plasmacloud.base.memory.aligned import BLOCK_BYTES, huge_pages, is_aligned, padded
from plasmacloud.lightningstor.data.stripes import STRIPE_BYTES

_MOST_VECTORS = 512
"""A safe margin below Linux's limit of 1024 (``man 2 writev``)."""


class _Aligned(threading.local):
    def __init__(self) -> None:
        self.buffer = memoryview(huge_pages(STRIPE_BYTES))


_own = _Aligned()


def write_direct(descriptor: int, start: int, pieces: Sequence[bytes | memoryview]) -> None:
    """Write pieces consecutively, each zero-`padded`. For an aligned piece, only a partial last block is copied."""
    buffer, used, vectors = _own.buffer, 0, list[memoryview]()
    for data in pieces:
        piece = memoryview(data)
        cut = len(piece) - len(piece) % BLOCK_BYTES if is_aligned(piece) else 0
        end = used + len(piece) - cut
        if end > len(buffer) or len(vectors) >= _MOST_VECTORS:
            start += _write_all(descriptor, start, vectors)
            used, end, vectors = 0, end - used, []
        buffer[used:end], buffer[end : padded(end)] = piece[cut:], bytes(padded(end) - end)
        vectors += filter(None, (piece[:cut], buffer[used : padded(end)]))
        used = padded(end)
    _write_all(descriptor, start, vectors)


def read_direct(path: str, start: int = 0, length: int = STRIPE_BYTES) -> bytes:
    """Read ``length`` bytes at ``start``, or fewer at the end of the file."""
    descriptor, buffer = os.open(path, os.O_RDONLY), _own.buffer[: padded(length)]
    try:
        return bytes(buffer[: min(length, directly(descriptor, lambda: os.preadv(descriptor, [buffer], start)))])
    finally:
        os.close(descriptor)


def _write_all(descriptor: int, start: int, vectors: list[memoryview]) -> int:
    length = sum(map(len, vectors))
    if directly(descriptor, lambda: os.pwritev(descriptor, vectors, start)) < length:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
    return length
