"""Keeps temporary files from taking the space that guests need.

A temporary file may not grow into the *reserve*, which is the floor of `base.files.free_space` and as much again for
guests. Before a guest is refused space, temporary files *give way*: they are emptied, and the resync, backup or
snapshot that they belong to fails.
"""

import contextlib
import errno
import os
import threading
import weakref
from collections.abc import Callable
from pathlib import Path
from typing import Final, Protocol

from plasmacloud.base.files.free_space import Fullness, measure
from plasmacloud.base.logging import get_logger
from plasmacloud.base.units import format_size

MAX_RESERVE_BYTES: Final = 1 << 30

log = get_logger("pool")


class ReserveError(OSError):
    """Background work was refused space. This is no fault of the drive."""

    def __init__(self) -> None:
        super().__init__(errno.ENOSPC, "the remaining space is reserved for the writes of guests")


class TemporaryData(Protocol):
    def give_way(self) -> int:
        """Free the space if possible, and return its size. This may run in any thread, under any disk's write lock."""


_devices: Final = weakref.WeakKeyDictionary[TemporaryData, int]()
_registering: Final = threading.Lock()
reclaim_elsewhere: Callable[[Path], None] | None = None
"""In a server with workers, this calls `reclaim_here` in the other workers."""


def space(file: int | Path) -> tuple[int, int]:
    """Return the free bytes and the reserve of a file's file system. Raises ``OSError``."""
    measured = measure(file)
    return measured.free_bytes, 2 * measured.margin(Fullness.FULL)


def spare_bytes(file: int | Path) -> int:
    """Return the free space beyond the reserve, which may be negative. Raises ``OSError``."""
    free_bytes, reserve_bytes = space(file)
    return free_bytes - reserve_bytes


def require(file: int | Path, size_bytes: int) -> None:
    """Raise `ReserveError` unless this much data fits beside the reserve."""
    if size_bytes > spare_bytes(file):
        raise ReserveError


def allocated_bytes(descriptor: int) -> int:
    return os.fstat(descriptor).st_blocks * 512


def register(data: TemporaryData, descriptor: int) -> None:
    """Ask ``data`` to give way whenever the file system of this descriptor runs out of space."""
    device = os.fstat(descriptor).st_dev
    with _registering:
        _devices[data] = device


def reclaim(path: Path) -> None:
    """Make all temporary files on a file system give way. Raises ``OSError``."""
    reclaim_here(path)
    if reclaim_elsewhere is not None:
        with contextlib.suppress(OSError):
            reclaim_elsewhere(path)


def reclaim_here(path: Path) -> None:
    """Make the temporary files of this process give way. Raises ``OSError``."""
    device, freed_bytes = path.stat().st_dev, 0
    with _registering:
        candidates = [data for data, its_device in _devices.items() if its_device == device]
    for data in candidates:
        with contextlib.suppress(OSError):
            freed_bytes += data.give_way()
    if freed_bytes:
        log.warning("the pool is nearly full; aborted background work to free space", freed=format_size(freed_bytes))


def reclaim_if_low(path: Path) -> None:
    """Reclaim space at the floor, because a sync that fails for lack of it cannot be repeated."""
    free_bytes, reserve_bytes = space(path)
    if free_bytes < reserve_bytes // 2:
        reclaim(path)
