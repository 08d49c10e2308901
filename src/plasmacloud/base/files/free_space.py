"""How much of a disk a service may still fill."""

import os
from pathlib import Path


def usable_space(path: Path) -> tuple[int, int]:
    """Size, and what may be used: a twentieth, 2 GiB at most, stays free for deleting and for others. Raises
    `OSError`."""
    found = os.statvfs(path)
    size = found.f_blocks * found.f_frsize
    return size, max(0, found.f_bavail * found.f_frsize - min(size // 20, 2 << 30))
