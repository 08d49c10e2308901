"""The space policy, which every role applies to the file systems that it writes to.

A level depends only on what the kernel reports, so roles that share a file system agree without talking to each other.
The last part of a file system is the *floor*. It belongs to the store, without which nothing could be deleted.
"""

import os
from enum import IntEnum
from pathlib import Path
from typing import Final, NamedTuple

SHARED_COMPUTER: Final = "PLASMA_SHARED_COMPUTER"
"""Tests and local clouds set this variable, because a workstation's drive is mostly filled by other programs."""
_SHARED_CAPACITY_BYTES: Final = 25 << 30
_HYSTERESIS: Final = 1.1


class Fullness(IntEnum):
    """The levels, which are named as in Ceph. Each includes the effects of the lower ones."""

    OK = 0
    NEARFULL = 1  # The status warns, and data moves away.
    BACKFILLFULL = 2  # No new replica or copy is placed here.
    FULL = 3  # Only the store allocates space.

    def describe(self, drive: str) -> str:
        """Return a warning in words that follow the name of a machine."""
        if self is Fullness.FULL:
            return f"has a full drive, {drive}, on which data cannot grow"
        return f"has a nearly full drive, {drive}" + ", which gets no new replicas" * (self is Fullness.BACKFILLFULL)


FREE_SHARES: Final = {Fullness.NEARFULL: 0.15, Fullness.BACKFILLFULL: 0.04, Fullness.FULL: 0.02}
_MAX_MARGIN_BYTES: Final = {Fullness.BACKFILLFULL: 5 << 30, Fullness.FULL: 1 << 30}
"""The levels that refuse work have a cap, because a few percent of a large drive are hundreds of gigabytes."""


class Space(NamedTuple):
    """The size of a file system, and the space that is available to unprivileged users."""

    total_bytes: int
    free_bytes: int

    def margin(self, level: Fullness) -> int:
        """Return the free space below which the file system is at a level."""
        capacity = self.total_bytes
        if os.environ.get(SHARED_COMPUTER):
            capacity = min(capacity, _SHARED_CAPACITY_BYTES)
        margin = int(capacity * FREE_SHARES[level])
        return min(margin, _MAX_MARGIN_BYTES.get(level, margin))

    def until(self, level: Fullness) -> int:
        """Return how many more bytes fit before a level is reached."""
        return max(0, self.free_bytes - self.margin(level))

    def level(self, previous: Fullness = Fullness.OK) -> Fullness:
        """Return the level. A ``previous`` one ends only with a tenth more free space, so that reports do not flap.

        The last level is reported a tenth early, because writers stop just short of the floor.
        """
        reached = (
            level
            for level in FREE_SHARES
            if self.free_bytes < self.margin(level) * _HYSTERESIS ** ((level <= previous) + (level is Fullness.FULL))
        )
        return max(reached, default=Fullness.OK)


def measure(file: int | Path) -> Space:
    """Return the space of a file's file system. Raises `OSError`."""
    status = os.statvfs(file)
    return Space(status.f_blocks * status.f_frsize, status.f_bavail * status.f_frsize)


def usable_space(path: Path) -> tuple[int, int]:
    """Return the file system's size and its free space above the floor, in bytes. Raises `OSError`."""
    space = measure(path)
    return space.total_bytes, space.until(Fullness.FULL)


def mount_point(path: Path) -> Path:
    """Return the directory at which a path's file system is mounted."""
    path = path.resolve()
    return next((each for each in (path, *path.parents) if os.path.ismount(each)), path)
