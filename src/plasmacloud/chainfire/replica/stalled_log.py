"""Decides when a leader whose disk hangs transfers its leadership. No I/O.

Such a leader keeps sending heartbeats, and its followers commit without it, so no election begins. But it applies only
what it has synced, and therefore cannot renew any lease in the cluster.
"""

from typing import Final

_MIN_STALL_S: Final = 1.0


class StalledLog:
    """Counts polls instead of reading a clock, so that a pause of the whole process is not blamed on the disk."""

    def __init__(self, poll_s: float, election_timeout_s: float) -> None:
        self._limit = max(_MIN_STALL_S, 2 * election_timeout_s) / poll_s
        self._polls = 0

    def write_finished(self) -> None:
        self._polls = 0

    def must_transfer(self, *, is_overtaken: bool) -> bool:
        """Count one poll. ``is_overtaken`` means that this member leads, and is still writing committed entries."""
        self._polls = self._polls + 1 if is_overtaken else 0
        if self._polls < self._limit:
            return False
        self._polls = 0
        return True
