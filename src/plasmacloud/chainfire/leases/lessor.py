"""Lease expiry, which only the leader decides.

The guarantee is one-sided. A lease does not expire before its time to live (TTL) has passed since the holder *sent* its
last acknowledged renewal; it may expire later. So a holder that counts from the time of sending gives up before the
store does. The guarantee rests on four rules:

- A deadline counts from the arrival of the renewal at the leader, which is later than its sending.
- A renewal is acknowledged only after a quorum has confirmed, since its arrival, that this member is still the leader
  (`lease_tasks`). The next leader is elected after that and restarts the full TTL of every lease, except
  for those that the log proves to be idle (`idle_leases`).
- The command that expires a lease is valid only in the term in which expiry was decided (`lease_commands`).
- Time is read from a `LeaseClock`, which never runs faster than real time.

This module is pure: time is an argument, in seconds of a `LeaseClock`.
"""

import heapq
from collections import deque
from collections.abc import Iterable
from enum import Enum

from plasmacloud.chainfire.mvcc.lease_table import Lease, LeaseTable
from plasmacloud.chainfire.state.lease_commands import IdleMark

MAX_TTL_S = 9_000_000_000
"""The largest TTL, as in etcd."""
MAX_ENDING = 500
"""The maximum number of leases being expired at once, so that client requests are not starved."""
IDLE_AFTER_S = 10.0
"""A lease is marked as idle after this long without a renewal, or after half its TTL if that is shorter."""
LONG_PAUSE_S = 0.5
FORGIVEN_EVERY_S = 10.0
_TAKEOVER_S = 0.5  # the least time that a new leader leaves an idle lease, for renewals that waited for a leader
_MAX_MARKS = 1000  # per command
_SPARE_ENTRIES = 1000
_FEW = 100  # up to this many pushes are cheaper than rebuilding the heap


class LeaseClock:
    """A clock that follows real time, except that it leaves out an occasional long pause of this process.

    Holders cannot renew during a pause, so it is no evidence that they are gone. But a process that runs only in fits
    must still expire leases. So a pause counts as at most `LONG_PAUSE_S`, but only once in `FORGIVEN_EVERY_S`.
    """

    def __init__(self, tick_s: float, now: float) -> None:
        """Start the clock. ``now`` is in monotonic seconds, and `tick` must be called about every ``tick_s``."""
        self._late_s = 2 * tick_s
        self._longest_s = max(LONG_PAUSE_S, self._late_s)
        self._ticked_at = now
        self._passed_s = 0.0
        self._forgives_from_s = 0.0
        self._recent = deque([0.0], maxlen=3)  # the times of the last ticks
        self._punctual = 2  # the number of ticks since a late one

    def tick(self, now: float) -> float:
        """Advance the clock and return its time."""
        gap_s, forgives = now - self._ticked_at, self._passed_s >= self._forgives_from_s
        self._passed_s = self.read(now)
        self._ticked_at = now
        if forgives and gap_s > self._longest_s:
            self._forgives_from_s = self._passed_s + FORGIVEN_EVERY_S
        self._recent.append(self._passed_s)
        self._punctual = 0 if gap_s > self._late_s else self._punctual + 1
        return self._passed_s

    def read(self, now: float) -> float:
        gap_s = now - self._ticked_at
        return self._passed_s + (min(gap_s, self._longest_s) if self._passed_s >= self._forgives_from_s else gap_s)

    @property
    def settled_s(self) -> float:
        """The time up to which leases may be expired. After a late tick it lags, while waiting renewals are read."""
        return self._passed_s if self._punctual >= 2 else self._recent[0]


class Mark(Enum):
    """Whether the log may say that a lease is idle."""

    NONE = "none"
    SET = "set"
    WITHDRAWING = "withdrawing"


class _Deadline:
    """The leader's deadline for one lease."""

    __slots__ = ("deadline", "ending", "lease", "mark", "renewed")

    def __init__(self, lease: Lease, deadline: float) -> None:
        self.lease = lease
        self.deadline = deadline
        self.ending = False  # the expiry command is in flight
        self.renewed = False  # in this term
        self.mark = Mark.NONE

    @property
    def idle_at(self) -> float:
        """The time at which the lease is marked unless it is renewed."""
        ttl_s = self.lease.ttl_s
        return self.deadline - ttl_s + min(ttl_s / 2, IDLE_AFTER_S)


class Lessor:
    """The deadlines of all leases, in one term of one leader."""

    def __init__(self, table: LeaseTable, now: float) -> None:
        """Start the term by giving every lease its full TTL from now."""
        self._table = table
        self._terms: dict[int, _Deadline] = {}
        self._due: list[tuple[float, int]] = []  # a heap of (deadline, lease id); renewals do not touch it
        self._idling: list[tuple[float, int]] = []  # likewise with `idle_at`, for the leases that are not marked
        self._ending: dict[int, _Deadline] = {}
        self.follow(now)

    def follow(self, now: float) -> None:
        """Start tracking the leases granted since the last call. Their TTL counts from now.

        They are the last entries in the table, so the call costs nothing if there are none.
        """
        fresh: list[_Deadline] = []
        for lease in self._table.newest_first():
            known = self._terms.get(lease.id)
            if known is not None and known.lease is lease:
                break
            fresh.append(_Deadline(lease, now + lease.ttl_s))
        for term in fresh:
            self._terms[term.lease.id] = term
        if len(fresh) > _FEW:
            self._due += [(term.deadline, term.lease.id) for term in fresh]
            heapq.heapify(self._due)
            self._idling += [(term.idle_at, term.lease.id) for term in fresh]
            heapq.heapify(self._idling)
        else:
            for term in fresh:
                heapq.heappush(self._due, (term.deadline, term.lease.id))
                heapq.heappush(self._idling, (term.idle_at, term.lease.id))
        if len(self._due) > 2 * len(self._table) + _SPARE_ENTRIES:
            self._clear_away()

    def renew(self, lease_id: int, now: float) -> None:
        """Restart a lease's TTL. This is safe even if the renewal cannot be acknowledged: late expiry is allowed."""
        self.follow(now)
        term = self._terms.get(lease_id)
        if term is not None and not term.ending:
            term.deadline = max(term.deadline, now + term.lease.ttl_s)
            term.renewed = True

    def inherit(self, idle: Iterable[tuple[Lease, float]], now: float) -> None:
        """Continue the countdown of the leases that the previous leader left idle for so many seconds."""
        self.follow(now)
        for lease, idle_s in idle:
            term = self._terms.get(lease.id)
            if term is not None and term.lease is lease and not term.renewed:
                term.deadline = min(term.deadline, now + max(lease.ttl_s - idle_s, _TAKEOVER_S))
        self._clear_away()

    def mark_idle(self, now: float) -> list[IdleMark]:
        """Return the marks to log now. From then on, these leases are `is_marked`, whatever becomes of the command."""
        marks: list[IdleMark] = []
        while self._idling and self._idling[0][0] <= now and len(marks) < _MAX_MARKS:
            _, lease_id = heapq.heappop(self._idling)
            term = self._current(lease_id)
            if term is None or term.ending or term.mark is not Mark.NONE:
                continue
            if term.idle_at > now:
                heapq.heappush(self._idling, (term.idle_at, lease_id))
            else:
                term.mark = Mark.SET
                marks.append((lease_id, term.lease.granted_at, int(1000 * (now + term.lease.ttl_s - term.deadline))))
        return marks

    def is_marked(self, lease_id: int) -> bool:
        """Return whether the log may say that the lease is idle. A renewal must then not be acknowledged."""
        term = self._current(lease_id)
        return term is not None and term.mark is not Mark.NONE

    def withdraw(self, lease_ids: Iterable[int]) -> list[IdleMark]:
        """Return the withdrawals to log for those leases that are marked. Report the outcome to `withdrawn`."""
        marks: list[IdleMark] = []
        for lease_id in lease_ids:
            term = self._current(lease_id)
            if term is not None and term.mark is Mark.SET and not term.ending:
                term.mark = Mark.WITHDRAWING
                marks.append((lease_id, term.lease.granted_at, 0))
        return marks

    def withdrawn(self, marks: Iterable[IdleMark], *, executed: bool) -> None:
        """Record whether the withdrawals are known to have been executed in this term."""
        for lease_id, granted_at, _ in marks:
            term = self._current(lease_id)
            if term is not None and term.lease.granted_at == granted_at:
                term.mark = Mark.NONE if executed else Mark.SET
                if executed:
                    heapq.heappush(self._idling, (term.idle_at, lease_id))

    def _current(self, lease_id: int) -> _Deadline | None:
        term = self._terms.get(lease_id)
        return term if term is not None and self._table.get(lease_id) is term.lease else None

    def remaining_s(self, lease_id: int, now: float) -> float:
        """Return the remaining time of an existing lease."""
        self.follow(now)
        return max(0.0, self._terms[lease_id].deadline - now)

    def is_ending(self, lease_id: int) -> bool:
        """Return whether the lease has expired but is not deleted yet. It can no longer be renewed."""
        term = self._terms.get(lease_id)
        return term is not None and term.ending and self._table.get(lease_id) is term.lease

    def expired(self, now: float, settled: float | None = None) -> list[Lease]:
        """Return the leases to expire now, or only those that were due at the earlier time ``settled``.

        Each stays `is_ending` until it is deleted or `cancel_expiry` is called.
        """
        for lease_id, ending in list(self._ending.items()):
            if self._table.get(lease_id) is not ending.lease:
                del self._ending[lease_id]
                if self._terms.get(lease_id) is ending:
                    del self._terms[lease_id]
        self.follow(now)
        due = now if settled is None else settled
        expired: list[Lease] = []
        while self._due and self._due[0][0] <= due and len(self._ending) < MAX_ENDING:
            _, lease_id = heapq.heappop(self._due)
            term = self._terms.get(lease_id)
            if term is None or term.ending:
                continue
            if self._table.get(lease_id) is not term.lease:
                del self._terms[lease_id]
            elif term.deadline > due:
                heapq.heappush(self._due, (term.deadline, lease_id))
            else:
                term.ending = True
                self._ending[lease_id] = term
                expired.append(term.lease)
        return expired

    def cancel_expiry(self, lease: Lease) -> None:
        """Resume tracking a lease whose expiry command was definitely not executed and never will be.

        Do not call this for an unknown outcome: a command still in flight would delete a lease that has been renewed
        since.
        """
        term = self._ending.get(lease.id)
        if term is not None and term.lease is lease:
            del self._ending[lease.id]
            term.ending = False
            heapq.heappush(self._due, (term.deadline, lease.id))

    def _clear_away(self) -> None:
        """Drop the deadlines of leases that were revoked before they expired, and rebuild the heaps."""
        table = self._table
        for lease_id in [each for each, term in self._terms.items() if table.get(each) is not term.lease]:
            del self._terms[lease_id]
        self._due = [(term.deadline, lease_id) for lease_id, term in self._terms.items() if not term.ending]
        heapq.heapify(self._due)
        self._idling = [(term.idle_at, lease_id) for lease_id, term in self._terms.items() if term.mark is Mark.NONE]
        heapq.heapify(self._idling)
