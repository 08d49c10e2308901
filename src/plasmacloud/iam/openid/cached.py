"""A cache for provider documents that bounds the request rate, however many logins or bad tokens arrive."""

import asyncio
import time
from collections.abc import Callable, Coroutine
from typing import Any, Final, Generic, TypeVar

MAX_AGE_S: Final = 3600.0
COOLDOWN_S: Final = 30.0
"""The minimum interval between forced refreshes."""
FAILURE_S: Final = 3.0
"""How long a failed load is cached."""

T = TypeVar("T")


class Cached(Generic[T]):
    """A cached value whose concurrent readers share one call of ``load``. ``clock`` returns seconds."""

    def __init__(self, load: Callable[[], Coroutine[Any, Any, T]], clock: Callable[[], float] = time.monotonic) -> None:
        self._load = load
        self._clock = clock
        self._asked_s = 0.0
        self._refreshed_s = -COOLDOWN_S
        self._task: asyncio.Task[T] | None = None

    async def get(self, *, refresh: bool = False) -> T:
        """Return the value, or raise the error of ``load``. Set ``refresh`` if the last value was incomplete."""
        if self._task is None or self._is_due(self._task, refresh):
            self._asked_s = self._clock()
            self._refreshed_s = self._asked_s if refresh else self._refreshed_s
            self._task = asyncio.ensure_future(self._load())
        await asyncio.wait([self._task])
        return self._task.result()

    def _is_due(self, task: "asyncio.Task[T]", refresh: bool) -> bool:
        if not task.done():
            return False
        if refresh and self._clock() - self._refreshed_s >= COOLDOWN_S:
            return True
        failed = task.cancelled() or task.exception() is not None
        return self._clock() - self._asked_s >= (FAILURE_S if failed else MAX_AGE_S)
