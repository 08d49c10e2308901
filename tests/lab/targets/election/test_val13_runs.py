"""VAL13 on real processes and free ports: the required evidence, and cleanup after an interrupt."""

import json
import os
import re
import signal
import socket
from pathlib import Path

import msgspec
import pytest
from election_helpers import unprivileged_plasma
from rich.console import Console

from plasmacloud.base.process import free_ports
from plasmacloud.lab import runner
from plasmacloud.lab.engine.plan import FULL, ScenarioPlan
from plasmacloud.lab.engine.recorder import Recorder, load_record
from plasmacloud.lab.engine.run_request import RunRequest
from plasmacloud.lab.evaluation import judge_record
from plasmacloud.lab.live_display import PlainDisplay
from plasmacloud.lab.planner import make_plans
from plasmacloud.lab.registry.suites import SUITES
from plasmacloud.lab.runner import prepare_directory, run_plans
from plasmacloud.lab.targets.election.rig import ElectionRig
from plasmacloud.lab.targets.election.val13 import names
from plasmacloud.lab.targets.election.val13.scenarios import Val13
from plasmacloud.lab.untimed import without_time_limits
from plasmacloud.verify.checks import Verdict
from support.lab import LabRun, lab_timeout, processes_in, require, run_lab, start_lab
from support.wait import wait_until

pytestmark = [pytest.mark.extended, lab_timeout]

VAL13 = ("val13", "--rate", 50)  # The default of 100 writes per second takes a whole slow core.


@pytest.fixture(autouse=True, scope="module")
def _needs_postgres() -> None:
    require("val13")


def two_ports() -> int:
    """Return the first of two consecutive ports that are both reserved for this test."""
    ports = free_ports(50)
    return next(port for port in ports if port + 1 in ports)


def is_free(port: int) -> bool:
    with socket.socket() as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind(("127.0.0.1", port))
        except OSError:
            return False
    return True


@pytest.fixture(scope="module")
def run(tmp_path_factory: pytest.TempPathFactory) -> LabRun:
    """One complete run with two trials."""
    run = run_lab(tmp_path_factory.mktemp("val13") / "evidence", *VAL13, "--trials", 2, "--port-base", two_ports())
    assert run.processes() == []
    return run


@pytest.fixture
def evidence(run: LabRun) -> Path:
    return run.out


def test_every_file_of_the_catalogue_is_there(evidence: Path) -> None:
    there = {path.name for path in (evidence / "val13").iterdir() if path.is_file()}
    assert {*names.EVIDENCE} - there == set()
    assert not (evidence / ".data").exists()
    assert all((evidence / "val13" / name).stat().st_size for name in names.EVIDENCE)


def test_times_are_written_in_the_forms_of_the_catalogue(evidence: Path) -> None:
    own = evidence / "val13"
    assert re.fullmatch(r"failover_ms=\d+  signal=TERM\n", (own / "val13-03-failover-timing.txt").read_text())
    assert re.fullmatch(r"failover_ms=\d+  signal=KILL\n", (own / "val13-09-sigkill-timing.txt").read_text())
    summary = (own / "val13-08-rapid-summary.txt").read_text()
    assert re.fullmatch(r"cycle1_ms=\d+  cycle2_ms=\d+  cycle3_ms=\d+\n", summary)
    for number, each in enumerate(re.findall(r"=(\d+)", summary), 1):
        assert f"failover_ms={each}  signal=TERM" in (own / f"val13-08-cycle{number}.txt").read_text()


def test_counts_are_local_to_the_session_logs(evidence: Path) -> None:
    own = evidence / "val13"
    counts = {name: (own / name).read_text().count("acquired leadership") for name in names.SESSION_LOGS}
    assert counts["val13-node1-s0.log"] == 1
    assert counts["val13-node2-s0.log"] >= 1
    assert all(counts.values())


def test_the_evidence_records_quorum_states_and_confirmed_faults(evidence: Path) -> None:
    own = evidence / "val13"
    assert json.loads((own / "val13-06-quorum-lost.json").read_text())["quorum_health"] == "lost"
    assert json.loads((own / "val13-07-quorum-healthy.json").read_text())["quorum_health"] == "healthy"
    for name in ("val13-04-data-probe.txt", "val13-07-data-after-pg-restart.txt", "val13-08-data-after-rapid.txt"):
        assert "note = pre-kill" in (own / name).read_text().splitlines()
    events = [json.loads(line) for line in (own / "events.jsonl").read_text().splitlines()]
    proofs = [event for event in events if event["event"] == "fault-proof"]
    assert [proof["fault"] for proof in proofs] == [
        "terminate",
        "postgres-stop",
        *["terminate"] * 3,
        "kill",
        "terminate",
        "kill",
    ]
    assert all(proof["landed"] and "waitpid" in proof["evidence"] for proof in proofs)
    killed = [event for event in events if event["event"] == "process-ended" and event["status"] == -signal.SIGKILL]
    assert len(killed) == 2


def test_no_password_is_in_the_evidence(evidence: Path) -> None:
    for path in evidence.rglob("*"):
        if path.is_file():
            assert not re.search(r"postgres://\w+:[^*@\s]", path.read_text(errors="replace")), path


def test_the_reports_agree_and_can_be_computed_again(run: LabRun, evidence: Path) -> None:
    result = run.result()
    own = json.loads((evidence / "val13" / "val13-report.json").read_text())
    assert (result["target"], result["scenario"], result["verdict"]) == ("election", "val13", "PASS")
    assert own["verdict"] == own["verdict_of_the_ten"] == "PASS"
    assert own["gate_c"]["passed"] is True
    assert [f"{check['id']} {check['name']}" for check in own["checks"]] == [c["name"] for c in result["checks"][:10]]
    assert (len(own["times"]["failover_term_ms"]), len(own["times"]["failover_kill_ms"])) == (5, 2)
    assert (len(own["times"]["rto_term_ms"]), len(own["times"]["rto_kill_ms"])) == (5, 2)
    assert own["writes"]["acknowledged"] > 350
    assert own["writes"]["lost"] == 0
    run.reevaluate()


@pytest.mark.parametrize(
    ("signum", "after"),
    [
        pytest.param(signal.SIGINT, "fault-proof", marks=pytest.mark.release("scenarios")),
        (signal.SIGTERM, "node-started"),
    ],
    ids=["SIGINT", "SIGTERM"],
)
def test_an_interrupt_leaves_no_server_and_no_database(tmp_path: Path, signum: signal.Signals, after: str) -> None:
    out, port = tmp_path / "evidence", two_ports()
    with start_lab(out, *VAL13, "--port-base", port, program=unprivileged_plasma()) as run:
        run.wait_for_event(after)
        assert run.processes()
        run.process.signal(signum)
        run.wait(130)
    wait_until(lambda: not run.processes(), "all processes have exited", explain=run.processes)
    assert not (out / ".data").exists()
    assert is_free(port)
    assert is_free(port + 1)
    own = json.loads((out / "val13" / "val13-report.json").read_text())
    assert own["interrupted"]
    assert own["verdict"] != "PASS"


def test_a_port_conflict_names_the_process_and_suggests_port_base(tmp_path: Path) -> None:
    port = two_ports()
    with socket.create_server(("127.0.0.1", port + 1)):
        run = run_lab(tmp_path / "evidence", *VAL13, "--port-base", str(port), status=6)
    assert f"port {port + 1}, which cp-val13-node2 of val13 needs, is taken by process {os.getpid()} (" in run.output
    assert "--port-base" in run.output
    assert not (tmp_path / "evidence").exists()


def test_a_directory_without_postgresql_is_refused(tmp_path: Path) -> None:
    run = run_lab(tmp_path / "evidence", *VAL13, "--postgres", str(tmp_path), status=6)
    assert "has no initdb" in run.output
    assert ".[postgres]" in run.output


class Apart(Val13):
    """Each server leads an election of its own: two leaders, and no failover."""

    def rig(self, plan: ScenarioPlan, data: Path, recorder: Recorder) -> ElectionRig:
        rig = super().rig(plan, data, recorder)
        rig.servers[names.NODE2].process.argv += ["--election", "another"]
        return rig


@pytest.mark.release("scenarios")
def test_servers_that_do_not_contend_are_caught(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(SUITES, "val13", Apart())
    monkeypatch.setattr(runner, "configure_logging", lambda *_: None)  # this process is not the lab's own
    request = RunRequest(
        scenarios=("val13",),
        targets=(),
        preset=FULL,
        trials=None,
        seed=1,
        nodes=3,
        clients=None,
        rate_per_s=800,
        op_timeout_ms=250,
        thresholds={},
        port_base=two_ports(),
    )
    plans, _ = make_plans(request)
    plans = [msgspec.structs.replace(without_time_limits(plan, request), recovery_deadline_s=8.0) for plan in plans]
    out = tmp_path / "evidence"
    prepare_directory(out)
    report = run_plans(plans, out, 1, PlainDisplay(Console(quiet=True))).report
    (result,) = report.results
    verdicts = {check.name.split()[0]: check.verdict for check in result.checks}
    assert report.verdict is result.verdict is Verdict.FAIL
    assert verdicts["VAL13-01"] is Verdict.FAIL
    assert verdicts["one-leader-per-epoch"] is Verdict.FAIL
    assert verdicts["VAL13-03"] is Verdict.INCONCLUSIVE
    assert processes_in(out) == []


def test_the_same_evidence_fails_under_a_stricter_failover_limit(evidence: Path) -> None:
    record = load_record(evidence / "val13")
    plan = msgspec.structs.replace(record.plan, thresholds=record.plan.thresholds | {"failover_max_ms": 1})
    result = judge_record(msgspec.structs.replace(record, plan=plan), evidence / "val13")
    assert result.verdict is Verdict.FAIL
    own = json.loads(Val13().reports(result)["val13-report.json"])
    assert own["verdict"] == "FAIL"
    assert own["gate_c"]["passed"] is False
    failed = [check["id"] for check in own["checks"] if check["verdict"] != "PASS"]
    assert failed == ["VAL13-03", "VAL13-08", "VAL13-09"]
    assert "VAL13-03, VAL13-09 failed" in own["reason"]
