"""Tuning of glibc's memory allocator. With another C library, these functions do nothing."""

import asyncio
import ctypes
import gc
from typing import Final

from plasmacloud.base.memory.allocator import keep_large_buffers

_LIBC: Final = ctypes.CDLL(None)
_ARENA_MAX: Final = -8
_DISABLE_HUGE_PAGES: Final = 41


def reuse_memory() -> None:
    """Keep freed arrays for the next slice of a query, which halves its CPU time.

    All threads share one arena, because `release_memory` cannot shrink the others. Huge pages are off, because the
    kernel would fill the released parts again to form them.
    """
    if hasattr(_LIBC, "malloc_trim"):
        keep_large_buffers(128 << 20)
        _LIBC.mallopt(_ARENA_MAX, 1)
        _LIBC.prctl(_DISABLE_HUGE_PAGES, *map(ctypes.c_ulong, (1, 0, 0, 0)))


async def release_memory() -> None:
    """Return freed memory to the system. Array operations create few objects, so they rarely trigger a collection."""
    gc.collect(1)
    if hasattr(_LIBC, "malloc_trim"):
        await asyncio.to_thread(_LIBC.malloc_trim, 0)
