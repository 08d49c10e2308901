"""The checks of the Patroni suite, on good and defective records of a switchover and a crash."""

import json
from collections.abc import Sequence
from pathlib import Path

import msgspec
import pytest
from lab_handmade import MS, plan

from plasmacloud.lab.engine.checks import Case
from plasmacloud.lab.engine.recorder import Record
from plasmacloud.lab.registry.suites import SUITES
from plasmacloud.lab.targets.patroni import programs, scenarios
from plasmacloud.lab.targets.patroni.node import NodePlan, configuration
from plasmacloud.lab.targets.patroni.scenarios import PatroniEtcdSuite, PatroniSuite
from plasmacloud.lab.targets.patroni.workload import TIMELINE_SHIFT
from plasmacloud.postgres import Binaries
from plasmacloud.verify.checks import Check, Verdict, combine
from plasmacloud.verify.events import (
    AnyEvent,
    CaughtUp,
    FaultInjected,
    FaultProof,
    ServiceResumed,
    TrialBegan,
    WindowClosed,
)
from plasmacloud.verify.history import Op, Outcome
from plasmacloud.verify.observations import KeyRecord, Reading

NODES = ("p1", "p2", "p3")


def rows(trial: int, node: str, timeline: int, first_ms: int, count: int = 10) -> list[Op]:
    """One acknowledged row each ms."""
    return [
        Op(
            trial=trial,
            client=0,
            seq=ms,
            node=node,
            key=f"lab/{trial:04d}/000/{ms:06d}",
            value=f"v{ms}",
            invoke_ns=ms * MS,
            return_ns=ms * MS + MS // 2,
            outcome=Outcome.OK,
            revision=(timeline << TIMELINE_SHIFT) + ms,
        )
        for ms in range(first_ms, first_ms + count)
    ]


def trial(number: int, fault: str, node: str, at_ms: int, until_ms: int) -> list[AnyEvent]:
    """Return the events of a trial that begins 50 ms before its fault."""
    return [
        TrialBegan(at_ns=(at_ms - 50) * MS, trial=number, leader=node, leader_member=1, term=number),
        FaultInjected(at_ns=at_ms * MS, trial=number, fault=fault, nodes=(node,)),
        FaultProof(at_ns=at_ms * MS + 1, trial=number, fault=fault, landed=True, evidence="seen"),
        ServiceResumed(at_ns=until_ms * MS, trial=number, ok=True, waited_ms=until_ms - at_ms),
        WindowClosed(at_ns=(until_ms + 5) * MS, trial=number),
        CaughtUp(at_ns=(until_ms + 40) * MS, trial=number, ok=True, revision=9, waited_ms=30),
    ]


def record(history: Sequence[Op] = (), *, lost: Sequence[str] = ()) -> Record:
    """p1 hands over to p2 in trial 1, which takes 2 s; p2 crashes in trial 2, and p3 takes over after 20 s."""
    every = [
        *rows(1, "p1", 1, 1000),
        *rows(1, "p2", 2, 3010),
        *rows(2, "p2", 2, 4000),
        *rows(2, "p3", 3, 24_010),
        *history,
    ]
    events = [*trial(1, "switchover", "p1", 1010, 3010), *trial(2, "crash", "p2", 4010, 24_010)]
    held = [KeyRecord(op.key, op.value, op.revision, op.revision, 1) for op in every if op.key not in lost]
    readings = [Reading("final", "lab/", 0, 30_000 * MS, dict.fromkeys(NODES, held), {})]
    settings = msgspec.structs.replace(plan(), scenario="patroni", thresholds=dict(PatroniSuite.thresholds))
    return Record(settings, events, every, [], readings)


def judge(made: Record) -> dict[str, Check]:
    return {check.name: check for check in PatroniSuite().judge(Case(made), Path())}


def test_a_switchover_and_a_crash_without_data_loss_pass() -> None:
    found = judge(record())
    assert combine(check.verdict for check in found.values()) is Verdict.PASS, found
    times = PatroniSuite().distributions(Case(record()), Path())
    assert times["switchover_ms"] == [pytest.approx(2001, abs=1)]
    assert times["rto_ms"] == [pytest.approx(20_001, abs=1)]


def test_only_unreplicated_writes_of_a_crashed_primary_may_be_lost() -> None:
    last_before_the_crash, before_the_switchover = "lab/0002/000/004009", "lab/0001/000/001009"
    excused = judge(record(lost=[last_before_the_crash]))["rpo"]
    assert excused.verdict is Verdict.PASS
    assert "1 that had not been replicated when their primary crashed" in excused.measured
    lost = judge(record(lost=[before_the_switchover]))["rpo"]
    assert lost.verdict is Verdict.FAIL
    assert before_the_switchover in lost.findings[0]
    after_the_crash = judge(record(lost=["lab/0002/000/024010"]))["rpo"]
    assert after_the_crash.verdict is Verdict.FAIL


def test_two_primaries_at_once_fail() -> None:
    old_one_goes_on = judge(record(rows(1, "p1", 1, 3030, count=1)))["one-primary"]
    assert old_one_goes_on.verdict is Verdict.FAIL
    assert "p1 accepted lab/0001/000/003030 after timeline 2 had accepted writes" in old_one_goes_on.findings
    same_timeline = judge(record(rows(1, "p3", 2, 3030, count=1)))["one-primary"]
    assert "timeline 2: p2 and p3 accepted writes" in same_timeline.findings


def test_a_failover_beyond_the_rto_limit_fails() -> None:
    slow = record()
    slow = msgspec.structs.replace(
        slow, plan=msgspec.structs.replace(slow.plan, thresholds={**slow.plan.thresholds, "rto_max_ms": 19_000})
    )
    assert judge(slow)["rto"].verdict is Verdict.FAIL


def test_patroni_gets_an_ordinary_etcd3_configuration() -> None:
    made = NodePlan("p1", 5432, 8008, Path("/data/p1"), "secret")
    written = configuration(made, Binaries(Path("/pg/bin"), "18.1", 18, "wheel"), ["127.0.0.1:2379"])
    assert written["etcd3"] == {"hosts": ["127.0.0.1:2379"]}
    assert json.loads(json.dumps(written)) == written


def test_missing_patroni_is_reported_with_an_install_hint(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setattr(programs.sys, "executable", str(tmp_path / "python"))
    monkeypatch.setenv("PATH", str(tmp_path))
    assert programs.find_patroni() is None
    problem = PatroniSuite().missing()
    assert problem is not None
    assert "pip install '.[patroni]' in a checkout" in problem
    monkeypatch.setattr(scenarios, "patroni_problem", lambda: None)
    monkeypatch.setattr(scenarios, "machines_problem", lambda: "no process namespaces")
    assert PatroniSuite().missing() == "no process namespaces"


def test_the_patroni_target_has_a_suite_for_chainfire_and_for_etcd() -> None:
    assert [each.name for each in SUITES.values() if each.target == "patroni"] == ["patroni", "patroni-etcd"]
    assert (PatroniSuite.store, PatroniEtcdSuite.store) == ("chainfire", "etcd")
