"""Keeps up a fault that consists of a repeated action."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager

from plasmacloud.base.tasks import in_background


@asynccontextmanager
async def repeating(action: Callable[[], Awaitable[None]], pause_s: float) -> AsyncIterator[None]:
    """Repeat an action in the background. At a normal exit, the action in progress is completed."""
    over = asyncio.Event()

    async def repeat() -> None:
        while not over.is_set():
            await action()
            await asyncio.sleep(pause_s)

    async with in_background(repeat()) as (task,):
        yield
        over.set()
        await task
