"""Staggered parallel attempts, as in RFC 8305 ("Happy Eyeballs").

The first of several addresses may accept a connection and never answer, or drop packets. So the next attempt starts
when the previous one fails or has taken ``STAGGER_S``; the first success cancels the others.
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from typing import TypeVar

T = TypeVar("T")
STAGGER_S = 0.25
"""The delay between connection attempts that RFC 8305 recommends."""


class AllFailed(Exception):
    """Every attempt failed. ``errors`` holds their exceptions in order."""

    def __init__(self, errors: Sequence[Exception]) -> None:
        super().__init__("; ".join(str(error) or type(error).__name__ for error in errors))
        self.errors = tuple(errors)


async def first_of(
    attempts: Sequence[Callable[[], Awaitable[T]]], discard: Callable[[T], object], *, stagger_s: float = STAGGER_S
) -> T:
    """Return the result of the first attempt that succeeds.

    ``discard`` gets results that come too late, such as a second connection. Raises `AllFailed`. An attempt must end
    soon after it is cancelled.
    """
    assert attempts, "there is nothing to try"
    left = list(attempts)
    begun: list[asyncio.Task[T]] = []
    running: set[asyncio.Task[T]] = set()
    winner: asyncio.Task[T] | None = None
    try:
        while left or running:
            if left:
                begun.append(asyncio.ensure_future(_as_coroutine(left.pop(0))))
                running.add(begun[-1])
            limit_s = stagger_s if left else None
            ended, running = await asyncio.wait(running, timeout=limit_s, return_when=asyncio.FIRST_COMPLETED)
            for task in ended:
                if _error(task) is None:
                    winner = task
                    return task.result()
        raise AllFailed([error for task in begun if (error := _error(task)) is not None])
    finally:
        losers = [task for task in begun if task is not winner]
        for task in losers:
            task.cancel()
        try:
            await asyncio.gather(*losers, return_exceptions=True)
        except asyncio.CancelledError:
            losers = begun  # The caller will not get the winner's result either.
            raise
        finally:
            for task in losers:
                if task.done() and not task.cancelled() and task.exception() is None:
                    discard(task.result())


async def _as_coroutine(attempt: Callable[[], Awaitable[T]]) -> T:
    return await attempt()


def _error(task: "asyncio.Task[T]") -> Exception | None:
    """Return the task's exception, if any. A `BaseException` such as an interrupt is re-raised."""
    if task.cancelled():
        return ConnectionAbortedError("the attempt was cancelled")
    error = task.exception()
    if error is not None and not isinstance(error, Exception):
        raise error
    return error
