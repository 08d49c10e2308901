"""Group commit: items submitted while one batch is running form the next batch."""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from typing import Generic, TypeVar

Item = TypeVar("Item")
Result = TypeVar("Result")


class Batcher(Generic[Item, Result]):
    """Runs ``work`` on batches of up to ``most`` items; ``work`` returns a result or an exception for each item.

    If ``work`` raises, all waiters get the exception, including those queued for later batches, so that they do not
    wait through one timeout after another.
    """

    def __init__(self, work: Callable[[list[Item]], Awaitable[Sequence[Result | Exception]]], most: int) -> None:
        self._work = work
        self._most = most
        self._waiting: list[tuple[Item, asyncio.Future[Result]]] = []
        self._task: asyncio.Task[None] | None = None

    def submit(self, item: Item) -> asyncio.Future[Result]:
        """Queue an item for a batch that starts after this call, and return the future of its result."""
        if self._task is None:
            self._task = asyncio.create_task(self._run())
        future: asyncio.Future[Result] = self._task.get_loop().create_future()  # get_running_loop makes a syscall
        self._waiting.append((item, future))
        return future

    async def _run(self) -> None:
        while self._waiting:
            batch, self._waiting = self._waiting[: self._most], self._waiting[self._most :]
            try:
                results = await self._work([item for item, _ in batch])
            except Exception as error:  # noqa: BLE001 - passed to the waiters
                batch, self._waiting = batch + self._waiting, []
                results = [error] * len(batch)
            for (_, future), result in zip(batch, results, strict=True):
                if future.done():
                    continue
                if isinstance(result, Exception):
                    future.set_exception(result)
                else:
                    future.set_result(result)
        self._task = None
