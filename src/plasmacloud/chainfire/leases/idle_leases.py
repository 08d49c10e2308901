"""The idle time of leases, which lets a new leader continue their countdown instead of restarting it.

Renewals are not logged, so followers do not know them. The leader therefore logs the exception: a *mark* for a lease
that has not been renewed for a while. Before it acknowledges another renewal of that lease, it logs that the mark is
withdrawn. So the last mark of a term proves that no later renewal was acknowledged in that term, and the next leader
may count the idle time in the mark plus the time since it applied the mark.

Marks are hints, and are kept in memory only. Losing one (in a restart, or on a release that does not know them) gives
the lease its full TTL again, which is always safe. Only the marks of the directly preceding term count, because the
leader of a term in between may have acknowledged renewals without knowing the marks. Every leader that acknowledges a
renewal has committed an entry, so such a term cannot be overlooked.

This module is pure: time is an argument, in monotonic seconds.
"""

from collections.abc import Iterable, Iterator

from plasmacloud.chainfire.mvcc.lease_table import Lease, LeaseTable
from plasmacloud.chainfire.state.lease_commands import IdleMark

_SPARE_MARKS = 1000


class IdleLeases:
    """The marks of the latest term that has any, as one member has applied them.

    Time counts only while the member runs and has a leader. At other times, holders may be unable to renew.
    """

    def __init__(self, table: LeaseTable, tick_s: float, now: float) -> None:
        """Start without marks. `tick` must be called about every ``tick_s``."""
        self._table = table
        self._longest_s = 2 * tick_s
        self._ticked_at = now
        self._served_s = 0.0
        self._term = 0
        self._marks: dict[int, tuple[Lease, float]] = {}  # lease ID -> the lease, and since when it is idle

    def tick(self, now: float, *, has_leader: bool) -> None:
        """Let time pass."""
        if has_leader:
            self._served_s += min(now - self._ticked_at, self._longest_s)
        self._ticked_at = now

    def record(self, term: int, marks: Iterable[IdleMark]) -> None:
        """Record the marks of an applied entry of ``term``."""
        table = self._table
        if term != self._term:
            self._term, self._marks = term, {}
        now = self._served_s + self._longest_s  # the next tick may add time that has already passed
        for lease_id, granted_at, idle_ms in marks:
            lease = table.get(lease_id)
            if lease is not None and lease.granted_at == granted_at and idle_ms:
                self._marks[lease_id] = lease, now - idle_ms / 1000
            else:
                self._marks.pop(lease_id, None)
        if len(self._marks) > 2 * len(table) + _SPARE_MARKS:
            self._marks = {key: mark for key, mark in self._marks.items() if table.get(key) is mark[0]}

    def left_by(self, term: int) -> Iterator[tuple[Lease, float]]:
        """Yield the leases that were marked when ``term`` ended, each with a lower bound of its idle seconds."""
        if term == self._term:
            for lease, since in self._marks.values():
                yield lease, self._served_s - since
