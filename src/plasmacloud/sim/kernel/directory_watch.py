"""The substitute for `plasmacloud.base.files.directory_watch`. It reports only changes of the entries."""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Iterator
from pathlib import Path

from plasmacloud.base.waiting import wait_for_event
from plasmacloud.sim.kernel.drive import Inode
from plasmacloud.sim.kernel.threads import current_process


@contextlib.contextmanager
def watch_directories(*directories: Path) -> Iterator[Callable[..., Awaitable[None]]]:
    process, loop, changed = current_process(), asyncio.get_running_loop(), asyncio.Event()
    drive, paths = process.machine.drive, set(map(str, directories))

    def notice(directory: Inode) -> None:
        if process.is_alive and any(drive.find(path) is directory for path in paths):
            loop.call_soon_threadsafe(changed.set)

    async def wait(timeout_s: float, *further: Path) -> None:
        paths.update(map(str, further))
        await wait_for_event(changed, timeout_s)
        changed.clear()

    drive.watches.append(notice)
    try:
        yield wait
    finally:
        drive.watches.remove(notice)
