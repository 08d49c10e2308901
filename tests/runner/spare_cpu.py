"""Measure the CPU time that tests of normal priority leave unused."""

import os
import time
from pathlib import Path

_WINDOW_S = 3.0


def spare_seconds(stat: str, cores: set[int]) -> float:
    """Return the time that these cores were idle or ran at a low priority, from the text of ``/proc/stat``."""
    names = {f"cpu{core}" for core in cores}
    rows = (row for row in map(str.split, stat.splitlines()) if row[0] in names)
    ticks = sum(int(nice) + int(idle) + int(iowait) for _, _, nice, _, idle, iowait, *_ in rows)
    return ticks / os.sysconf("SC_CLK_TCK")


class SpareCpu:
    """The number of spare cores, averaged over the time between two measurements."""

    def __init__(self) -> None:
        self._at_s, self._spare_s = self._read()

    def wait_for(self, cores: float, at_most_s: float) -> None:
        """Return once so many cores have been spare, or after ``at_most_s``."""
        deadline_s = time.monotonic() + at_most_s
        while self._measure() < cores and time.monotonic() < deadline_s:
            pass

    def _measure(self) -> float:
        time.sleep(max(0.0, self._at_s + _WINDOW_S - time.monotonic()))
        since_s, before_s = self._at_s, self._spare_s
        self._at_s, self._spare_s = self._read()
        return (self._spare_s - before_s) / (self._at_s - since_s)

    @staticmethod
    def _read() -> tuple[float, float]:
        return time.monotonic(), spare_seconds(Path("/proc/stat").read_text(), os.sched_getaffinity(0))
