"""Lease renewal and expiry: the I/O around `lessor` and `forwarding`.

Any member accepts a renewal and forwards it to the leader. The leader records its arrival and answers once a quorum has
confirmed, after that arrival, that it is still the leader. All queries of one event loop iteration share a confirmation
round with its linearizable reads. Renewals need no log entry and no disk write; `lessor` explains why that is safe.

An expired lease is deleted by a command. A renewal that arrives in the meantime waits for the outcome, and is refused
only once the lease is gone. The renewal of a lease that is marked as idle (`idle_leases`) waits until the log has
withdrawn the mark.
"""

import asyncio
from collections.abc import Iterable
from typing import TYPE_CHECKING, Protocol

from plasmacloud.base.logging import get_logger
from plasmacloud.chainfire.leases.forwarding import (
    LeaseAnswer,
    LeaseQueries,
    LeaseQuery,
    decode_answers,
    decode_queries,
    encode_answers,
    encode_queries,
)
from plasmacloud.chainfire.leases.idle_leases import IdleLeases
from plasmacloud.chainfire.leases.lessor import LeaseClock, Lessor
from plasmacloud.chainfire.mvcc.lease_table import Lease
from plasmacloud.chainfire.replica import frames
from plasmacloud.chainfire.replica.waiters import NO_LEADER, NOT_EXECUTED, STOPPING, TIMED_OUT, TOO_MANY_REQUESTS
from plasmacloud.chainfire.state.lease_commands import IdleMark, encode_expiry, encode_idle_marks
from plasmacloud.chainfire.state.member_commands import CommandKind
from plasmacloud.rpc.status import StatusCode

if TYPE_CHECKING:
    from plasmacloud.chainfire.replica.replica import Replica

log = get_logger("chainfire")


class LeaseWaiter(Protocol):
    """The receiver of a lease query's result. Exactly one of its methods is called, once."""

    def answer(self, ttl_s: int, remaining_s: float) -> None:
        """Deliver the granted TTL (0 if the lease does not exist) and the remaining time."""

    def fail(self, code: StatusCode, message: str) -> None: ...


class LeaseTasks:
    """A replica's handling of lease queries, renewals and expiry."""

    lessor_class = Lessor

    def __init__(self, replica: "Replica", *, first_number: int, tick_s: float) -> None:
        """Create the tasks. `poll` must be called about every ``tick_s``."""
        self._replica = replica
        self._table = replica.machine.store.leases
        self._loop = asyncio.get_running_loop()
        self._queries: LeaseQueries[LeaseWaiter] = LeaseQueries(first_number=first_number)
        self._clock = LeaseClock(tick_s, self._loop.time())
        self._lessor: Lessor | None = None  # only while this member is the leader
        self._lessor_term = 0
        self._idle = IdleLeases(self._table, tick_s, self._loop.time())
        self._inherited = False  # whether the lessor knows the previous leader's idle marks
        replica.machine.on_idle_marks = self._idle.record
        # Renewals of leases that are being expired or are marked as idle, by forwarding member and query number.
        self._held: dict[tuple[int, int], LeaseQuery] = {}

    # For the services

    def ask(self, lease_id: int, waiter: LeaseWaiter, *, renew: bool) -> None:
        """Query the leader for a lease's remaining time, and with ``renew`` restart its TTL."""
        replica = self._replica
        if replica.stopping or replica.leaderless:
            waiter.fail(StatusCode.UNAVAILABLE, STOPPING if replica.stopping else NO_LEADER)
        elif len(self._queries) >= replica.config.max_inflight_commands:
            waiter.fail(StatusCode.RESOURCE_EXHAUSTED, TOO_MANY_REQUESTS)
        else:
            deadline = self._loop.time() + replica.config.request_timeout_s
            self._queries.submit(lease_id, waiter, deadline, renew=renew)
            replica.wake()

    # For the replica

    def leader_changed(self) -> None:
        """Resend all pending queries to the new leader, and drop renewals held for an earlier expiry."""
        self._held.clear()
        self._queries.resend_all()

    def send(self) -> None:
        """Send due queries to the leader. Call this once per run of the pump, before read rounds are started."""
        if not len(self._queries):
            return
        now = self._loop.time()
        if not self._queries.is_due(now):
            return
        leader = self._replica.leader_id
        if leader == self._replica.member_id:
            self._take(leader, self._queries.due(now))
        elif leader and self._replica.transport.is_connected(leader):
            self._replica.transport.send(leader, frames.LEASE_QUERIES + encode_queries(self._queries.due(now)))

    def on_queries(self, sender: int, frame: bytes) -> None:
        """Handle lease queries that another member forwarded. Raises `BadLeaseFrame` if they are malformed."""
        self._take(sender, decode_queries(frame))

    def on_answers(self, frame: bytes) -> None:
        """Handle the leader's answers. Raises `BadLeaseFrame` if they are malformed."""
        self._pass_on(decode_answers(frame))

    def settle(self) -> None:
        """Answer held renewals that need wait no longer. Call this once per run of the pump, after applying."""
        if not self._held:
            return
        held, self._held = self._held, {}
        if not self._replica.is_leader or self._replica.raft.term != self._lessor_term:
            return  # the senders will ask the next leader
        for (sender, _), question in held.items():
            self._answer(sender, [question])

    def poll(self, now: float) -> None:
        """Expire overdue leases, and fail queries that have timed out."""
        time = self._clock.tick(now)
        replica = self._replica
        self._idle.tick(now, has_leader=replica.leader_id != 0)
        for waiter in self._queries.abandon() if replica.leaderless else self._queries.expire(now):
            waiter.fail(StatusCode.UNAVAILABLE, NO_LEADER if replica.leaderless else TIMED_OUT)
        if not replica.is_leader:
            self._lessor = None
        elif replica.raft.takes_proposals and not replica.stopping:
            lessor = self._current_lessor(time)
            for lease in lessor.expired(time, self._clock.settled_s):
                log.debug("lease expired", lease=f"{lease.id:x}")
                body = encode_expiry(self._lessor_term, lease)
                replica.submit(CommandKind.LEASE_EXPIRE, body, _Ending(lessor, lease))
            self._log_marks(lessor.mark_idle(time), _Marking(lessor, []))
            self._withdraw_marks(lessor, self._held.values())  # again, if an attempt has failed
        if self._held:
            replica.wake()

    @property
    def waits(self) -> bool:
        """Whether a query has to be sent now."""
        return self._queries.is_due(self._loop.time())

    def close(self) -> None:
        """Fail all pending queries because the member is stopping."""
        self._held.clear()
        for waiter in self._queries.abandon():
            waiter.fail(StatusCode.UNAVAILABLE, STOPPING)

    def pending(self) -> int:
        """Return the number of unanswered lease queries of this member's clients."""
        return len(self._queries)

    # On the leader

    def _current_lessor(self, time: float) -> Lessor:
        """Return this term's lessor. A new one gives every lease its full TTL, until the idle marks are known."""
        term, machine = self._replica.raft.term, self._replica.machine
        if self._lessor is None or self._lessor_term != term:
            self._lessor, self._lessor_term = self.lessor_class(self._table, time), term
            self._held.clear()  # they were waiting for an expiry of an earlier term
            self._inherited = False
        if not self._inherited and machine.applied_term == term:  # all entries of earlier terms are applied
            self._inherited = True
            self._lessor.inherit(self._idle.left_by(machine.previous_term), time)
        return self._lessor

    def _withdraw_marks(self, lessor: Lessor, questions: Iterable[LeaseQuery]) -> None:
        marks = lessor.withdraw([question.lease_id for question in questions if question.renew])
        self._log_marks(marks, _Marking(lessor, marks))

    def _log_marks(self, marks: list[IdleMark], waiter: "_Marking") -> None:
        if marks:
            self._replica.submit(CommandKind.LEASE_EXPIRE, encode_idle_marks(self._lessor_term, marks), waiter)

    def _take(self, sender: int, questions: list[LeaseQuery]) -> None:
        """Accept queries on the leader. Other members drop them, and their senders retry."""
        replica = self._replica
        if not replica.is_leader:
            return
        time = self._clock.read(self._loop.time())
        lessor = self._current_lessor(time)
        for question in questions:
            if question.renew:
                lessor.renew(question.lease_id, time)
        self._withdraw_marks(lessor, questions)
        replica.confirm(_Confirmation(self, replica.raft.term, sender, questions))

    def confirmed(self, term: int, sender: int, questions: list[LeaseQuery]) -> None:
        """Answer queries once the state includes everything that was committed before they arrived.

        The quorum confirmed this member's leadership only if it is still the leader in the same term.
        """
        if self._replica.is_leader and self._replica.raft.term == term:
            self._answer(sender, questions)

    def _answer(self, sender: int, questions: list[LeaseQuery]) -> None:
        time = self._clock.read(self._loop.time())
        lessor = self._current_lessor(time)
        answers: list[LeaseAnswer] = []
        for question in questions:
            lease = self._table.get(question.lease_id)
            if lease is None:
                answers.append(LeaseAnswer(question.number, 0, 0))
            elif question.renew and (lessor.is_ending(lease.id) or lessor.is_marked(lease.id)):
                self._held[sender, question.number] = question
            else:
                remaining_ms = int(1000 * lessor.remaining_s(lease.id, time))
                answers.append(LeaseAnswer(question.number, lease.ttl_s, remaining_ms))
        if sender == self._replica.member_id:
            self._pass_on(answers)
        elif answers:
            self._replica.transport.send(sender, frames.LEASE_ANSWERS + encode_answers(answers))

    # On the member that was asked

    def _pass_on(self, answers: Iterable[LeaseAnswer]) -> None:
        for number, ttl_s, remaining_ms in answers:
            waiter = self._queries.answered(number)
            if waiter is not None:
                waiter.answer(ttl_s, remaining_ms / 1000)


class _Confirmation:
    """Lease queries that wait for confirmation that this member was the leader when they arrived."""

    def __init__(self, tasks: LeaseTasks, term: int, sender: int, questions: list[LeaseQuery]) -> None:
        self._tasks = tasks
        self._term = term
        self._sender = sender
        self._queries = questions

    def run(self) -> None:
        self._tasks.confirmed(self._term, self._sender, self._queries)

    def fail(self, _code: StatusCode, _message: str) -> None:
        """Do nothing; the sender retries or times out."""


class _Marking:
    """A waiter for a command with idle marks. ``lessor`` learns the outcome of the ``withdrawals`` among them."""

    done = False

    def __init__(self, lessor: Lessor, withdrawals: list[IdleMark]) -> None:
        self._lessor = lessor
        self._withdrawals = withdrawals

    def reply(self, _body: bytes) -> None:
        self._lessor.withdrawn(self._withdrawals, executed=True)

    def fail(self, _code: StatusCode, _message: str) -> None:
        self._lessor.withdrawn(self._withdrawals, executed=False)


class _Ending:
    """A waiter for a lease expiry command."""

    done = False

    def __init__(self, lessor: Lessor, lease: Lease) -> None:
        self._lessor = lessor
        self._lease = lease

    def reply(self, _body: bytes) -> None:
        """Do nothing; the lease table shows that the lease is gone."""

    def fail(self, code: StatusCode, message: str) -> None:
        log.debug("lease expiry command failed", lease=f"{self._lease.id:x}", code=code.name, reason=message)
        if message in NOT_EXECUTED:
            self._lessor.cancel_expiry(self._lease)
