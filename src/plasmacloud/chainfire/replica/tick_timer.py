"""The timer that produces a member's Raft ticks.

An idle member does not wake up for every Raft tick. It sleeps until the next tick that has an effect, and delivers the
ticks that are due before it handles any event, so Raft sees the same sequence. A follower then wakes only for messages.

A leader whose event loop is late sends its missed heartbeats at once.
"""

import asyncio
from collections.abc import Callable


class TickTimer:
    """Calls ``deliver`` with the number of due ticks, the number of missed ticks and the time.

    The timer fires once, so ``deliver`` must call `schedule` to keep it running.
    """

    def __init__(self, tick_s: float, deliver: Callable[[int, int, float], None]) -> None:
        self.planned = 1  # the ticks that are due when the timer fires; more than one while idle
        self._tick_s = tick_s
        self._deliver = deliver
        self._loop = asyncio.get_running_loop()
        self._next_tick_at = 0.0
        self._fires_at = 0.0
        self._handle: asyncio.TimerHandle | None = None

    def start(self, quiet_s: float) -> None:
        """Schedule the first tick, at least ``quiet_s`` seconds from now."""
        self._next_tick_at = self._loop.time() + max(self._tick_s, quiet_s)
        self.schedule(1)

    def stop(self) -> None:
        if self._handle is not None:
            self._handle.cancel()

    def schedule(self, ticks: int) -> None:
        """Sleep until this many ticks are due."""
        at = self._next_tick_at + (ticks - 1) * self._tick_s
        self.planned = ticks
        if self._handle is not None:
            if at == self._fires_at:
                return
            self._handle.cancel()
        self._fires_at = at
        self._handle = self._loop.call_at(at, self._fire)

    def catch_up(self) -> None:
        """Deliver the ticks that an idle member has slept through so far."""
        if self.planned > 1:
            now = self._loop.time()
            if now >= self._next_tick_at:
                self._advance(min(self.planned, 1 + int((now - self._next_tick_at) / self._tick_s)), now)

    def _fire(self) -> None:
        self._handle = None
        self._advance(self.planned, self._loop.time())

    def _advance(self, count: int, now: float) -> None:
        # Ticks beyond the planned ones are missed: time in which this process did not run is no evidence against the
        # leader.
        last_at = self._next_tick_at + (count - 1) * self._tick_s
        missed = max(0, int((now - last_at) / self._tick_s))
        self._next_tick_at = max(last_at + self._tick_s, now)
        self.planned = 1
        self._deliver(count, missed, now)
