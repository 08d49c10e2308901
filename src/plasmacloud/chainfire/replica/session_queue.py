"""A session queue: an ordered stream of one member's commands to the leader.

A member has two. The first carries writes, many per entry. The second carries membership changes, one per entry and one
at a time, so that a waiting change delays no write. Each queue numbers its commands in its own session (see
`state_machine`), under its own origin.

This module is pure: time is an argument, in monotonic seconds.
"""

from collections.abc import Iterator
from typing import Generic, TypeVar

from plasmacloud.chainfire.replica.proposals import ProposalQueue
from plasmacloud.chainfire.state.commands import encode_batch

W = TypeVar("W")

RESEND_MIN_S = 0.3
RESEND_MAX_S = 2.0
_NEVER = float("inf")


class SessionQueue(Generic[W]):
    """A `ProposalQueue` with its session and its resend timer."""

    def __init__(self, origin: int, incarnation: int, queue: ProposalQueue[W], *, batch_bytes: int) -> None:
        """Create the queue. A batch is closed beyond ``batch_bytes``; 0 gives batches of one command."""
        self.session = (origin, incarnation)
        self.queue = queue
        self._batch_bytes = batch_bytes
        self._again_at = _NEVER
        self._again_delay_s = RESEND_MIN_S

    @property
    def has_unsent(self) -> bool:
        """Whether `take` would return something."""
        return self.queue.unsent_count > 0

    def take(self, now: float) -> list[bytes]:
        """Return all unsent commands as encoded batches, to be sent to the leader now."""
        batches: list[bytes] = []
        while (batch := self.queue.take(self._batch_bytes)) is not None:
            batches.append(encode_batch(*self.session, batch.first_seq, batch.commands))
        self._expect_progress(now)
        return batches

    def send_again_soon(self) -> None:
        """Schedule an immediate resend, after a leader change or a lost connection."""
        self._again_at = 0.0
        self._again_delay_s = RESEND_MIN_S

    def throttled(self, now: float) -> None:
        """Postpone the resend while this member is busy applying entries, since the delay does not indicate a loss."""
        if 0.0 < self._again_at < _NEVER:
            self._again_at = max(self._again_at, now + self._again_delay_s)

    def is_due(self, now: float) -> bool:
        """Return whether the in-flight commands should be resent."""
        return now >= self._again_at

    def again(self, now: float) -> Iterator[bytes]:
        """Yield all in-flight commands as encoded batches, oldest first, and double the resend delay."""
        self._again_delay_s = min(self._again_delay_s * 2, RESEND_MAX_S)
        self._again_at = _NEVER
        self._expect_progress(now)
        for batch in self.queue.again(self._batch_bytes):
            yield encode_batch(*self.session, batch.first_seq, batch.commands)

    def progressed(self, now: float) -> None:
        """Reset the resend timer after commands were executed."""
        self._again_at = _NEVER
        self._again_delay_s = RESEND_MIN_S
        self._expect_progress(now)

    def _expect_progress(self, now: float) -> None:
        """Start the resend timer if commands are in flight and it is not running."""
        if self._again_at == _NEVER and self.queue.in_flight_count:
            self._again_at = now + self._again_delay_s
