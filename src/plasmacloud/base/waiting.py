"""Polling with a deadline, and exponential backoff.

Poll only what cannot send a notification. To wait for the store, use a watch or a `Mirror`.
"""

import asyncio
import contextlib
import time
from collections.abc import Awaitable, Callable
from typing import Final, Self, TypeVar

T = TypeVar("T")
_MAX_DOUBLINGS: Final = 64
"""This keeps the power from overflowing during a long outage."""


class Polling:
    """Repeats the body of an ``async for`` loop, with pauses of ``every_s``, until ``timeout_s`` has passed.

    The body runs at least once, and after every pause. It is never interrupted, so it must limit its own duration.
    The loop's ``else`` clause runs on timeout. ``now`` is a monotonic clock in seconds.
    """

    def __init__(self, timeout_s: float, every_s: float, now: Callable[[], float] = time.monotonic) -> None:
        self._now = now
        self._deadline_s = now() + timeout_s
        self._every_s = every_s
        self._is_first = True

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> None:
        if self._is_first:
            self._is_first = False
        elif self._now() >= self._deadline_s:
            raise StopAsyncIteration
        else:
            await asyncio.sleep(self._every_s)


async def wait_until(condition: Callable[[], Awaitable[T]], timeout_s: float, every_s: float = 0.2) -> T:
    """Poll ``condition`` until its result is true, and return the last result, which is false after a timeout."""
    async for _ in Polling(timeout_s, every_s):
        if result := await condition():
            break
    return result


async def wait_for_event(event: asyncio.Event, timeout_s: float | None) -> None:
    """Return when the event is set, or after ``timeout_s`` unless that is None."""
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(timeout_s):
            await event.wait()


def until_tick_s(period_s: float) -> float:
    """Return the time until the next multiple of a period.

    Waking up is most of an idle process's cost, and periodic tasks that sleep for this time wake up together.
    """
    left_s = -asyncio.get_running_loop().time() % period_s
    return left_s if left_s > period_s / 20 else left_s + period_s  # A timer may fire slightly early.


def backoff_s(doublings: int, first_s: float, longest_s: float) -> float:
    """Return ``first_s`` doubled that many times, but at most ``longest_s``. A negative count is treated as zero."""
    return min(longest_s, first_s * 2.0 ** min(max(0, doublings), _MAX_DOUBLINGS))
