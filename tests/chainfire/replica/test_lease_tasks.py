"""A leader's answers about leases, step by step: no cluster, no clock, a replica that only says who leads."""

import asyncio
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

from dict_store import new_machine

from plasmacloud.chainfire.leases.forwarding import LeaseAnswer, LeaseQuery, decode_answers, encode_queries
from plasmacloud.chainfire.mvcc.slices import finish
from plasmacloud.chainfire.replica import frames
from plasmacloud.chainfire.replica.lease_tasks import LeaseTasks
from plasmacloud.chainfire.replica.waiters import NO_LEADER, TIMED_OUT, ReadWaiter, Waiter
from plasmacloud.chainfire.state.lease_commands import encode_expiry
from plasmacloud.rpc.proto.rpc_pb2 import LeaseGrantRequest
from plasmacloud.rpc.status import StatusCode

ME, OTHER = 6, 7
TTL_S = 60


class Scene:
    """Member `ME` leads term 3; `OTHER` passes questions on."""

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
        self.care = LeaseTasks(self, first_number=1, tick_s=1000.0)  # type: ignore[arg-type]

    def wake(self) -> None:
        """The next turn comes when the test says so."""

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
        self.care.on_queries(OTHER, encode_queries([LeaseQuery(number, renew, lease)]))

    def confirm_all(self) -> None:
        rounds, self.rounds = self.rounds, []
        for each in rounds:
            each.run()

    def expire(self) -> Waiter:
        """The time of the lease passes, and it is being ended."""
        self.care.poll(self.now)
        self.now += 2 * TTL_S
        self.care.poll(self.now)
        ((body, waiter),) = self.commands
        assert body == encode_expiry(3, self.lease)
        return waiter


def scene(play: Callable[[Scene], None]) -> None:
    async def main() -> None:
        play(Scene())

    asyncio.run(main())


def test_a_renewal_is_answered_when_a_quorum_has_confirmed_the_leader() -> None:
    def play(scene: Scene) -> None:
        scene.ask(10)
        scene.ask(11, lease=2)
        assert not scene.sent
        scene.confirm_all()
        assert [answer[:2] for answer in scene.sent] == [(10, TTL_S), (11, 0)]

    scene(play)


def test_who_has_lost_the_lead_meanwhile_answers_nothing_even_when_it_leads_again() -> None:
    def play(scene: Scene) -> None:
        scene.ask(10)
        scene.raft.term = 5
        scene.confirm_all()
        scene.ask(11)
        scene.is_leader = False
        scene.confirm_all()
        assert not scene.sent

    scene(play)


def test_a_renewal_of_a_lease_that_is_being_ended_waits_until_it_is_gone() -> None:
    def play(scene: Scene) -> None:
        ending = scene.expire()
        scene.ask(10)
        scene.confirm_all()
        scene.care.settle()
        assert not scene.sent
        finish(scene.machine.store.revoke_work(scene.lease))
        ending.reply(b"")
        scene.care.settle()
        assert scene.sent == [LeaseAnswer(10, 0, 0)]

    scene(play)


def test_while_nobody_knows_whether_a_lease_was_ended_it_is_not_renewed() -> None:
    """The command may still be on its way."""

    def play(scene: Scene) -> None:
        ending = scene.expire()
        ending.fail(StatusCode.UNAVAILABLE, TIMED_OUT)
        scene.ask(10)
        scene.confirm_all()
        scene.care.settle()
        assert not scene.sent

    scene(play)


def test_a_lease_that_could_not_be_ended_is_renewed_after_all() -> None:
    def play(scene: Scene) -> None:
        ending = scene.expire()
        scene.ask(10)
        scene.confirm_all()
        ending.fail(StatusCode.UNAVAILABLE, NO_LEADER)
        scene.care.settle()
        assert [answer[:2] for answer in scene.sent] == [(10, TTL_S)]

    scene(play)


def test_what_waits_for_a_judgement_is_dropped_with_the_lead() -> None:
    """The next leader is asked, and this one must not confirm what it cannot know any more."""

    def play(scene: Scene) -> None:
        scene.expire()
        scene.ask(10)
        scene.confirm_all()
        scene.is_leader = False
        scene.care.settle()
        scene.is_leader, scene.raft.term = True, 5
        scene.care.settle()
        assert not scene.sent

    scene(play)


def test_clients_of_the_leader_are_answered_in_the_same_way_and_without_a_leader_at_once() -> None:
    told: list[Any] = []
    client = SimpleNamespace(
        answer=lambda ttl_s, remaining_s: told.append((ttl_s, round(remaining_s))),
        fail=lambda code, message: told.append((code, message)),
    )

    def play(scene: Scene) -> None:
        scene.care.ask(1, client, renew=True)  # type: ignore[arg-type]
        scene.care.send()
        assert not told
        scene.confirm_all()
        scene.leaderless = True
        scene.care.ask(1, client, renew=True)  # type: ignore[arg-type]
        assert told == [(TTL_S, TTL_S), (StatusCode.UNAVAILABLE, NO_LEADER)]

    scene(play)
