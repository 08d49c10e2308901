"""When the healer works, and how fast. Pure."""

from typing import Final

_EVERY_S: Final = 6 * 3600.0
_RETRY_S: Final = 30.0
_SAVED_S: Final = 0.5
"""Of a rate that was not used."""


class HealPace:
    """``disks``: anything that changes when one comes, goes or fills up. ``order``: when a pass is asked for."""

    def __init__(self, bytes_per_s: int) -> None:
        self._bytes_per_s = bytes_per_s
        self._disks: object = None
        self._order = 0
        self._rested_s = self._due_s = self._paid_s = 0.0

    def is_due(self, disks: object, order: int, now_s: float) -> bool:
        """While a machine is away servers ask all the time, so orders wait for a rest. A disk that comes does not."""
        return disks != self._disks or now_s >= (self._due_s if order == self._order else self._rested_s)

    def passed(self, disks: object, order: int, began_s: float, now_s: float, *, complete: bool) -> None:
        """A pass has ended, which began with these."""
        self._disks, self._order = disks, order
        self._rested_s = now_s + min(_RETRY_S, 2 * (now_s - began_s))
        self._due_s = now_s + (_EVERY_S if complete else _RETRY_S)

    def wait_s(self, length: int, now_s: float) -> float:
        """Before so many bytes are copied, by any of the workers."""
        self._paid_s = max(self._paid_s, now_s - _SAVED_S) + length / self._bytes_per_s
        return max(0.0, self._paid_s - now_s)
