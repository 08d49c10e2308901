"""A small connection pool for audit entries, probe writes and split-brain detection.

`Database.run` gives each operation a session and a deadline. If the operation times out or its session breaks, the
socket is closed without waiting for a rollback, which a partitioned server would never confirm.
"""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any, TypeVar

from plasmacloud.base.errors import PlasmaError
from plasmacloud.election.errors import ElectionError, ElectionUnavailable
from plasmacloud.election.postgres_connect import connect

T = TypeVar("T")

_SESSIONS = 4
_IDLE_S = 30
_LAST_S = 1.0


class Database:
    """A pool of a few sessions, which are opened on demand and reused while healthy."""

    def __init__(self, url: str, *, name: str, connect_timeout_s: float = 2.0) -> None:
        self._url = url
        self._name = name[:63]
        self._connect_timeout_s = connect_timeout_s
        self._idle: list[Any] = []
        self._places = asyncio.Semaphore(_SESSIONS)
        self._closed = False

    async def run(self, work: Callable[[Any], Awaitable[T]], *, timeout_s: float) -> T:
        """Run ``work`` with an asyncpg connection, within ``timeout_s`` seconds in total.

        Raises `ElectionUnavailable` if no session was available, in which case nothing was executed, and `TimeoutError`
        if the work timed out. Errors from ``work`` propagate.
        """
        loop = asyncio.get_running_loop()
        deadline = loop.time() + timeout_s
        try:
            # Work that began just before its deadline would time out and cost its session. Under overload that would
            # happen to every request in the queue, and none would ever finish.
            async with asyncio.timeout(timeout_s / 2):
                await self._places.acquire()
        except TimeoutError:
            raise ElectionUnavailable("all database sessions of this server are busy") from None
        try:
            connection = await self._session(deadline - loop.time())
            good = False
            task = loop.create_task(_as_coroutine(work(connection)))
            try:
                done, _ = await asyncio.wait({task}, timeout=max(0.0, deadline - loop.time()))
                if not done:
                    raise TimeoutError(f"the database did not answer within {timeout_s:g} s")
                result = task.result()
                good = True
                return result
            finally:
                await self._give_back(connection, task, good)
        finally:
            self._places.release()

    async def close(self) -> None:
        """Close the idle sessions without waiting for the server."""
        self._closed = True
        while self._idle:
            self._idle.pop().terminate()

    async def _session(self, left_s: float) -> Any:
        while self._idle:
            connection = self._idle.pop()
            if not connection.is_closed():
                return connection
        limits = {"idle_session_timeout": f"{_IDLE_S}s", "idle_in_transaction_session_timeout": "5s"}
        try:
            return await connect(
                self._url, name=self._name, timeout_s=min(self._connect_timeout_s, max(0.0, left_s)), settings=limits
            )
        except ElectionUnavailable:
            raise
        except ElectionError as error:
            raise ElectionUnavailable(str(error), hint=error.hint) from error

    async def _give_back(self, connection: Any, task: "asyncio.Task[Any]", good: bool) -> None:
        usable = good or (task.done() and not task.cancelled() and _harmless(task.exception()))
        if usable and not self._closed and not connection.is_closed() and not connection.is_in_transaction():
            self._idle.append(connection)
            return
        connection.terminate()
        task.cancel()
        await asyncio.wait({task}, timeout=_LAST_S)
        if task.done() and not task.cancelled():
            task.exception()  # mark it as retrieved; the caller has already been given an error


def _harmless(error: BaseException | None) -> bool:
    """Return whether the session is reusable after the error: it came from the server or from our own code."""
    from asyncpg import PostgresError

    return isinstance(error, PostgresError | PlasmaError)


async def _as_coroutine(work: Awaitable[T]) -> T:
    return await work
