"""Admission control: limit the queue to the commands that can be executed within an acceptable delay.

A fixed limit is too small for a burst or too large for sustained overload: 20 000 commands are half a second of work on
a fast machine and ten seconds on a slow one. So the limit follows the delay, as in CoDel (RFC 8289). If commands wait
longer than the *bound* for a whole interval and the queue does not shrink, it is a standing queue, and is limited to
the rate times the bound (Little's law). The rate is that of the best half second in the last three seconds. A shorter
window would overestimate it, because commands are executed in bursts, and a limit that followed every dip would spiral
down, because they are executed in batches. Commands above the limit are refused at once: they are not executed and are
safe to retry. The limit is lifted after a period without refusals.

The bound is the *base* latency of a command without queueing, plus `TARGET_S`. A slow disk or network is not a queue,
and a limit below the number of commands in transit would only cost throughput. The base is the shortest wait seen. It
is raised in two cases in which the queue is not the cause of long waits: nothing was refused for a while and waits
still exceed the bound, or the limit has dropped to `FLOOR` without shortening them.

A burst on an idle member and the backlog of a failover are admitted, because the queue shrinks in both cases.

This module is pure: time is an argument, in monotonic seconds.
"""

import math
from collections import deque
from typing import Final

TARGET_S: Final = 0.1
INTERVAL_S: Final = 0.1
CALM_S: Final = 1.0
FLOOR: Final = 64
_REMEMBERED_S: Final = 3.0
_TOGETHER: Final = 5  # intervals per rate sample
_TOO_LONG: Final = 1.5  # waits above this multiple of the bound mean that the limit is still too high
_CUT: Final = 0.7


class Admission:
    """The adaptive limit of one queue. The caller reports executed and refused commands."""

    def __init__(self, ceiling: int) -> None:
        """Create the limit. ``ceiling`` is its value when there is no overload."""
        self._ceiling = ceiling
        self._floor = min(FLOOR, ceiling)
        self._base_s = float("inf")
        self._began_s = 0.0  # start of the current interval
        self._executed = 0  # in the interval
        self._least_wait_s = float("inf")  # in the interval
        self._left_before = 0  # queue length at the end of the previous interval
        self._refused_s = float("-inf")
        self._cut_s = float("-inf")
        self._past: deque[tuple[float, int, float]] = deque()  # intervals: their end, commands executed, seconds
        self.limit = ceiling
        """The maximum number of waiting commands."""

    @property
    def shedding(self) -> bool:
        """Whether the limit is below the ceiling because of overload."""
        return self.limit < self._ceiling

    @property
    def bound_s(self) -> float:
        """The wait above which the queue counts as a standing queue."""
        return self._base_s + TARGET_S

    def executed(self, waited_s: float, count: int, left: int, now: float) -> int:
        """Record that ``count`` commands were executed together, and return the new limit.

        ``waited_s`` is the wait of the oldest of them, and ``left`` is the number still queued.
        """
        passed_s = now - self._began_s
        if passed_s > 10 * INTERVAL_S:  # nothing was executed for a while: that says nothing about the rate
            self._begin(now)
            self._left_before = left + count
            passed_s = 0.0
        self._executed += count
        if waited_s < self._least_wait_s:
            self._least_wait_s = waited_s
        if passed_s < INTERVAL_S:
            return self.limit
        self._past.append((now, self._executed, passed_s))
        while self._past[0][0] < now - _REMEMBERED_S:
            self._past.popleft()
        self._base_s = min(self._base_s, self._least_wait_s)
        if self.shedding or (self._least_wait_s > self.bound_s and left >= self._left_before):
            self._set_limit(now)
        self._left_before = left
        self._begin(now)
        return self.limit

    def refused(self, now: float) -> None:
        """Record that a command was refused because of the limit."""
        self._refused_s = now

    def _set_limit(self, now: float) -> None:
        wanted = int(self._best_rate_per_s() * self.bound_s)
        if not self.shedding:
            self._refused_s = self._cut_s = now  # the period without refusals starts now
        elif now - self._refused_s > CALM_S:
            self._forget_queue()
            return
        elif now - self._least_wait_s > self._cut_s and self._least_wait_s > _TOO_LONG * self.bound_s:
            # Commands admitted under the current limit still wait too long.
            if self.limit == self._floor:
                self._forget_queue()
                return
            wanted = min(wanted, int(_CUT * self.limit))
            self._cut_s = now
        elif now - self._cut_s < self._least_wait_s:
            wanted = min(wanted, self.limit)  # until the last cut shows its effect
        self.limit = max(self._floor, min(self._ceiling, wanted))

    def _forget_queue(self) -> None:
        """Lift the limit and accept the current wait as the base, because queueing is not its cause."""
        self._base_s = self._least_wait_s
        self.limit = self._ceiling

    def _best_rate_per_s(self) -> float:
        past = list(self._past)
        groups = [past[i : i + _TOGETHER] for i in range(max(1, len(past) - _TOGETHER + 1))]
        return max(sum(c for _, c, _ in group) / math.fsum(took_s for _, _, took_s in group) for group in groups)

    def _begin(self, now: float) -> None:
        self._began_s = now
        self._executed = 0
        self._least_wait_s = float("inf")
