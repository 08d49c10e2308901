"""Candidate processes are killed, stopped and frozen, which exercises PostgreSQL's session timeouts."""

import signal
from collections.abc import Iterator
from pathlib import Path

import msgspec
import pytest
from candidate_processes import CandidateProcesses
from contest import (
    EXPIRING,
    STEADY,
    connect,
    contend,
    contest,
    new_election,
    run,
    until_fetched,
    url_of,
    wait_for_lock_requests,
)

from plasmacloud.election.epochs import channel
from plasmacloud.election.leadership import Epoch
from plasmacloud.election.lock_key import lock_halves, lock_key
from plasmacloud.postgres import PostgresServer
from support.wait import wait_until_async


@pytest.fixture
def candidates(server: PostgresServer, tmp_path: Path) -> Iterator[CandidateProcesses]:
    run(_make_ledger(server))
    candidates = CandidateProcesses(server, tmp_path)
    try:
        yield candidates
    finally:
        candidates.end()


async def _make_ledger(server: PostgresServer) -> None:
    await server.execute(
        "CREATE TABLE IF NOT EXISTS ledger (id bigint GENERATED ALWAYS AS IDENTITY, election text, node text, "
        "epoch bigint)"
    )


def test_a_killed_leader_is_succeeded_at_once_under_the_next_epoch(candidates: CandidateProcesses) -> None:
    async def main() -> None:
        first = candidates.start("a")
        assert await candidates.led_by("a") == 1
        candidates.start("b")
        await candidates.waits("b")
        first.kill()
        assert await candidates.led_by("b") == 2
        await candidates.check_ledger()

    run(main())


def test_a_frozen_leader_loses_the_lock_and_finds_out_before_it_writes_again(candidates: CandidateProcesses) -> None:
    """Its kernel still acknowledges TCP packets, so only the idle session timeout ends its session."""

    async def main() -> None:
        first = candidates.start("a", EXPIRING)
        await candidates.led_by("a")
        second = candidates.start("b")
        await candidates.waits("b")
        first.signal(signal.SIGSTOP)
        assert await candidates.led_by("b") == 2
        first.signal(signal.SIGCONT)
        await candidates.waits("a")  # it has found out, and contends again
        assert "follower" in first.log_path.read_text()
        second.kill()
        await until_fetched(
            candidates.server,
            "SELECT 1 FROM ledger WHERE election = $1 AND node = 'a' AND epoch = 3",
            candidates.election,
            what="a writes again",
        )
        await candidates.check_ledger()

    run(main())


def test_frozen_waiters_do_not_keep_their_place(candidates: CandidateProcesses) -> None:
    async def main() -> None:
        async with contest(url_of(candidates.server), "leader", election=candidates.election) as (leader,):
            frozen = [candidates.start("f1", EXPIRING), candidates.start("f2", EXPIRING)]
            pids = [await candidates.waits("f1"), await candidates.waits("f2")]
            live = contend(url_of(candidates.server), "live", candidates.election)
            await candidates.waits("live")
            for process in frozen:
                process.signal(signal.SIGSTOP)
            for pid in pids:
                await candidates.is_gone(pid, what="a frozen waiter's session is ended")
            await candidates.waits("live")
            await leader.candidate.resign(60.0)
            await wait_until_async(lambda: live.leads, "the live one leads")
            assert live.candidate.leadership.epoch == Epoch(1, 2)
            await live.end()

    run(main())


def test_killed_waiters_leave_no_sessions(candidates: CandidateProcesses) -> None:
    async def main() -> None:
        async with contest(url_of(candidates.server), "leader", election=candidates.election) as (leader,):
            for node_id in ("g1", "g2", "g3"):
                ghost = candidates.start(node_id)
                pid = await candidates.waits(node_id)
                ghost.kill()
                await candidates.is_gone(pid, what="the ghost is removed")
            assert leader.leads

    run(main())


def test_a_leader_steps_down_immediately_when_its_session_is_terminated(server: PostgresServer) -> None:
    """Keepalives are so rare here that only the termination itself can trigger the step-down."""
    from plasmacloud.election.timers import Timers

    rare = Timers(keepalive=400.0, demote_after=600.0, session_timeout=900.0)

    async def main() -> None:
        election = new_election()
        async with contest(url_of(server), "a", election=election, timers=rare) as (a,):
            halves = lock_halves(lock_key(election))
            await server.fetch(
                "SELECT pg_terminate_backend(pid) FROM pg_locks WHERE locktype = 'advisory' AND granted "
                "AND classid::bigint = $1 AND objid::bigint = $2",
                halves.high,
                halves.low,
            )
            await wait_until_async(lambda: a.has_stepped_down, "a steps down")
            await wait_until_async(lambda: a.leads, "a leads again")
            assert a.candidate.leadership.epoch == Epoch(1, 2)

    run(main())


def test_losing_the_state_session_does_not_end_leadership(server: PostgresServer) -> None:
    async def main() -> None:
        election = new_election()
        async with contest(url_of(server), "a", "b", election=election) as (a, b):
            await wait_until_async(lambda: b.candidate.leadership.leader_id == "a", "b sees who leads")
            ended = await server.fetch(
                "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE application_name LIKE $1",
                f"election state {election} %",
            )
            assert len(ended) == 2
            await wait_until_async(lambda: b.candidate.leadership.leader_id == "a", "b sees who leads")
            assert a.candidate.leadership.epoch == Epoch(1, 1)
            await a.candidate.resign(60.0)
            await wait_until_async(lambda: b.leads, "b leads with a session opened anew")

    run(main())


def test_waiting_leaves_no_errors_in_the_servers_log(server: PostgresServer) -> None:
    async def main() -> None:
        election = new_election()
        async with contest(url_of(server), "a", "b", election=election) as (_, b):
            before = server.process.log_path.read_text()
            await wait_for_lock_requests(server, election, "b", 4)
            assert not b.leads
            assert "ERROR" not in server.process.log_path.read_text().removeprefix(before)

    run(main())


def test_elections_in_one_database_are_independent(server: PostgresServer) -> None:
    async def main() -> None:
        one, two = new_election(), new_election()
        async with (
            contest(url_of(server), "a", election=one) as (a,),
            contest(url_of(server), "b", election=two) as (b,),
        ):
            assert a.leads
            assert b.leads
            assert channel(one) != channel(two)

    run(main())


def test_a_locked_state_row_is_reported_and_waited_for(server: PostgresServer) -> None:
    from plasmacloud.election.schema import ensure_schema

    async def main() -> None:
        election = new_election()
        keeper = await connect(server)
        await ensure_schema(keeper, election)
        async with keeper.transaction():
            await keeper.execute("SELECT FROM leadership_state WHERE election = $1 FOR UPDATE", election)
            contender = contend(url_of(server), "a", election, msgspec.structs.replace(STEADY, epoch_timeout=1.0))
            await wait_until_async(lambda: contender.candidate.problem, "the problem is known")
            assert not contender.leads
        await wait_until_async(lambda: contender.leads, "a leads")
        assert contender.candidate.leadership.epoch == Epoch(1, 1)
        await contender.end()

    run(main())
