"""Lets the requests of a crowd go on in groups, which then share every step: a read of the store with its quorum, and a
turn of the disk's thread. Each of these costs more than all that one small request adds to it.

A group waits for no more than half of the clients, so that the other half has work meanwhile, and for no more than are
likely to come in time. Up to three clients never wait, nor do any who do not overlap.
"""

import asyncio
from typing import Final

from plasmacloud.lightningstor.http.stream import ClientStream

_WINDOW_S: Final = 0.25
_MOST: Final = 32
"""A larger group gains nothing."""


class Gathering:
    """``limit_s``: nobody waits for longer."""

    def __init__(self, limit_s: float) -> None:
        self.wanted = 0
        self._limit_s = limit_s
        self._loop = asyncio.get_running_loop()
        self._since_s = self._loop.time()
        self._clients: set[ClientStream] = set()
        self._requests = 0
        self._waiting: list[asyncio.Future[None]] = []
        self._timer: asyncio.TimerHandle | None = None

    def join(self, client: ClientStream, *, alone: bool) -> asyncio.Future[None] | None:
        """What to wait for, if anything. ``alone``: no other request is at work."""
        if not alone:
            self._clients.add(client)
            self._requests += 1
        if (now_s := self._loop.time()) - self._since_s >= _WINDOW_S:
            self._measure(now_s)
        if len(self._waiting) + 1 >= self.wanted:
            if self._waiting:
                self._release()
            return None
        if not self._waiting:
            self._timer = self._loop.call_later(self._limit_s, self._give_up)
        self._waiting.append(turn := self._loop.create_future())
        return turn

    def _measure(self, now_s: float) -> None:
        clients = sum(not client.transport.is_closing() for client in self._clients)
        in_time = int(self._requests * self._limit_s / (now_s - self._since_s))
        self.wanted = min(clients // 2, in_time, _MOST)
        self._since_s, self._clients, self._requests = now_s, set(), 0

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
