"""Scheduling and rate limiting for the healer, without I/O."""

from typing import Final

_EVERY_S: Final = 6 * 3600.0
_RETRY_S: Final = 30.0
_SAVED_S: Final = 0.5
"""How many seconds of unused bandwidth may be saved up."""


class HealPace:
    """Decides when a healing pass runs, and limits its rate.

    ``disks`` is any value that changes when a disk appears, disappears or fills up. ``order`` is the revision of the
    latest request for a pass.
    """

    def __init__(self, bytes_per_s: int) -> None:
        self._bytes_per_s = bytes_per_s
        self._disks: object = None
        self._order = 0
        self._rested_s = self._due_s = self._paid_s = 0.0

    def is_due(self, disks: object, order: int, now_s: float) -> bool:
        """Return whether a pass is due.

        A disk change starts one immediately. Requests wait for a rest, because they are constant while a machine is
        down.
        """
        return disks != self._disks or now_s >= (self._due_s if order == self._order else self._rested_s)

    def passed(self, disks: object, order: int, began_s: float, now_s: float, *, complete: bool) -> None:
        """Record the end of a pass that began with ``disks`` and ``order``."""
        self._disks, self._order = disks, order
        self._rested_s = now_s + min(_RETRY_S, 2 * (now_s - began_s))
        self._due_s = now_s + (_EVERY_S if complete else _RETRY_S)

    def wait_s(self, length: int, now_s: float) -> float:
        """Return how long a worker must wait before copying ``length`` bytes."""
        self._paid_s = max(self._paid_s, now_s - _SAVED_S) + length / self._bytes_per_s
        return max(0.0, self._paid_s - now_s)
