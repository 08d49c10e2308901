"""Lets the flushes of a volume wait in one thread and share their syncs."""

import threading
from collections.abc import Callable

from plasmacloud.vmc.storage.shared.workers import spawn


class SyncQueue:
    """The callers that wait for a sync which begins after their call."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._waiters: list[Callable[[OSError | None], None]] = []
        self._is_served = False

    def add(self, sync: Callable[[], None], done: Callable[[OSError | None], None]) -> None:
        """Queue a call of ``sync``, which waiting callers share. ``done`` gets its error. This does not block."""
        with self._lock:
            self._waiters.append(done)
            if not self._is_served:
                spawn(lambda: self._serve(sync))  # If no thread can start, the next caller tries again.
                self._is_served = True

    def _serve(self, sync: Callable[[], None]) -> None:
        while True:
            with self._lock:
                waiters, self._waiters = self._waiters, []
                self._is_served = bool(waiters)
            if not waiters:
                return
            problem: OSError | None = None
            try:
                sync()
            except OSError as error:
                problem = error
            for done in waiters:
                done(problem)
