"""Batches concurrent requests so that they share each step: a store round trip, a disk thread handoff, a sync.

Each of these costs more than one small request adds to it. A batch waits for at most half of the concurrent clients, so
that the other half keeps working, and for no more than are likely to arrive in time. There is no wait with up to three
clients, or when requests do not overlap.
"""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final, TypeVar

from plasmacloud.lightningstor.http.stream import ClientStream

T = TypeVar("T")
_WINDOW_S: Final = 0.25
_MOST: Final = 32
"""The largest batch; larger ones gain nothing."""
_LONGEST_WRITERS_WAIT_S: Final = 0.1
_REMEMBERED_WRITES: Final = 32


class _RequestBatcher:
    """Holds requests until a batch is full, or for at most ``limit_s`` seconds."""

    def __init__(self, limit_s: float) -> None:
        self.wanted = 0
        self.limit_s = limit_s
        self._loop = asyncio.get_running_loop()
        self._since_s = self._loop.time()
        self._requests = 0
        self._waiting: list[asyncio.Future[None]] = []
        self._timer: asyncio.TimerHandle | None = None

    def _count_crowd(self) -> int:
        """Return the number of concurrent clients since the last call."""
        raise NotImplementedError

    def _join(self, *, alone: bool) -> asyncio.Future[None] | None:
        self._requests += not alone
        if (now_s := self._loop.time()) - self._since_s >= _WINDOW_S:
            in_time = int(self._requests * self.limit_s / (now_s - self._since_s))
            self.wanted = min(self._count_crowd() // 2, in_time, _MOST)
            self._since_s, self._requests = now_s, 0
        if len(self._waiting) + 1 >= self.wanted:
            if self._waiting:
                self._release()
            return None
        if not self._waiting:
            self._timer = self._loop.call_later(self.limit_s, self._give_up)
        self._waiting.append(turn := self._loop.create_future())
        return turn

    def _give_up(self) -> None:
        if len(self._waiting) == 1:  # the crowd has gone
            self.wanted = 0
        self._release()

    def _release(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        waiting, self._waiting = self._waiting, []
        for turn in waiting:
            if not turn.done():
                turn.set_result(None)


class ReadBatcher(_RequestBatcher):
    """Batches reads. They are too short to overlap much, so every connection with an overlapping read is counted."""

    def __init__(self, limit_s: float) -> None:
        super().__init__(limit_s)
        self._clients: set[ClientStream] = set()

    def join(self, client: ClientStream, *, alone: bool) -> asyncio.Future[None] | None:
        """Return a future to wait on, or None to proceed. ``alone`` means that no other request is in progress."""
        if not alone:
            self._clients.add(client)
        return self._join(alone=alone)

    def _count_crowd(self) -> int:
        clients, self._clients = self._clients, set()
        return sum(not client.transport.is_closing() for client in clients)


class WriteBatcher(_RequestBatcher):
    """Batches writes, counting their peak concurrency.

    The wait limit is twice the recent write time, so that on average the wait is no longer than the write.
    """

    def __init__(self) -> None:
        super().__init__(0.0)
        self._at_work = self._most_at_work = 0

    async def run(self, write: Callable[[], Awaitable[T]]) -> T:
        """Run ``write`` together with its batch. It must not wait for a client."""
        self._at_work += 1
        self._most_at_work = max(self._most_at_work, self._at_work)
        try:
            if turn := self._join(alone=self._at_work == 1):
                await turn
            began_s = self._loop.time()
            result = await write()
        finally:
            self._at_work -= 1
        limit_s = min(2 * (self._loop.time() - began_s), _LONGEST_WRITERS_WAIT_S)
        self.limit_s += (limit_s - self.limit_s) / _REMEMBERED_WRITES
        return result

    def _count_crowd(self) -> int:
        most, self._most_at_work = self._most_at_work, self._at_work
        return most
