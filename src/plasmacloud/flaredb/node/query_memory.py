"""The memory budget that all queries and rules of a store share, counted in samples and matrix cells.

A query reserves memory before it reads or allocates, and keeps the reservation until it ends. Small reservations come
from a common pool. A query that outgrows them, or finds the pool empty, waits for one of a few large shares, within
which the engine's slices and limits keep it. The holder of a large share never waits for memory, so nothing deadlocks.
"""

import threading
from typing import Final

SMALL_SAMPLES: Final = 2_000_000


class QueryMemory:
    """A thread-safe budget. There is one more large share than a `Querier` can use, so none starves the others."""

    def __init__(self, pool_samples: int = 6 * SMALL_SAMPLES, large_shares: int = 3) -> None:
        self.large = threading.Semaphore(large_shares)
        self._free, self._lock = pool_samples, threading.Lock()

    def take(self, samples: int) -> bool:
        """Take memory from the pool, or return False if it has too little."""
        with self._lock:
            if enough := samples <= self._free:
                self._free -= samples
            return enough

    def give_back(self, samples: int) -> None:
        with self._lock:
            self._free += samples
