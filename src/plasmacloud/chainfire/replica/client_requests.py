"""What this member's clients wait for: commands on their way into the log, and linearizable reads.

Every request has a deadline and is answered exactly once. Whoever cannot be answered is told what is known: that
nothing was executed, or that nobody knows. Under load new requests are refused before anything is done about them.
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
    """Belongs to one replica."""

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
        """Whether a write is refused now because of load: to be asked before anything is done about it."""
        if full := self.writes.queue.full:
            self._admission.refused(self._loop.time())
            self.stats.overload_refusals += 1
        return full

    def sheds_read(self) -> bool:
        """Whether a linearizable read is refused now because of load."""
        if full := len(self.reads) >= self._config.max_inflight_commands:
            self.stats.overload_refusals += 1
        return full

    @property
    def commands_limit(self) -> int:
        """How many commands may wait now."""
        return self.writes.queue.max_commands

    def executed(self, count: int, now: float) -> None:
        """So many writes have been executed; to be called before they are taken off the queue."""
        queue = self.writes.queue
        waited_s = now - queue.oldest_deadline + self._config.request_timeout_s
        self.stats.executed(waited_s)
        queue.max_commands = self._admission.executed(waited_s, count, len(queue) - count, now)

    # New requests

    def submit(self, kind: int, body: bytes, waiter: Waiter) -> None:
        """Queue a command."""
        session_queue = self.changes if kind in MEMBERSHIP_KINDS else self.writes
        try:
            session_queue.queue.submit(kind, body, waiter, self._loop.time() + self._config.request_timeout_s)
        except Overloaded:
            self.stats.overload_refusals += 1
            waiter.fail(StatusCode.RESOURCE_EXHAUSTED, TOO_MANY_REQUESTS)

    def read(self, waiter: ReadWaiter) -> None:
        """Queue a read."""
        self.reads.submit(waiter, self._loop.time() + self._config.request_timeout_s)

    # Those that wait

    def pending(self) -> tuple[int, int]:
        """Commands and reads that are not answered."""
        commands = sum(len(session_queue.queue) for session_queue in self.session_queues)
        return commands, len(self.reads) + len(self._answerable)

    def is_due(self, now: float) -> bool:
        """Whether a command has to be sent again."""
        return self.writes.is_due(now) or self.changes.is_due(now)

    def send_again_soon(self) -> None:
        """Another member leads, or the leader is back: it may know nothing of what was sent."""
        for session_queue in self.session_queues:
            session_queue.send_again_soon()

    def answer_reads(self, applied_index: int) -> bool:
        """For a few milliseconds; True: some wait for their next turn, and see a later state."""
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
        """Give up what has waited too long; without a leader, everything that was certainly not executed."""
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
        """Answer everybody: the member ends."""
        for session_queue in self.session_queues:
            for waiter in session_queue.queue.refuse_unsent():
                waiter.fail(StatusCode.UNAVAILABLE, STOPPING)
            for waiter in session_queue.queue.abandon():
                waiter.fail(StatusCode.UNAVAILABLE, TIMED_OUT)
        for read in chain(self.reads.abandon(), self._answerable):
            read.fail(StatusCode.UNAVAILABLE, STOPPING)
        self._answerable.clear()
