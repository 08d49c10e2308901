"""What a member does about leases besides executing commands: the shell around `lessor` and `questions`.

Any member takes a renewal and passes it on to the leader. The leader notes its arrival, and answers when a quorum has
confirmed behind that that it still leads: all questions of a turn share a round with the linearizable reads of that
turn. There is no entry in the log and no write to a disk. Why that is enough is said in `lessor`.

A lease whose time is up is ended by a command. A renewal that comes meanwhile waits for the outcome: it is refused when
the lease is gone, and not before.
"""

import asyncio
from collections.abc import Iterable
from typing import TYPE_CHECKING, Protocol

from plasmacloud.base.logging import get_logger
from plasmacloud.chainfire.leases.forwarding import (
    Answer,
    LeaseQuestions,
    Question,
    decode_answers,
    decode_questions,
    encode_answers,
    encode_questions,
)
from plasmacloud.chainfire.leases.lessor import LeaseClock, Lessor
from plasmacloud.chainfire.mvcc.lease_table import Lease
from plasmacloud.chainfire.replica import frames
from plasmacloud.chainfire.replica.waiters import NO_LEADER, NOT_EXECUTED, STOPPING, TIMED_OUT, TOO_MANY_REQUESTS
from plasmacloud.chainfire.state.lease_commands import encode_expiry
from plasmacloud.chainfire.state.member_commands import CommandKind
from plasmacloud.rpc.status import StatusCode

if TYPE_CHECKING:
    from plasmacloud.chainfire.replica.replica import Replica

log = get_logger("chainfire")


class LeaseWaiter(Protocol):
    """Who asked about a lease. One of the two is called, once."""

    def answer(self, ttl_s: int, remaining_s: float) -> None:
        """The time to live as granted, 0: there is no such lease; and what is left of it."""

    def fail(self, code: StatusCode, message: str) -> None: ...


class LeaseTasks:
    """Belongs to one replica."""

    lessor_class = Lessor

    def __init__(self, replica: "Replica", *, first_number: int, tick_s: float) -> None:
        """`look` is called about every ``tick_s``."""
        self._replica = replica
        self._table = replica.machine.store.leases
        self._loop = asyncio.get_running_loop()
        self._questions: LeaseQuestions[LeaseWaiter] = LeaseQuestions(first_number=first_number)
        self._clock = LeaseClock(tick_s, self._loop.time())
        self._lessor: Lessor | None = None  # of the term in which this member leads
        self._lessor_term = 0
        # Renewals of leases that are being ended, by who passed them on and their number.
        self._held: dict[tuple[int, int], Question] = {}

    # For the services

    def ask(self, lease_id: int, waiter: LeaseWaiter, *, renew: bool) -> None:
        """Ask the leader about a lease, and with ``renew`` let it live its full time again."""
        replica = self._replica
        if replica.stopping or replica.leaderless:
            waiter.fail(StatusCode.UNAVAILABLE, STOPPING if replica.stopping else NO_LEADER)
        elif len(self._questions) >= replica.config.max_inflight_commands:
            waiter.fail(StatusCode.RESOURCE_EXHAUSTED, TOO_MANY_REQUESTS)
        else:
            deadline = self._loop.time() + replica.config.request_timeout_s
            self._questions.submit(lease_id, waiter, deadline, renew=renew)
            replica.wake()

    # For the replica

    def leader_changed(self) -> None:
        """Whoever leads now has heard nothing yet; what waits for the outcome of an old judgement asks again."""
        self._held.clear()
        self._questions.ask_anew()

    def send(self) -> None:
        """Once in each turn of the pump, before reads are asked for: questions to the leader."""
        if not len(self._questions):
            return
        now = self._loop.time()
        if not self._questions.is_due(now):
            return
        leader = self._replica.leader_id
        if leader == self._replica.member_id:
            self._take(leader, self._questions.due(now))
        elif leader and self._replica.transport.is_connected(leader):
            self._replica.transport.send(leader, frames.LEASE_QUESTIONS + encode_questions(self._questions.due(now)))

    def asked(self, sender: int, frame: bytes) -> None:
        """Another member takes this one for the leader. Raises `BadLeaseFrame`."""
        self._take(sender, decode_questions(frame))

    def told(self, frame: bytes) -> None:
        """The leader has answered. Raises `BadLeaseFrame`."""
        self._pass_on(decode_answers(frame))

    def settle(self) -> None:
        """Once in each turn of the pump, behind the applied entries: has what renewals wait for been decided?"""
        if not self._held:
            return
        held, self._held = self._held, {}
        if not self._replica.is_leader or self._replica.raft.term != self._lessor_term:
            return  # who asked asks the next leader
        for (sender, _), question in held.items():
            self._answer(sender, [question])

    def look(self, now: float) -> None:
        """End what is over, and give up what nobody has answered."""
        time = self._clock.tick(now)
        replica = self._replica
        for waiter in self._questions.abandon() if replica.leaderless else self._questions.expire(now):
            waiter.fail(StatusCode.UNAVAILABLE, NO_LEADER if replica.leaderless else TIMED_OUT)
        if not replica.is_leader:
            self._lessor = None
        elif replica.raft.takes_proposals and not replica.stopping:
            lessor = self._judging(time)
            for lease in lessor.expired(time):
                log.debug("lease expired", lease=f"{lease.id:x}")
                body = encode_expiry(self._lessor_term, lease)
                replica.submit(CommandKind.LEASE_EXPIRE, body, _Ending(lessor, lease))
        if self._held:
            replica.wake()

    @property
    def waits(self) -> bool:
        """Whether a question has to be sent now."""
        return self._questions.is_due(self._loop.time())

    def close(self) -> None:
        """The member stops."""
        self._held.clear()
        for waiter in self._questions.abandon():
            waiter.fail(StatusCode.UNAVAILABLE, STOPPING)

    def pending(self) -> int:
        """Questions of this member's clients that are not answered."""
        return len(self._questions)

    # On the leader

    def _judging(self, time: float) -> Lessor:
        """The lessor of this term; the first time it begins with the full time for every lease."""
        term = self._replica.raft.term
        if self._lessor is None or self._lessor_term != term:
            self._lessor, self._lessor_term = self.lessor_class(self._table, time), term
            self._held.clear()  # they wait for a judgement of an earlier term
        return self._lessor

    def _take(self, sender: int, questions: list[Question]) -> None:
        """Questions have arrived. Who does not lead drops them: their senders ask again."""
        replica = self._replica
        if not replica.is_leader:
            return
        time = self._clock.read(self._loop.time())
        lessor = self._judging(time)
        for question in questions:
            if question.renew:
                lessor.renew(question.lease_id, time)
        replica.confirm(_Confirmation(self, replica.raft.term, sender, questions))

    def confirmed(self, term: int, sender: int, questions: list[Question]) -> None:
        """The state has everything that was committed before the questions came, whoever leads now.

        Only if that is still this member, in the same term, was it its leadership that a quorum has confirmed.
        """
        if self._replica.is_leader and self._replica.raft.term == term:
            self._answer(sender, questions)

    def _answer(self, sender: int, questions: list[Question]) -> None:
        time = self._clock.read(self._loop.time())
        lessor = self._judging(time)
        answers: list[Answer] = []
        for question in questions:
            lease = self._table.get(question.lease_id)
            if lease is None:
                answers.append(Answer(question.number, 0, 0))
            elif question.renew and lessor.is_ending(lease.id):
                self._held[sender, question.number] = question
            else:
                remaining_ms = int(1000 * lessor.remaining_s(lease.id, time))
                answers.append(Answer(question.number, lease.ttl_s, remaining_ms))
        if sender == self._replica.member_id:
            self._pass_on(answers)
        elif answers:
            self._replica.transport.send(sender, frames.LEASE_ANSWERS + encode_answers(answers))

    # On the member that was asked

    def _pass_on(self, answers: Iterable[Answer]) -> None:
        for number, ttl_s, remaining_ms in answers:
            waiter = self._questions.answered(number)
            if waiter is not None:
                waiter.answer(ttl_s, remaining_ms / 1000)


class _Confirmation:
    """Questions that wait until it is certain that this member led when they came."""

    def __init__(self, care: LeaseTasks, term: int, sender: int, questions: list[Question]) -> None:
        self._care = care
        self._term = term
        self._sender = sender
        self._questions = questions

    def run(self) -> None:
        self._care.confirmed(self._term, self._sender, self._questions)

    def fail(self, _code: StatusCode, _message: str) -> None:
        """Who asked asks again, or gives up by itself."""


class _Ending:
    """Waits for the end of a lease, on nobody's behalf."""

    done = False

    def __init__(self, lessor: Lessor, lease: Lease) -> None:
        self._lessor = lessor
        self._lease = lease

    def reply(self, _body: bytes) -> None:
        """It is gone, as the table says."""

    def fail(self, code: StatusCode, message: str) -> None:
        log.debug("lease not ended yet", lease=f"{self._lease.id:x}", code=code.name, reason=message)
        if message in NOT_EXECUTED:
            self._lessor.not_ended(self._lease)
