"""The deadline of a host's stop. No I/O; times are on the `boottime_s` clock.

The controller drains a stopping host, and the agent postpones this deadline for as long as the drain makes progress.
Without the store, the controller or the agent, the deadline passes, and the remaining guests are powered down.
This last resort cannot be left to the controller: the machine goes down anyway, and systemd would kill the guests.
"""

import math
from typing import Final

from plasmacloud.vmc.host.protocol import stop_stall_s

LONGEST_SHUTDOWN_S: Final = 1200.0
"""The longest timeout that a VM can rely on when its host stops."""
LEAST_DRAIN_S: Final = 300.0
"""The time to migrate that even such a VM has. Together they stay below systemd's 30 minutes for a reboot."""


class StopDeadline:
    """``host_timeout_s`` is the time to shut down of guests that have no timeout of their own."""

    def __init__(self, host_timeout_s: float) -> None:
        self._host_timeout_s = host_timeout_s
        self._longest_s = max(host_timeout_s, LONGEST_SHUTDOWN_S)
        self._stalls_at_s = math.inf
        self._limit_s = math.inf

    @property
    def has_begun(self) -> bool:
        return self._limit_s < math.inf

    def begin(self, now_s: float, had_lease_s: float) -> None:
        """Begin the stop. The time since the host last had its lease counts as a stall."""
        self._stalls_at_s = had_lease_s + stop_stall_s()
        self._limit_s = now_s + LEAST_DRAIN_S + self._longest_s

    def postpone(self, now_s: float, by_s: float) -> None:
        """Set the deadline of a stop that has begun, unless it has passed."""
        if now_s < self._stalls_at_s < math.inf:
            self._stalls_at_s = min(now_s + by_s, self._limit_s)

    def has_passed(self, now_s: float) -> bool:
        return now_s >= self._stalls_at_s

    def is_exhausted(self, now_s: float) -> bool:
        """Return whether the stop has taken as long as it may, so that even shutdowns in progress must end."""
        return now_s >= self._limit_s

    def migration_window_s(self, guest_timeout_s: float) -> float:
        """Return how long after the beginning of a stop a guest is shut down, unless it has left."""
        return LEAST_DRAIN_S + max(0.0, self._longest_s - (guest_timeout_s or self._host_timeout_s))

    def timeout_s(self, guest_timeout_s: float) -> float:
        """Return the time that a guest gets to shut down."""
        return min(guest_timeout_s or self._host_timeout_s, self._longest_s)

    def shutdown_due_s(self, now_s: float, guest_timeout_s: float) -> float | None:
        """Return a guest's time to shut down if it must begin now in order to get all of it, and otherwise None."""
        timeout_s = self.timeout_s(guest_timeout_s)
        return timeout_s if self.has_passed(now_s) or now_s + timeout_s >= self._limit_s else None
