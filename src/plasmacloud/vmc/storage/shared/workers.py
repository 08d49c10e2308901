"""Threads for calls that may block for as long as a disk hangs.

Unlike an executor, the pool has no size limit and is not joined at exit, so a hung disk can neither starve other work
nor keep the process alive. Callers bound their own number of calls.
"""

import asyncio
import concurrent.futures
import functools
import queue
import threading
from collections.abc import Callable
from typing import Final, ParamSpec, TypeVar

from plasmacloud.base.logging import get_logger

_IDLE_S: Final = 60.0

P = ParamSpec("P")
T = TypeVar("T")
log = get_logger("pool")

_Inbox = queue.SimpleQueue[Callable[[], object]]
_idle: list[_Inbox] = []


def spawn(job: Callable[[], object]) -> None:
    """Start a job in a thread at once."""
    try:
        _idle.pop().put(job)
    except IndexError:
        inbox: _Inbox = queue.SimpleQueue()
        inbox.put(job)
        threading.Thread(target=_work, args=(inbox,), name="storage", daemon=True).start()


async def in_thread(function: Callable[P, T], *arguments: P.args, **keywords: P.kwargs) -> T:
    """Return the result of a blocking call. Cancelling the caller does not interrupt the call."""
    future: concurrent.futures.Future[T] = concurrent.futures.Future()
    future.set_running_or_notify_cancel()
    spawn(functools.partial(_fulfil, future, functools.partial(function, *arguments, **keywords)))
    return await asyncio.wrap_future(future)


def _fulfil(future: concurrent.futures.Future[T], call: Callable[[], T]) -> None:
    try:
        future.set_result(call())
    except Exception as error:  # noqa: BLE001 - the awaiting coroutine raises it
        future.set_exception(error)


def _work(inbox: _Inbox) -> None:
    while True:
        try:
            job = inbox.get(timeout=_IDLE_S)
        except queue.Empty:
            try:
                _idle.remove(inbox)
                return
            except ValueError:
                continue  # `spawn` has just chosen this thread.
        try:
            job()
        except Exception as error:
            log.error("internal error in a storage thread", exc_info=error)
        del job
        _idle.append(inbox)
