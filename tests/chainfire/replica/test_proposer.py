"""A leader does not propose duplicate batches."""

import asyncio
import time
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import pytest

from plasmacloud.base.precise_timer import LoopAlarm
from plasmacloud.chainfire.replica.proposals import ProposalQueue
from plasmacloud.chainfire.replica.proposer import Proposer
from plasmacloud.chainfire.replica.session_queue import SessionQueue
from plasmacloud.chainfire.state.commands import decode, encode_batch
from plasmacloud.chainfire.state.member_commands import CommandKind
from plasmacloud.chainfire.state.state_meta import Session
from plasmacloud.raft.errors import ProposalRefusal, ProposalRefused

ME, OTHER = 1, 2


class FakeRaft:
    """A leader that takes everything, unless told otherwise."""

    def __init__(self) -> None:
        self.term = 1
        self.leader_id = ME
        self.takes_proposals = True
        self.membership_pending = False
        self.refuses = False
        self.numbers: list[tuple[int, int]] = []  # (first, last) of every batch that was proposed

    def propose(self, data: bytes) -> None:
        if self.refuses:
            raise ProposalRefused(ProposalRefusal.UNCOMMITTED)
        self.numbers += [(batch.first_seq, batch.first_seq + len(batch.commands) - 1) for batch in decode(data)]

    def notify_commit_now(self, member: int) -> None:
        assert member == OTHER


def batch(first: int, last: int, incarnation: int = 7) -> bytes:
    return encode_batch(OTHER, incarnation, first, [(int(CommandKind.PUT), b"")] * (last + 1 - first))


def with_leader(check: Callable[[Any, FakeRaft, dict[int, Session]], None]) -> None:
    async def run() -> None:
        raft = FakeRaft()
        sessions: dict[int, Session] = {}
        session_queues: Any = [
            SessionQueue(ME, 1, ProposalQueue(max_commands=9, max_bytes=99), batch_bytes=9) for _ in range(2)
        ]
        proposer = Proposer(
            host=None,
            raft=raft,
            transport=None,
            machine=SimpleNamespace(member_id=ME, sessions=sessions),
            space=SimpleNamespace(may_propose=lambda _: True),
            writes=session_queues[0],
            changes=session_queues[1],
            tuning=SimpleNamespace(entry_bytes=1 << 20, gather_s=0.0),
            alarms=LoopAlarm,
            stopwatch=time.monotonic,
        )

        def arrive(*batches: bytes) -> list[tuple[int, int]]:
            raft.numbers.clear()
            for each in batches:
                proposer.forwarded(OTHER, each)
            proposer.send()
            return list(raft.numbers)

        check(arrive, raft, sessions)

    asyncio.run(run())


@pytest.mark.interpreted
def test_a_batch_is_proposed_only_once_per_term() -> None:
    def check(arrive: Any, raft: FakeRaft, sessions: dict[int, Session]) -> None:
        assert arrive(batch(1, 3), batch(4, 4)) == [(1, 3), (4, 4)]
        assert arrive(batch(1, 3), batch(4, 4)) == []
        assert arrive(batch(1, 6)) == [(1, 6)]  # some of it is new; the state machine skips the rest
        raft.term = 2  # what was not committed may be lost
        assert arrive(batch(1, 6)) == [(1, 6)]

    with_leader(check)


@pytest.mark.interpreted
def test_executed_sequence_numbers_are_proposed_again_only_for_a_new_incarnation() -> None:
    def check(arrive: Any, raft: FakeRaft, sessions: dict[int, Session]) -> None:
        sessions[OTHER] = Session(7, 5)
        assert arrive(batch(4, 5)) == []
        assert arrive(batch(4, 6)) == [(4, 6)]
        assert arrive(batch(1, 2, incarnation=8)) == [(1, 2)]

    with_leader(check)


@pytest.mark.interpreted
def test_a_batch_after_a_sequence_gap_can_be_proposed_again() -> None:
    def check(arrive: Any, raft: FakeRaft, sessions: dict[int, Session]) -> None:
        assert arrive(batch(1, 1), batch(3, 4)) == [(1, 1), (3, 4)]
        assert arrive(batch(2, 2), batch(3, 4)) == [(2, 2), (3, 4)]
        assert arrive(batch(3, 4)) == []

    with_leader(check)


@pytest.mark.interpreted
def test_a_refused_batch_can_be_proposed_again() -> None:
    def check(arrive: Any, raft: FakeRaft, sessions: dict[int, Session]) -> None:
        raft.refuses = True
        assert arrive(batch(1, 2)) == []
        raft.refuses = False
        assert arrive(batch(1, 2)) == [(1, 2)]

    with_leader(check)
