"""Measures how long a process has failed to respond although it had the chance to."""

import contextlib
import os
from pathlib import Path
from typing import NamedTuple


class Activity(NamedTuple):
    """The state letter of each thread of a process, as in proc_pid_stat(5), and their total CPU time."""

    states: str
    cpu_s: float

    @property
    def is_stopped(self) -> bool:
        """Whether a signal has stopped the process."""
        return set(self.states) == {"T"}

    @property
    def is_held(self) -> bool:
        """Whether the process waits for a disk, for swap or for a debugger, none of which a restart would cure."""
        return "D" in self.states or "t" in self.states


def is_stopped(pid: int) -> bool:
    """Return `Activity.is_stopped` at the cost of one read."""
    try:
        return Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].startswith(b" T")
    except OSError:
        return False


def read_activity(pid: int) -> Activity:
    """Return the activity of a process. It has no states if the process is gone."""
    states, ticks = "", 0
    with contextlib.suppress(OSError):
        for task in Path(f"/proc/{pid}/task").iterdir():
            with contextlib.suppress(OSError, IndexError):  # The thread has just ended.
                fields = (task / "stat").read_bytes().rpartition(b")")[2].split()
                states += fields[0].decode()
                ticks += int(fields[11]) + int(fields[12])
    return Activity(states, ticks / os.sysconf("SC_CLK_TCK"))


class HangClock:
    """Accumulates the evidence of one period of silence, which is observed about every ``interval_s``.

    A starved process is not hung, so a process that is runnable is charged only for the CPU time that it received.
    A late observation counts no more than a punctual one, because the whole machine may have been paused.
    """

    def __init__(self, interval_s: float) -> None:
        self._interval_s = interval_s
        self._last: tuple[float, Activity] | None = None
        self.hung_s = 0.0
        self.fatal_s = 0.0
        """The part of ``hung_s`` since the process was last held. Only this justifies a restart."""

    def observe(self, now_s: float, activity: Activity) -> None:
        """Record that the process has still not responded."""
        if self._last is not None and activity.states:
            before_s, before = self._last
            elapsed_s = min(now_s - before_s, self._interval_s)
            if "R" in before.states + activity.states:
                elapsed_s = min(elapsed_s, max(0.0, activity.cpu_s - before.cpu_s))
            self.hung_s += elapsed_s
            self.fatal_s = 0.0 if activity.is_held else self.fatal_s + elapsed_s
        self._last = now_s, activity
