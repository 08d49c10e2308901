"""The free disk space that a service may use."""

import os
from pathlib import Path


def usable_space(path: Path) -> tuple[int, int]:
    """Return the file system's size and its usable free space, in bytes. Raises `OSError`.

    5% of the size, at most 2 GiB, is reserved for deletions and for other programs.
    """
    found = os.statvfs(path)
    size = found.f_blocks * found.f_frsize
    return size, max(0, found.f_bavail * found.f_frsize - min(size // 20, 2 << 30))
