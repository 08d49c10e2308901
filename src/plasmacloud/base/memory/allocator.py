"""For servers through which megabytes pass all the time."""

import ctypes

_M_TRIM_THRESHOLD, _M_MMAP_THRESHOLD, _M_ARENA_MAX = -1, -3, -8


def keep_large_buffers(most_bytes: int = 64 << 20) -> None:
    """glibc gives each large buffer back to the kernel, and has its pages zeroed again for the next (``man 3
    mallopt``). From now on it keeps up to ``most_bytes`` of them. Other libraries stay as they are."""
    if (mallopt := getattr(ctypes.CDLL(None), "mallopt", None)) is not None:
        mallopt(_M_MMAP_THRESHOLD, most_bytes // 4)
        mallopt(_M_TRIM_THRESHOLD, most_bytes)
        mallopt(_M_ARENA_MAX, 2)
