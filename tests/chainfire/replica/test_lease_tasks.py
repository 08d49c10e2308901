"""A leader's replies to lease queries, tested step by step with a fake replica."""

import asyncio
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import pytest
from dict_store import new_machine

from plasmacloud.chainfire.leases.forwarding import LeaseAnswer, LeaseQuery, decode_answers, encode_queries
from plasmacloud.chainfire.leases.idle_leases import IdleLeases
from plasmacloud.chainfire.mvcc.slices import finish
from plasmacloud.chainfire.replica import frames
from plasmacloud.chainfire.replica.lease_tasks import LeaseTasks
from plasmacloud.chainfire.replica.waiters import NO_LEADER, TIMED_OUT, ReadWaiter, Waiter
from plasmacloud.chainfire.state.lease_commands import encode_expiry
from plasmacloud.rpc.proto.rpc_pb2 import LeaseGrantRequest
from plasmacloud.rpc.status import StatusCode

ME, OTHER = 6, 7
TTL_S = 60


class FakeLeader:
    """Member `ME` leads term 3, and `OTHER` forwards queries to it."""

    def __init__(self) -> None:
        self.machine = new_machine(member_id=ME)
        self.machine.store.grant(LeaseGrantRequest(ID=1, TTL=TTL_S), 1)
        (self.lease,) = self.machine.store.leases
        self.raft = SimpleNamespace(term=3, takes_proposals=True)
        self.is_leader = True
        self.leader_id = self.member_id = ME
        self.leaderless = self.stopping = False
        self.config = SimpleNamespace(request_timeout_s=5.0, max_inflight_commands=10)
        self.transport = self
        self.rounds: list[ReadWaiter] = []  # to be confirmed by a quorum
        self.commands: list[tuple[bytes, Waiter]] = []
        self.sent: list[LeaseAnswer] = []
        self.now = asyncio.get_running_loop().time()
        self.lease_tasks = LeaseTasks(self, first_number=1, tick_s=1000.0)  # type: ignore[arg-type]

    def wake(self) -> None:
        """Do nothing, because the test drives each step."""

    def confirm(self, waiter: ReadWaiter) -> None:
        self.rounds.append(waiter)

    def submit(self, _kind: int, body: bytes, waiter: Waiter) -> None:
        self.commands.append((body, waiter))

    def send(self, member_id: int, frame: bytes) -> bool:
        assert member_id == OTHER
        assert frame[:1] == frames.LEASE_ANSWERS
        self.sent += decode_answers(frame[1:])
        return True

    def ask(self, number: int, *, renew: bool = True, lease: int = 1) -> None:
        self.lease_tasks.on_queries(OTHER, encode_queries([LeaseQuery(number, renew, lease)]))

    def confirm_all(self) -> None:
        rounds, self.rounds = self.rounds, []
        for each in rounds:
            each.run()

    def expire(self) -> Waiter:
        """Let the TTL pass, so that the expiry is proposed."""
        self.lease_tasks.poll(self.now)
        self.now += 2 * TTL_S
        self.lease_tasks.poll(self.now)
        ((body, waiter),) = self.commands
        assert body == encode_expiry(3, self.lease)
        return waiter


def scene(scenario: Callable[[FakeLeader], None]) -> None:
    async def main() -> None:
        scenario(FakeLeader())

    asyncio.run(main())


def test_a_renewal_is_answered_when_a_quorum_has_confirmed_the_leader() -> None:
    def scenario(scene: FakeLeader) -> None:
        scene.ask(10)
        scene.ask(11, lease=2)
        assert not scene.sent
        scene.confirm_all()
        assert [answer[:2] for answer in scene.sent] == [(10, TTL_S), (11, 0)]

    scene(scenario)


def test_pending_renewals_are_not_answered_after_a_change_of_leadership() -> None:
    def scenario(scene: FakeLeader) -> None:
        scene.ask(10)
        scene.raft.term = 5
        scene.confirm_all()
        scene.ask(11)
        scene.is_leader = False
        scene.confirm_all()
        assert not scene.sent

    scene(scenario)


def test_a_renewal_waits_for_a_pending_expiry_and_then_reports_the_lease_gone() -> None:
    def scenario(scene: FakeLeader) -> None:
        ending = scene.expire()
        scene.ask(10)
        scene.confirm_all()
        scene.lease_tasks.settle()
        assert not scene.sent
        finish(scene.machine.store.revoke_work(scene.lease))
        ending.reply(b"")
        scene.lease_tasks.settle()
        assert scene.sent == [LeaseAnswer(10, 0, 0)]

    scene(scenario)


def test_a_lease_is_not_renewed_while_its_expiry_has_an_unknown_outcome() -> None:
    """The expiry command may still be committed."""

    def scenario(scene: FakeLeader) -> None:
        ending = scene.expire()
        ending.fail(StatusCode.UNAVAILABLE, TIMED_OUT)
        scene.ask(10)
        scene.confirm_all()
        scene.lease_tasks.settle()
        assert not scene.sent

    scene(scenario)


def test_a_renewal_succeeds_if_the_pending_expiry_was_not_executed() -> None:
    def scenario(scene: FakeLeader) -> None:
        ending = scene.expire()
        scene.ask(10)
        scene.confirm_all()
        ending.fail(StatusCode.UNAVAILABLE, NO_LEADER)
        scene.lease_tasks.settle()
        assert [answer[:2] for answer in scene.sent] == [(10, TTL_S)]

    scene(scenario)


def test_renewals_waiting_for_an_expiry_are_dropped_when_leadership_is_lost() -> None:
    """The query is resent to the next leader. The old leader no longer knows the lease's state."""

    def scenario(scene: FakeLeader) -> None:
        scene.expire()
        scene.ask(10)
        scene.confirm_all()
        scene.is_leader = False
        scene.lease_tasks.settle()
        scene.is_leader, scene.raft.term = True, 5
        scene.lease_tasks.settle()
        assert not scene.sent

    scene(scenario)


def test_a_local_renewal_waits_for_a_quorum_and_fails_fast_without_a_leader() -> None:
    told: list[Any] = []
    client = SimpleNamespace(
        answer=lambda ttl_s, remaining_s: told.append((ttl_s, round(remaining_s))),
        fail=lambda code, message: told.append((code, message)),
    )

    def scenario(scene: FakeLeader) -> None:
        scene.lease_tasks.ask(1, client, renew=True)  # type: ignore[arg-type]
        scene.lease_tasks.send()
        assert not told
        scene.confirm_all()
        scene.leaderless = True
        scene.lease_tasks.ask(1, client, renew=True)  # type: ignore[arg-type]
        assert told == [(TTL_S, TTL_S), (StatusCode.UNAVAILABLE, NO_LEADER)]

    scene(scenario)


@pytest.mark.parametrize(("is_leader", "term"), [(False, 3), (True, 5)])
def test_a_held_renewal_is_not_acknowledged_on_the_confirmation_of_a_lost_leadership(
    is_leader: bool, term: int
) -> None:
    def scenario(scene: FakeLeader) -> None:
        ending = scene.expire()
        scene.ask(10)
        scene.confirm_all()
        ending.fail(StatusCode.UNAVAILABLE, NO_LEADER)
        scene.is_leader, scene.raft.term = is_leader, term
        scene.lease_tasks.settle()
        assert not scene.sent

    scene(scenario)


def test_a_renewal_is_not_acknowledged_while_the_log_may_call_the_lease_idle() -> None:
    def scenario(scene: FakeLeader) -> None:
        for passed_s in (0, TTL_S - 1):
            scene.lease_tasks.poll(scene.now + passed_s)
        scene.ask(10)
        scene.confirm_all()
        _, (_, withdrawal) = scene.commands
        withdrawal.fail(StatusCode.UNAVAILABLE, TIMED_OUT)
        scene.lease_tasks.settle()
        assert not scene.sent

    scene(scenario)


def test_a_reelected_leader_restarts_all_ttls_and_trusts_idle_marks_only_after_applying_its_log(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def scenario(scene: FakeLeader) -> None:
        monkeypatch.setattr(IdleLeases, "left_by", lambda *_: [(scene.lease, TTL_S)])
        scene.lease_tasks.poll(scene.now)
        scene.raft.term = 5
        for start_s, applied_term in ((TTL_S, 4), (TTL_S + 10, 5)):
            assert not scene.commands
            scene.machine.applied_term = applied_term
            for passed_s in range(start_s, start_s + 10):
                scene.lease_tasks.poll(scene.now + passed_s)
        assert encode_expiry(5, scene.lease) in dict(scene.commands)

    scene(scenario)
