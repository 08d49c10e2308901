"""Helpers for asyncio tasks."""

import asyncio
from collections.abc import Coroutine
from typing import Any, TypeVar

T = TypeVar("T")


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


async def cancel_all(*tasks: asyncio.Future[Any]) -> None:
    """Cancel the tasks and wait for them to finish, ignoring their exceptions."""
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)
