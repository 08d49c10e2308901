"""Detects infinite loops within one event loop iteration, which no other check would report.

Virtual time does not advance while code runs, so the watchdog measures CPU time. It has no other effect: a run that
terminates is identical with and without it.
"""

import signal
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from types import FrameType

LIMIT_S = 120.0
"""The CPU time limit for one run. Most runs take less than a second."""


class CpuLimitExceeded(Exception):
    """Raised inside code that exceeds the CPU time limit, so that the traceback shows where it is stuck."""


@contextmanager
def watchdog(limit_s: float | None = None) -> Iterator[None]:
    """Raise `CpuLimitExceeded` if the block exceeds its CPU time limit. Only the main thread receives the signal."""
    if threading.current_thread() is not threading.main_thread():
        yield
        return
    limit_s = LIMIT_S if limit_s is None else limit_s
    before = signal.signal(signal.SIGVTALRM, _bark)
    signal.setitimer(signal.ITIMER_VIRTUAL, limit_s, limit_s)
    try:
        yield
    finally:
        signal.setitimer(signal.ITIMER_VIRTUAL, 0.0)
        signal.signal(signal.SIGVTALRM, before)


def _bark(_signal: int, frame: FrameType | None) -> None:
    where = "" if frame is None else f" in {frame.f_code.co_qualname}, line {frame.f_lineno}"
    raise CpuLimitExceeded(f"the run exceeded its CPU time limit{where}")
