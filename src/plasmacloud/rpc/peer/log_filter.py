"""Deduplication of the peer transport's log lines, and detection of duplicate members."""

from collections import deque

_MAX_REASONS = 256
_MAX_INCARNATIONS = 8


class OncePerReason:
    """Remembers a bounded number of recent reasons, so that each is logged only once."""

    def __init__(self) -> None:
        self._seen: dict[tuple[object, ...], None] = {}

    def is_new(self, *reason: object) -> bool:
        if reason in self._seen:
            return False
        if len(self._seen) >= _MAX_REASONS:
            del self._seen[next(iter(self._seen))]
        self._seen[reason] = None
        return True

    def forget_member(self, member_id: int) -> None:
        for reason in [r for r in self._seen if r[0] == member_id]:
            del self._seen[reason]


class DuplicateMemberDetector:
    """Detects two running processes that claim the same member ID and keep replacing each other.

    A restart replaces a process permanently, so if a replaced incarnation comes back, both are running.
    """

    def __init__(self) -> None:
        self._replaced: dict[int, deque[int]] = {}
        self._told: set[int] = set()

    def replaced(self, member_id: int, old: int, new: int) -> bool:
        """Record that incarnation ``new`` replaced ``old``. Return True, once per member, if both are running."""
        previous = self._replaced.setdefault(member_id, deque(maxlen=_MAX_INCARNATIONS))
        both_alive = new in previous and member_id not in self._told
        if both_alive:
            self._told.add(member_id)
        if old not in previous:
            previous.append(old)
        return both_alive
