"""The pending requests of this member's clients: commands and linearizable reads.

Every request has a deadline and is answered exactly once. An error tells the client whether the request was not
executed or has an unknown outcome. Under overload, new requests are refused before any work is done.
"""

import asyncio
from collections import deque
from itertools import chain

from plasmacloud.chainfire.config import ServerConfig
from plasmacloud.chainfire.replica.admission import Admission
from plasmacloud.chainfire.replica.proposals import Overloaded, ProposalQueue
from plasmacloud.chainfire.replica.reads import ReadQueue
from plasmacloud.chainfire.replica.request_stats import RequestStats
from plasmacloud.chainfire.replica.session_queue import SessionQueue
from plasmacloud.chainfire.replica.waiters import NO_LEADER, STOPPING, TIMED_OUT, TOO_MANY_REQUESTS, ReadWaiter, Waiter
from plasmacloud.chainfire.state.member_commands import MEMBERSHIP_KINDS, change_origin
from plasmacloud.rpc.status import StatusCode

_READS_S = 0.005  # answering reads yields to heartbeats after this long


class ClientRequests:
    """A replica's queues of pending commands and reads."""

    def __init__(self, config: ServerConfig, incarnation: int, stats: RequestStats) -> None:
        self._config = config
        self.stats = stats
        self._loop = asyncio.get_running_loop()
        self._admission = Admission(config.max_inflight_commands)
        self.writes = self._session_queue(config.member.id, incarnation, batch_bytes=config.tuning.batch_bytes)
        self.changes = self._session_queue(change_origin(config.member.id), incarnation, batch_bytes=0)
        self.session_queues = (self.writes, self.changes)
        self.reads: ReadQueue[ReadWaiter] = ReadQueue(first_context=incarnation)
        self._answerable: deque[ReadWaiter] = deque()  # reads for which the local state is new enough

    def _session_queue(self, origin: int, incarnation: int, *, batch_bytes: int) -> SessionQueue[Waiter]:
        queue: ProposalQueue[Waiter] = ProposalQueue(
            max_commands=self._config.max_inflight_commands,
            max_bytes=self._config.max_inflight_bytes,
            is_gone=lambda waiter: waiter.done,
        )
        return SessionQueue(origin, incarnation, queue, batch_bytes=batch_bytes)

    # Load

    def sheds_command(self) -> bool:
        """Return whether to refuse a write because of overload. Call this before doing any work on it."""
        if full := self.writes.queue.full:
            self._admission.refused(self._loop.time())
            self.stats.overload_refusals += 1
        return full

    def sheds_read(self) -> bool:
        """Return whether to refuse a linearizable read because of overload."""
        if full := len(self.reads) >= self._config.max_inflight_commands:
            self.stats.overload_refusals += 1
        return full

    @property
    def commands_limit(self) -> int:
        """The current limit on pending commands."""
        return self.writes.queue.max_commands

    def executed(self, count: int, now: float) -> None:
        """Record that ``count`` writes were executed. Call this before they are removed from the queue."""
        queue = self.writes.queue
        waited_s = now - queue.oldest_deadline + self._config.request_timeout_s
        self.stats.executed(waited_s)
        queue.max_commands = self._admission.executed(waited_s, count, len(queue) - count, now)

    # New requests

    def submit(self, kind: int, body: bytes, waiter: Waiter) -> None:
        session_queue = self.changes if kind in MEMBERSHIP_KINDS else self.writes
        try:
            session_queue.queue.submit(kind, body, waiter, self._loop.time() + self._config.request_timeout_s)
        except Overloaded:
            self.stats.overload_refusals += 1
            waiter.fail(StatusCode.RESOURCE_EXHAUSTED, TOO_MANY_REQUESTS)

    def read(self, waiter: ReadWaiter) -> None:
        self.reads.submit(waiter, self._loop.time() + self._config.request_timeout_s)

    # Pending requests

    def pending(self) -> tuple[int, int]:
        """Return the numbers of unanswered commands and reads."""
        commands = sum(len(session_queue.queue) for session_queue in self.session_queues)
        return commands, len(self.reads) + len(self._answerable)

    @property
    def is_idle(self) -> bool:
        """Whether no request is pending."""
        return not (len(self.writes.queue) or len(self.changes.queue) or len(self.reads))

    def is_due(self, now: float) -> bool:
        """Return whether a command has to be resent."""
        return self.writes.is_due(now) or self.changes.is_due(now)

    def send_again_soon(self) -> None:
        """Schedule a resend after a leader change or a reconnect, because the leader may have missed commands."""
        for session_queue in self.session_queues:
            session_queue.send_again_soon()

    def answer_reads(self, applied_index: int) -> bool:
        """Answer ready reads for a few milliseconds. Return True if some remain for the next run."""
        answerable = self._answerable
        answerable.extend(self.reads.take_ready(applied_index))
        if not answerable:
            return False
        until = self._loop.time() + _READS_S
        while answerable:
            answerable.popleft().run()
            if self._loop.time() >= until:
                return True
        return False

    def expire(self, now: float, *, leaderless: bool) -> None:
        """Fail the requests that have timed out and, without a leader, all that were definitely not executed."""
        if leaderless:
            for read in self.reads.abandon():
                read.fail(StatusCode.UNAVAILABLE, NO_LEADER)
        for session_queue in self.session_queues:
            not_executed, unknown = session_queue.queue.expire(now)
            if leaderless:
                not_executed += session_queue.queue.refuse_unsent()
            for waiter in not_executed:
                waiter.fail(StatusCode.UNAVAILABLE, NO_LEADER)
            for waiter in unknown:
                waiter.fail(StatusCode.UNAVAILABLE, TIMED_OUT)
        for read in self.reads.expire(now):
            read.fail(StatusCode.UNAVAILABLE, TIMED_OUT)

    def stop(self) -> None:
        """Fail all pending requests because the member is stopping."""
        for session_queue in self.session_queues:
            for waiter in session_queue.queue.refuse_unsent():
                waiter.fail(StatusCode.UNAVAILABLE, STOPPING)
            for waiter in session_queue.queue.abandon():
                waiter.fail(StatusCode.UNAVAILABLE, TIMED_OUT)
        for read in chain(self.reads.abandon(), self._answerable):
            read.fail(StatusCode.UNAVAILABLE, STOPPING)
        self._answerable.clear()
