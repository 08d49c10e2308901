"""Waits for changes in directories, through inotify."""

import asyncio
import contextlib
import ctypes
import os
from collections.abc import Callable, Coroutine, Iterator
from pathlib import Path
from typing import Any, Final

from plasmacloud.base.waiting import wait_for_event

_EVENTS: Final = 0x004 | 0x008 | 0x040 | 0x080 | 0x100 | 0x200
"""A file's attributes change, a writer closes it, or it is renamed, created or deleted."""
_UNWATCHED_S: Final = 2.0
_libc: Final = ctypes.CDLL(None, use_errno=True)


@contextlib.contextmanager
def watch_directories(*directories: Path) -> Iterator[Callable[..., Coroutine[Any, Any, None]]]:
    """Yield a function that waits until something has changed since it last returned, or for a timeout.

    The kernel does not report what other machines change on NFS, so the caller must also look after a timeout. If a
    directory cannot be watched, for example at the kernel's limit, every wait is short.
    """
    changed, loop, descriptor = asyncio.Event(), asyncio.get_running_loop(), _open_watch(directories)

    async def wait(timeout_s: float, *further: Path) -> None:
        """The ``further`` directories are watched from now on, for as long as they exist."""
        for directory in further if descriptor is not None else ():
            _libc.inotify_add_watch(descriptor, os.fsencode(directory), _EVENTS)
        await wait_for_event(changed, min(timeout_s, _UNWATCHED_S) if descriptor is None else timeout_s)
        changed.clear()

    def notice(descriptor: int) -> None:
        with contextlib.suppress(BlockingIOError):
            os.read(descriptor, 1 << 16)
        changed.set()

    with contextlib.ExitStack() as stack:
        if descriptor is not None:
            stack.callback(os.close, descriptor)
            loop.add_reader(descriptor, notice, descriptor)
            stack.callback(loop.remove_reader, descriptor)
        yield wait


def _open_watch(directories: tuple[Path, ...]) -> int | None:
    descriptor: int = _libc.inotify_init1(os.O_NONBLOCK | os.O_CLOEXEC)
    if descriptor < 0:
        return None
    if all(_libc.inotify_add_watch(descriptor, os.fsencode(it), _EVENTS) >= 0 for it in directories):
        return descriptor
    os.close(descriptor)
    return None
