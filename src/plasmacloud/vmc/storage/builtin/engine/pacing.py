"""Makes resyncs, scrubs and backups yield to the guests of this server.

While guests are busy, background work rests after each step for as long as the step took. That adapts to the drive, the
network and the processor, whichever is the bottleneck, and the work still finishes in about twice its usual time.
"""

import threading
import time
from typing import Final

from plasmacloud.vmc.storage.builtin.engine.fairness import LONGEST_REST_S, WINDOW_S

_BUSY_REQUESTS: Final = 50
"""Guests are busy with this many requests in a window. Even a hard disk serves that many beside background work."""
_BURST_S: Final = 0.1


class GuestLoad:
    """Tracks whether guests are busy. It needs no lock, because an occasionally lost count does no harm."""

    def __init__(self) -> None:
        self._requests = 0
        self._window_ends = 0.0
        self.share(memoryview(bytearray(64)))

    def share(self, memory: memoryview) -> None:
        """Keep the state in these 64 bytes, which all processes of the server share."""
        self._busy_until = memory[:8].cast("d")
        self.contention = memory[8:24].cast("d")
        """The state of `fairness.WritePattern`."""

    def count(self, requests: int, now: float) -> None:
        if now > self._window_ends:
            self._requests, self._window_ends = 0, now + WINDOW_S
        self._requests += requests
        if self._requests >= _BUSY_REQUESTS:
            self._busy_until[0] = now + WINDOW_S

    def pause_s(self, began: float, now: float) -> float:
        return min(now - began, LONGEST_REST_S) if now < self._busy_until[0] else 0.0


GUEST_LOAD: Final = GuestLoad()


def pause_s(began: float, size_bytes: int = 0, rate: int = 0) -> float:
    """Return how long to rest after a step that began at this monotonic time, within ``rate`` bytes a second if set."""
    now = time.monotonic()
    return max(GUEST_LOAD.pause_s(began, now), began + size_bytes / rate - now if rate else 0.0)


def yield_to_guests(began: float) -> None:
    """Rest after a step. The caller must hold no lock that a guest's request needs."""
    if seconds := pause_s(began):
        time.sleep(seconds)


class RateLimit:
    """Limits the bytes per second of all threads together. 0 means no limit."""

    def __init__(self, rate: int) -> None:
        self._lock = threading.Lock()
        self.share(memoryview(bytearray(16)))
        self.rate = rate

    @property
    def rate(self) -> int:
        return self._rate[0]

    @rate.setter
    def rate(self, rate: int) -> None:
        self._rate[0] = rate

    def share(self, memory: memoryview) -> None:
        """Use the rate and the count in these 16 bytes, which other processes share.

        The processes take no common lock, because a frozen process would keep it. A race lets only a few requests go
        uncounted.
        """
        self._free_at, self._rate = memory[:8].cast("d"), memory[8:].cast("q")

    def charge(self, count: int) -> float:
        """Count some bytes, and return for how many seconds the caller must rest."""
        if not ((rate := self.rate) and count):
            return 0.0
        with self._lock:
            now = time.monotonic()
            self._free_at[0] = free_at = max(self._free_at[0], now - _BURST_S) + count / rate
        return max(0.0, free_at - now)


class Pacer:
    """Paces one background task, whose steps last from one rest to the next."""

    def __init__(self, limit: RateLimit) -> None:
        self._limit = limit
        self._step_began = time.monotonic()

    def pause_s(self, size_bytes: int = 0, *, yields: bool = True) -> float:
        """End a step that has copied this many bytes, and return how long to rest for the guests and for the limit."""
        seconds = max(pause_s(self._step_began) if yields else 0.0, self._limit.charge(size_bytes))
        self._step_began = time.monotonic() + seconds
        return seconds

    def rest(self, size_bytes: int = 0, *, yields: bool = True) -> None:
        """Sleep for `pause_s`. The caller must hold no lock that a guest's request needs."""
        if seconds := self.pause_s(size_bytes, yields=yields):
            time.sleep(seconds)
