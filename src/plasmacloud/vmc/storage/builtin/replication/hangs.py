"""Decides which replicas of a disk hang. It does no I/O.

No timeout can tell a hung disk from a busy one, but a comparison can: a replica hangs if it stays slow while another
replica of the same disk keeps up. If all are slow, none is dropped, because that would help nobody. Time is counted in
observations, so a server that was itself frozen accuses no peer.
"""

from collections.abc import Collection, Mapping
from typing import Final

from plasmacloud.base.failure_timeouts import failure_timeout_s

LOCAL: Final = ""
"""The name of this server's own replica."""
TICK_S: Final = 0.25
SLOW_S: Final = 1.0
HUNG_S: Final = 5.0


class HangDetector:
    def __init__(self) -> None:
        self._ticks: dict[str, int] = {}

    def observe(self, waiting_s: Mapping[str, float], silent: Collection[str] = ()) -> frozenset[str]:
        """Return the replicas that hang, given the age of each one's oldest request. Call it every `TICK_S`.

        No time is counted for a replica while its server is ``silent``, because the network may be the cause.
        """
        slow = {name for name, age_s in waiting_s.items() if age_s >= SLOW_S}
        has_reference = len(slow) < len(waiting_s) or len(waiting_s) == 1
        self._ticks = {name: self._ticks.get(name, 0) + (name not in silent) for name in slow if has_reference}
        return frozenset(
            name for name, ticks in self._ticks.items() if SLOW_S + ticks * TICK_S >= failure_timeout_s(HUNG_S)
        )
