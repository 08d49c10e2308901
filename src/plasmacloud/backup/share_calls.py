"""Runs blocking calls on a backup folder, whose share may hang, without blocking anything else.

Each call has a thread of its own, which neither occupies the event loop's pool nor keeps the process from exiting, and
a deadline. While a call on a folder is overdue, further ones are refused, so hung threads do not pile up.
"""

import asyncio
import contextvars
import threading
import weakref
from collections.abc import Callable
from concurrent.futures import Executor, Future
from pathlib import Path
from typing import Any, Final, TypeVar

from plasmacloud.base.errors import StorageError
from plasmacloud.base.tasks import retrieve_exception

ANSWER_S = 120.0
_SLOWEST_BYTES_PER_S: Final = 256 << 10

T = TypeVar("T")

_running: Final = weakref.WeakKeyDictionary[asyncio.AbstractEventLoop, dict[object, tuple[Path, float]]]()
"""The folder and deadline of each call that has not returned."""


class ShareHung(StorageError):
    """A folder has not answered in time. The call may still take effect."""


class _DaemonThreads(Executor):
    def submit(self, fn: Callable[..., T], /, *args: Any, **kwargs: Any) -> Future[T]:
        def run() -> None:
            try:
                future.set_result(fn(*args, **kwargs))
            except BaseException as error:  # noqa: BLE001 - The future delivers it.
                future.set_exception(error)

        future = Future[T]()
        future.set_running_or_notify_cancel()
        threading.Thread(target=run, name="backup-folder", daemon=True).start()
        return future


async def on_share(folder: Path, work: Callable[[], T], size_bytes: int = 0, *, is_cleanup: bool = False) -> T:
    """Return the result of ``work``, which moves about ``size_bytes``. Raises `ShareHung`.

    A cleanup is begun even while the folder hangs.
    """
    loop, call = asyncio.get_running_loop(), object()
    running, timeout_s = _running.setdefault(loop, {}), ANSWER_S + size_bytes / _SLOWEST_BYTES_PER_S
    is_hung = any(path == folder and deadline_s <= loop.time() for path, deadline_s in running.values())
    if is_cleanup or not is_hung:
        running[call] = folder, loop.time() + timeout_s
        future = loop.run_in_executor(_DaemonThreads(), contextvars.copy_context().run, work)
        future.add_done_callback(lambda _: running.pop(call))
        future.add_done_callback(retrieve_exception)
        if not is_hung and (await asyncio.wait([future], timeout=timeout_s))[0]:
            return future.result()
    raise ShareHung(f"{folder} has not answered for {ANSWER_S:.0f} s", hint="check its server and its mount")
