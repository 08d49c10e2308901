"""Reads and writes megabytes past the page cache, where the file system allows it (``man 2 open``, O_DIRECT).

Allocating the cache's pages is most of the cost of a buffered copy, and displaces the data of guests. A direct write is
not durable until the file is synced. All functions raise `OSError`.
"""

import errno
import fcntl
import os
from collections.abc import Callable
from pathlib import Path
from typing import Final

from plasmacloud.base.memory.aligned import BLOCK_BYTES, aligned_buffer, padded

DIRECT_BYTES: Final = 1 << 20
"""Less data goes through the cache, because each direct transfer waits for the drive."""


def directly(descriptor: int, transfer: Callable[[], int]) -> int:
    """Call ``transfer`` in direct mode, or else in buffered mode. The descriptor stays in that mode."""
    try:
        fcntl.fcntl(descriptor, fcntl.F_SETFL, os.O_DIRECT)
        return transfer()
    except OSError as error:
        if error.errno != errno.EINVAL:
            raise
    fcntl.fcntl(descriptor, fcntl.F_SETFL, 0)
    return transfer()


def write_uncached(descriptor: int, offset: int, data: bytes | memoryview) -> None:
    """Write data while no other thread reads or writes the descriptor. Unaligned data goes through the cache."""
    view, written = memoryview(data), 0
    if len(view) >= DIRECT_BYTES and not offset % BLOCK_BYTES:
        buffer = aligned_buffer(len(view) - len(view) % BLOCK_BYTES)
        buffer[:] = view[: len(buffer)]
        written = _directly_once(descriptor, lambda: os.pwrite(descriptor, buffer, offset))
    while written < len(view):
        written += os.pwrite(descriptor, view[written:], offset + written)


def read_file_uncached(path: Path) -> bytes:
    """Return the content of a file. That of a large one comes from the drive."""
    with path.open("rb", buffering=0) as file:
        if (size_bytes := os.fstat(descriptor := file.fileno()).st_size) >= DIRECT_BYTES:
            buffer = aligned_buffer(padded(size_bytes + 1))  # The size may be outdated on a share.
            if _directly_once(descriptor, lambda: os.preadv(descriptor, [buffer], 0)) == size_bytes:
                return bytes(buffer[:size_bytes])
        return file.read()


def _directly_once(descriptor: int, transfer: Callable[[], int]) -> int:
    try:
        return directly(descriptor, transfer)
    finally:
        fcntl.fcntl(descriptor, fcntl.F_SETFL, 0)
