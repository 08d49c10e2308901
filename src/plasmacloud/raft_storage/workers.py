"""Background workers that run blocking disk work off the event loop, one piece at a time.

The log has two such jobs (`wal_flusher`, `wal_pool`); the `Workers` passed to them decide where and when they run. In
production each job has a thread. Under virtual time a piece runs on the event loop, and its simulated disk time passes
before it or between it and its report.
"""

import threading
from collections.abc import Callable
from queue import Empty, SimpleQueue
from typing import Protocol

Report = Callable[[], None]
"""Reports the result of a piece of work to its owner. Called once, after that piece."""
Work = Callable[[], Report | None]
"""One piece of work, which may block. Returns None if idle. Expected errors are reported, not raised."""


class Worker(Protocol):
    """Runs the pieces of one job sequentially, each followed by its report."""

    def wake(self, after_s: float = 0.0) -> None:
        """Run a piece now, or after the current one. Thread-safe; several calls may result in one piece.

        With ``after_s``, which only this job's reports may pass, run it after that delay unless woken earlier.
        """

    def stop(self, timeout_s: float) -> bool:
        """Run pieces until no work is left, then stop. Return False on timeout.

        Blocks. After a successful stop, no work is running or will run again.
        """


class Workers(Protocol):
    """A factory for workers."""

    def start(self, name: str, work: Work) -> Worker:
        """Create a worker for a job. It is idle until woken."""


class ThreadWorker:
    """A `Worker` with its own thread."""

    def __init__(self, name: str, work: Work) -> None:
        self._work = work
        self._calls: SimpleQueue[bool] = SimpleQueue()  # False means stop
        self._woken = False
        self._again_s: float | None = None
        self._thread = threading.Thread(target=self._run, name=name, daemon=True)
        self._thread.start()

    def wake(self, after_s: float = 0.0) -> None:
        if after_s > 0:
            self._again_s = after_s
        elif not self._woken:  # a pending wakeup will also see the new work
            self._woken = True
            self._calls.put(True)

    def stop(self, timeout_s: float) -> bool:
        self._calls.put(False)
        self._thread.join(timeout_s)
        return not self._thread.is_alive()

    def _run(self) -> None:
        work, calls = self._work, self._calls
        goes_on = True
        while goes_on:
            try:
                goes_on = calls.get(timeout=self._again_s)
            except Empty:
                pass  # the delay has expired
            self._again_s = None
            self._woken = False
            report = work()
            while report is not None:
                report()
                report = None if goes_on else work()


class ThreadWorkers:
    """Creates one thread per job."""

    def start(self, name: str, work: Work) -> Worker:
        return ThreadWorker(name, work)
