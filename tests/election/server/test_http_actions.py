"""Operator requests: failover preconditions, idempotency, and a real lagging replica."""

import asyncio
import json
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest
from contest import new_server
from server_rig import new_name, running_rig

from plasmacloud.base.address import is_loopback
from plasmacloud.base.problems import Problem, ProblemOutcome
from plasmacloud.common.http_api.idempotency import IdempotencyCache
from plasmacloud.election.leadership import Epoch
from plasmacloud.election.participants import Participant
from plasmacloud.election.server import manual_failover
from plasmacloud.election.server.http_problems import LAG_CRITICAL, NO_CONTENDER, QUORUM_LOST
from plasmacloud.election.server.manual_failover import _until_somebody_waits, refuse
from plasmacloud.election.server.quorum import Health, Verdict
from plasmacloud.election.server.service import public_url
from plasmacloud.postgres.standby import copy_from
from support.wait import wait_until

HEALTHY = Verdict(Health.HEALTHY, write_ready=True, read_ready=True)
LAGGING = Verdict(Health.DEGRADED, write_ready=True, read_ready=True, reasons=("behind",), lag_critical=True)
WEAK = Verdict(Health.DEGRADED, write_ready=True, read_ready=True, reasons=("catchup",))
LOST = Verdict(Health.LOST, write_ready=False, read_ready=False, reasons=("gone",))


@pytest.mark.parametrize(
    ("verdict", "others", "force", "refused"),
    [
        (HEALTHY, 1, False, None),
        (WEAK, 1, False, None),
        (LAGGING, 1, False, LAG_CRITICAL),
        (LAGGING, 1, True, None),
        (HEALTHY, 0, False, NO_CONTENDER),
        (HEALTHY, 0, True, None),
        (LOST, 1, False, QUORUM_LOST),
        (LOST, 1, True, QUORUM_LOST),
    ],
)
def test_failover_preconditions_depend_on_health_successors_and_force(
    verdict: Verdict, others: int, force: bool, refused: object
) -> None:
    found = refuse(verdict, others=others, force=force)
    assert (found.kind if found else None) == refused
    assert found is None or found.outcome is ProblemOutcome.NOT_EXECUTED


def test_a_repeated_call_waits_for_the_first_and_gets_its_answer() -> None:
    async def main() -> None:
        replies, calls = IdempotencyCache(), 0
        gate = asyncio.Event()

        async def work() -> int:
            nonlocal calls
            calls += 1
            await gate.wait()
            return calls

        first = asyncio.create_task(replies.once("k", {"a": 1}, work))
        second = asyncio.create_task(replies.once("k", {"a": 1}, work))
        await asyncio.sleep(0)
        first.cancel()  # The caller disconnects, but the work continues.
        gate.set()
        assert await second == 1
        assert await replies.once("k", {"a": 1}, work) == 1
        assert await replies.once("", {"a": 1}, work) == 2
        with pytest.raises(Problem, match="already used for a different request"):
            await replies.once("k", {"a": 2}, work)

    asyncio.run(main())


@pytest.mark.parametrize(("outcome", "runs"), [(ProblemOutcome.NOT_EXECUTED, 2), (ProblemOutcome.UNKNOWN, 1)])
def test_a_failure_is_cached_only_if_it_may_have_been_executed(outcome: ProblemOutcome, runs: int) -> None:
    async def main() -> None:
        replies, calls = IdempotencyCache(), 0

        async def work() -> int:
            nonlocal calls
            calls += 1
            raise Problem(NO_CONTENDER, "nobody", outcome=outcome)

        for _ in range(2):
            with pytest.raises(Problem):
                await replies.once("k", {}, work)
            await asyncio.sleep(0)
        assert calls == runs

    asyncio.run(main())


def test_the_backend_url_is_shown_without_secrets() -> None:
    assert public_url("postgres://ha:secret@h1:1,h2/db?password=secret&x=1") == "postgres://ha@h1:1,h2/db"
    assert public_url("postgres://h1/db") == "postgres://h1/db"


def test_loopback_addresses_are_recognized() -> None:
    assert [is_loopback(host) for host in ("127.0.0.1", "127.9.9.9", "::1", "localhost")] == [True] * 4
    assert [is_loopback(host) for host in ("0.0.0.0", "::", "10.0.0.1", "example.org")] == [False] * 4


@pytest.mark.parametrize(
    ("role", "age_s", "alive", "waits"),
    [
        ("follower", 0.1, True, True),
        ("candidate", 0.1, True, True),
        ("leader", 0.1, True, False),
        ("stands-back", 0.1, True, False),
        ("stopped", 0.1, False, False),
        ("follower", 5.0, False, False),
    ],
)
def test_possible_successors_are_identified(role: str, age_s: float, alive: bool, waits: bool) -> None:
    contender = Participant("n1", "http://n1", role, "1.1", age_s)
    assert (contender.alive(2.0), contender.waits(2.0)) == (alive, waits)


class FakeService:
    """A server whose only follower becomes a candidate again at probe number ``contends_at``."""

    def __init__(self, *, alive: int, contends_at: int) -> None:
        self.config = SimpleNamespace(monitor_interval_s=1.0)
        self.watch = self
        self.looks = 0
        self._alive = alive
        self._contends_at = contends_at

    async def next_probe(self) -> None:
        self.looks += 1
        assert self.looks <= 3

    def live_peers(self) -> int:
        return self._alive

    def waiting_candidates(self) -> int:
        return int(self.looks >= self._contends_at)


@pytest.mark.parametrize(("alive", "contends_at", "looks"), [(1, 3, 3), (1, 0, 0), (0, 3, 0)])
def test_a_failover_waits_for_a_successor(alive: int, contends_at: int, looks: int) -> None:
    service: Any = FakeService(alive=alive, contends_at=contends_at)
    asyncio.run(_until_somebody_waits(service))
    assert service.looks == looks


def test_a_stalled_failover_reports_a_successor_but_not_its_own_reelection(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(manual_failover, "STAND_BACK_S", 0.0)
    monkeypatch.setattr(manual_failover, "_newest", AsyncMock(side_effect=[(Epoch(1, 2), "n2"), (Epoch(1, 2), "n1")]))
    service = Mock(leadership=Mock(node_id="n1", epoch=Epoch(1, 1)), watch=Mock(pause=None), candidate=AsyncMock())
    assert asyncio.run(manual_failover.fail_over(service, force=True)).new_leader == "n2"
    with pytest.raises(Problem, match="no node took over"):
        asyncio.run(manual_failover.fail_over(service, force=True))


def test_two_immediate_failovers_leave_no_extra_leader_and_no_epoch_gap(tmp_path: Path) -> None:
    """The second request arrives during or just after the first leader's hold-off."""
    order = b'{"operator": "ann", "reason": "drill"}'
    with running_rig(tmp_path) as rig:
        first, second = rig.pair()
        wait_until(  # A heartbeat from before the election would show the first node as a possible successor.
            lambda: any(row["role"] == "leader" for row in second.get("/v1/ha/nodes")), "the leader's heartbeat is seen"
        )
        assert first.post("/v1/ha/failover", order).json()["new_leader"] == second.node
        wait_until(lambda: second.leads, "the new leader knows that its epoch is committed")
        assert second.post("/v1/ha/failover", order).json()["new_leader"] == first.node
        assert "failover is waiting" not in first.log
        rows = rig.sql("SELECT epoch, holder_id FROM leader_epochs ORDER BY epoch")
        assert rows == [(1, first.node), (2, second.node), (3, first.node)]


@pytest.mark.extended
@pytest.mark.slow
def test_a_failover_with_a_lagging_replica_is_refused_unless_forced(tmp_path: Path) -> None:
    order = {"operator": "ann", "reason": "drill"}
    with running_rig(tmp_path) as rig:
        standby = new_server(tmp_path, "standby")

        async def add_standby() -> None:
            await copy_from(rig.postgres, standby)
            await standby.start()
            await standby.execute("SELECT pg_wal_replay_pause()")

        try:
            leader, follower = rig.pair("--max-lag", "64KiB")
            asyncio.run(add_standby())
            filler = "CREATE TABLE filler AS SELECT repeat('x', 1000) AS text FROM generate_series(1, 1000)"
            asyncio.run(rig.postgres.execute(filler))
            wait_until(
                lambda: any(each["lag_bytes"] > 65_536 for each in leader.get("/v1/ha/quorum")["replicas"]),
                "the replica is far behind",
            )
            wait_until(lambda: leader.status()["quorum_health"] == "degraded", "it is degraded")
            said = leader.get("/v1/ha/quorum")
            assert said["write_ready"] is True
            refused = leader.post("/v1/ha/failover", json.dumps(order).encode())
            assert refused.status == 409
            assert refused.json()["type"] == "urn:plasma:problem:replication-lag-critical"
            forced = leader.post("/v1/ha/failover", json.dumps({**order, "force": True}).encode())
            assert forced.json()["new_leader"] == follower.node
            asyncio.run(standby.execute("SELECT pg_wal_replay_resume()"))
            wait_until(lambda: leader.status()["quorum_health"] == "healthy", "it has caught up")
            names = rig.server("n3", "--min-sync-replicas", "1", election=new_name())
            wait_until(lambda: "required" in " ".join((names.get("/v1/ha/quorum") or {}).get("reasons", [])), "too few")
        finally:
            standby.end()
