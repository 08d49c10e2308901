"""Waiting for a condition that is re-evaluated whenever an observer signals a change."""

import asyncio
from collections.abc import Callable


class ChangeSignal:
    """A change signal with one notifier and any number of waiters."""

    def __init__(self) -> None:
        self._changed = asyncio.Event()

    def notify(self) -> None:
        """Wake all waiters."""
        self._changed.set()

    async def until(self, condition: Callable[[], bool], *, timeout: float) -> bool:
        """Wait until ``condition`` holds; return False after ``timeout`` seconds. Its exceptions propagate."""
        try:
            async with asyncio.timeout(timeout):
                while not condition():
                    self._changed.clear()
                    await self._changed.wait()
        except TimeoutError:
            return False
        return True


def observer_started(task: asyncio.Task[None] | None) -> bool:
    """Return whether the observer task was started. Re-raise its exception if it failed, as waiting is then futile."""
    if task is not None and task.done():
        task.result()
    return task is not None
