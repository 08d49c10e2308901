"""Linearizable reads: each is answered from a state at least as new as the moment it arrived.

Reads that arrive together share one *round*. The leader confirms its leadership with a quorum and returns its commit
index; once this member has applied that index, the round's reads may be answered (Raft thesis, section 6.4). An
unanswered round is retried with exponential backoff. It remains the same round, because whichever attempt is answered,
the quorum was asked after the reads began. Abandoning rounds instead would starve members whose round trip to the
leader exceeds the first timeout.

This module is pure: time is an argument, in monotonic seconds.
"""

from collections import deque
from typing import Generic, TypeVar

W = TypeVar("W")

FIRST_WAIT_S = 0.15
LONGEST_WAIT_S = 2.0
MAX_ROUNDS = 4  # rounds under way at once: one is confirmed while the next collects


class _Round(Generic[W]):
    __slots__ = ("again_at", "context", "index", "reads", "wait_s")

    def __init__(self, context: int, reads: list[tuple[W, float]], started: float) -> None:
        self.context = context
        self.reads = reads
        self.wait_s = FIRST_WAIT_S
        self.again_at = started + self.wait_s
        self.index: int | None = None  # the confirmed read index


class ReadQueue(Generic[W]):
    """Reads that wait for their read index. ``W`` is the caller's waiter type.

    ``first_context`` must exceed every context of earlier incarnations, because an answer to one of those may still be
    in flight and may be older than a read of this incarnation.
    """

    def __init__(self, *, first_context: int = 1) -> None:
        self._waiting: list[tuple[W, float]] = []  # each waiter with its deadline
        self._rounds: deque[_Round[W]] = deque()
        self._in_rounds = 0  # the number of their reads
        self._next_context = first_context

    def __len__(self) -> int:
        return len(self._waiting) + self._in_rounds

    @property
    def has_waiting(self) -> bool:
        """Whether a new round could be started now."""
        return bool(self._waiting) and len(self._rounds) < MAX_ROUNDS

    def submit(self, waiter: W, deadline: float) -> None:
        self._waiting.append((waiter, deadline))

    def start_round(self, now: float) -> int:
        """Put all waiting reads into a new round and return its unique context."""
        assert self.has_waiting
        context = self._next_context
        self._next_context += 1
        self._rounds.append(_Round(context, self._waiting, now))
        self._in_rounds += len(self._waiting)
        self._waiting = []
        return context

    def confirmed(self, context: int, index: int) -> None:
        """Record the confirmed read index of a round. Answers to finished rounds are ignored."""
        for round_ in self._rounds:
            if round_.context == context and round_.index is None:
                round_.index = index

    def take_ready(self, applied: int) -> list[W]:
        """Remove and return the reads that can be answered at the applied index ``applied``."""
        if not self._rounds:
            return []
        ready: list[W] = []
        kept: deque[_Round[W]] = deque()
        for round_ in self._rounds:
            if round_.index is not None and round_.index <= applied:
                ready += [waiter for waiter, _ in round_.reads]
            else:
                kept.append(round_)
        self._rounds = kept
        self._in_rounds -= len(ready)
        return ready

    def due_for_retry(self, now: float, *, all_of_them: bool = False) -> list[int]:
        """Return the contexts of the rounds to retry now. ``all_of_them`` retries every open round for a new leader."""
        due = [r for r in self._rounds if r.index is None and (all_of_them or r.again_at <= now)]
        for round_ in due:
            round_.wait_s = FIRST_WAIT_S if all_of_them else min(2 * round_.wait_s, LONGEST_WAIT_S)
            round_.again_at = now + round_.wait_s
        return [round_.context for round_ in due]

    def expire(self, now: float) -> list[W]:
        """Remove the reads whose deadline has passed and return their waiters, which the caller must fail."""
        expired: list[W] = []

        def keep(reads: list[tuple[W, float]]) -> list[tuple[W, float]]:
            if not reads or min([deadline for _, deadline in reads]) > now:
                return reads
            expired.extend([waiter for waiter, deadline in reads if deadline <= now])
            return [read for read in reads if read[1] > now]

        self._waiting = keep(self._waiting)
        for round_ in self._rounds:
            round_.reads = keep(round_.reads)
        self._rounds = deque(round_ for round_ in self._rounds if round_.reads)
        self._in_rounds = sum([len(round_.reads) for round_ in self._rounds])
        return expired

    def abandon(self) -> list[W]:
        """Remove all reads and return their waiters."""
        waiters = [waiter for waiter, _ in self._waiting]
        waiters += [waiter for round_ in self._rounds for waiter, _ in round_.reads]
        self._waiting = []
        self._rounds.clear()
        self._in_rounds = 0
        return waiters
