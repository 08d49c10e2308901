"""Helpers for asyncio tasks."""

import asyncio
import collections
import contextlib
from collections.abc import AsyncIterator, Coroutine, Iterable
from typing import Any, TypeVar

T = TypeVar("T")


@contextlib.asynccontextmanager
async def in_background(*work: Coroutine[Any, Any, T]) -> AsyncIterator[list[asyncio.Task[T]]]:
    """Run the coroutines as tasks during a block. Leaving it cancels them, and ignores their exceptions."""
    tasks = [asyncio.create_task(each) for each in work]
    try:
        yield tasks
    finally:
        await cancel_all(*tasks)


async def run_until_first_ends(*work: Coroutine[Any, Any, object]) -> None:
    """Run the coroutines until one finishes, cancel the others, and propagate its exception if it raised."""
    tasks = [asyncio.create_task(each) for each in work]
    try:
        done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
    finally:
        await cancel_all(*tasks)
    for task in done:
        task.result()


async def run_all(*work: Coroutine[Any, Any, object]) -> None:
    """Run the coroutines concurrently. If one raises, cancel the others and propagate its exception unwrapped."""
    tasks = [asyncio.create_task(each) for each in work]
    try:
        await asyncio.gather(*tasks)
    finally:
        await cancel_all(*tasks)


async def finish_all(*work: Coroutine[Any, Any, T]) -> list[T]:
    """Run the coroutines concurrently, and return their results. An error is raised only once all have ended."""
    tasks = [asyncio.create_task(each) for each in work]
    await asyncio.gather(*tasks, return_exceptions=True)
    return [task.result() for task in tasks]


@contextlib.asynccontextmanager
async def overlapped(
    work: Iterable[Coroutine[Any, Any, T]] | AsyncIterator[Coroutine[Any, Any, T]], at_once: int
) -> AsyncIterator[AsyncIterator[T]]:
    """Yield the results of lazily created coroutines in order, while the next ones run. Leaving cancels those."""
    source = work if isinstance(work, AsyncIterator) else iter(work)
    running = collections.deque[asyncio.Task[T]]()

    async def results() -> AsyncIterator[T]:
        while each := await anext(source, None) if isinstance(source, AsyncIterator) else next(source, None):
            running.append(asyncio.create_task(each))
            if len(running) >= at_once:
                yield await running.popleft()
        while running:
            yield await running.popleft()

    try:
        yield results()
    finally:
        await cancel_all(*running)


async def run_overlapped(
    work: Iterable[Coroutine[Any, Any, object]] | AsyncIterator[Coroutine[Any, Any, object]], at_once: int
) -> None:
    """Run coroutines as `overlapped` does, and drop their results."""
    async with overlapped(work, at_once) as results:
        async for _ in results:
            pass


async def run_cleanup(work: Coroutine[Any, Any, object]) -> None:
    """Run a coroutine with a deadline of its own to its end. A cancellation of the caller takes effect afterwards.

    Timeouts also work in it. In a task that was cancelled, `asyncio.timeout` of Python 3.11.2 (Debian 12) raises
    `CancelledError` instead of `TimeoutError`, which skips the rest of a cleanup.
    """
    task = asyncio.create_task(work)
    try:
        await asyncio.shield(task)
    except asyncio.CancelledError:
        await asyncio.gather(task, return_exceptions=True)
        raise


async def cancel_all(*tasks: asyncio.Future[Any]) -> None:
    """Cancel the tasks and wait for them to finish, ignoring their exceptions."""
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)


def retrieve_exception(future: asyncio.Future[Any]) -> None:
    """Silence asyncio's warning about the exception of a finished future, for which no caller may be waiting."""
    if not future.cancelled():
        future.exception()
