"""Lease expiry, which only the leader decides.

The guarantee is one-sided. A lease does not expire before its time to live (TTL) has passed since the holder *sent* its
last acknowledged renewal; it may expire later. So a holder that counts from the time of sending gives up before the
store does. The guarantee rests on four rules:

- A deadline counts from the arrival of the renewal at the leader, which is later than its sending.
- A renewal is acknowledged only after a quorum has confirmed, since its arrival, that this member is still the leader
  (`lease_tasks`). The next leader is elected after that and restarts the full TTL of every lease.
- The command that expires a lease is valid only in the term in which expiry was decided (`lease_commands`).
- Time is read from a `LeaseClock`, which never runs faster than real time.

This module is pure: time is an argument, in seconds of a `LeaseClock`.
"""

import heapq

from plasmacloud.chainfire.mvcc.lease_table import Lease, LeaseTable

MAX_TTL_S = 9_000_000_000
"""The largest TTL, as in etcd."""
MAX_ENDING = 500
"""The maximum number of leases being expired at once, so that client requests are not starved."""
_SPARE_ENTRIES = 1000
_FEW = 100  # up to this many pushes are cheaper than rebuilding the heap


class LeaseClock:
    """A clock that counts the seconds in which this process ran. A pause of any length counts as at most two ticks.

    Renewals that arrive while the process is paused or busy wait in its sockets, so that time is no evidence that a
    holder is gone.
    """

    def __init__(self, tick_s: float, now: float) -> None:
        """Start the clock. ``now`` is in monotonic seconds, and `tick` must be called about every ``tick_s``."""
        self._longest_s = 2 * tick_s
        self._ticked_at = now
        self._passed_s = 0.0

    def tick(self, now: float) -> float:
        """Advance the clock and return its time."""
        self._passed_s = self.read(now)
        self._ticked_at = now
        return self._passed_s

    def read(self, now: float) -> float:
        return self._passed_s + min(now - self._ticked_at, self._longest_s)


class _Deadline:
    """The leader's deadline for one lease."""

    __slots__ = ("deadline", "ending", "lease")

    def __init__(self, lease: Lease, deadline: float) -> None:
        self.lease = lease
        self.deadline = deadline
        self.ending = False  # the expiry command is in flight


class Lessor:
    """The deadlines of all leases, in one term of one leader."""

    def __init__(self, table: LeaseTable, now: float) -> None:
        """Start the term by giving every lease its full TTL from now."""
        self._table = table
        self._terms: dict[int, _Deadline] = {}
        self._due: list[tuple[float, int]] = []  # a heap of (deadline, lease id); renewals do not touch it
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
        else:
            for term in fresh:
                heapq.heappush(self._due, (term.deadline, term.lease.id))
        if len(self._due) > 2 * len(self._table) + _SPARE_ENTRIES:
            self._clear_away()

    def renew(self, lease_id: int, now: float) -> None:
        """Restart a lease's TTL. This is safe even if the renewal cannot be acknowledged: late expiry is allowed."""
        self.follow(now)
        term = self._terms.get(lease_id)
        if term is not None and not term.ending:
            term.deadline = max(term.deadline, now + term.lease.ttl_s)

    def remaining_s(self, lease_id: int, now: float) -> float:
        """Return the remaining time of an existing lease."""
        self.follow(now)
        return max(0.0, self._terms[lease_id].deadline - now)

    def is_ending(self, lease_id: int) -> bool:
        """Return whether the lease has expired but is not deleted yet. It can no longer be renewed."""
        term = self._terms.get(lease_id)
        return term is not None and term.ending and self._table.get(lease_id) is term.lease

    def expired(self, now: float) -> list[Lease]:
        """Return the leases to expire now. Each stays `is_ending` until it is deleted or `cancel_expiry` is called."""
        for lease_id, ending in list(self._ending.items()):
            if self._table.get(lease_id) is not ending.lease:
                del self._ending[lease_id]
                if self._terms.get(lease_id) is ending:
                    del self._terms[lease_id]
        self.follow(now)
        expired: list[Lease] = []
        while self._due and self._due[0][0] <= now and len(self._ending) < MAX_ENDING:
            _, lease_id = heapq.heappop(self._due)
            term = self._terms.get(lease_id)
            if term is None or term.ending:
                continue
            if self._table.get(lease_id) is not term.lease:
                del self._terms[lease_id]
            elif term.deadline > now:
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
        """Drop the deadlines of leases that were revoked before they expired."""
        table = self._table
        for lease_id in [each for each, term in self._terms.items() if table.get(each) is not term.lease]:
            del self._terms[lease_id]
        self._due = [(term.deadline, lease_id) for lease_id, term in self._terms.items() if not term.ending]
        heapq.heapify(self._due)
