"""Allocator tuning for servers that continuously move large buffers."""

import ctypes

_M_TRIM_THRESHOLD, _M_MMAP_THRESHOLD, _M_ARENA_MAX = -1, -3, -8


def keep_large_buffers(most_bytes: int = 64 << 20, arenas: int = 2) -> None:
    """Make glibc keep up to ``most_bytes`` of freed large buffers (``man 3 mallopt``).

    By default it returns each one to the kernel, which zeroes the pages again for the next. Other C libraries are
    unaffected.
    """
    if (mallopt := getattr(ctypes.CDLL(None), "mallopt", None)) is not None:
        mallopt(_M_MMAP_THRESHOLD, most_bytes // 4)
        mallopt(_M_TRIM_THRESHOLD, most_bytes)
        mallopt(_M_ARENA_MAX, arenas)
