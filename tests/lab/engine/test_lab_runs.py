"""The lab on real processes: good systems pass, the canary is caught, an interrupt leaves nothing behind."""

import sys
from pathlib import Path

import pytest

from plasmacloud.sandbox.disks.syncs import syncs_problem
from support.lab import lab_timeout, require, run_lab, start_lab

pytestmark = lab_timeout


def test_chainfire_passes_the_leader_kill_scenario(tmp_path: Path) -> None:
    out = tmp_path / "evidence"
    run = run_lab(out, "leader-kill", "--trials", "2")
    result = run.result("leader-kill")
    assert result["verdict"] == "PASS"
    assert result["trials"] == 2
    assert result["lost"] == 0
    assert result["acknowledged"] > 100
    assert len(result["distributions"]["rto_ms"]) == 2
    assert not (out / ".data").exists()
    run.reevaluate()


@pytest.mark.extended
@pytest.mark.parametrize("target", [pytest.param("etcd-tuned", marks=pytest.mark.release("third-party")), "chainfire"])
def test_a_frozen_leader_is_replaced_and_reads_nothing_stale(target: str, tmp_path: Path) -> None:
    require(target)
    out = tmp_path / "evidence"
    run = run_lab(out, "pause", "rolling-restart", "--target", target, "--trials", "1")
    checks = run.checks(f"{target}/pause")
    assert checks["linearizable-reads"]["verdict"] == "PASS"
    assert checks["old-leader-asked"]["verdict"] == "PASS"
    assert run.result(f"{target}/rolling-restart")["trials"] == 1
    run.reevaluate()


@pytest.mark.release("scenarios")
def test_nothing_is_acknowledged_without_a_quorum(tmp_path: Path) -> None:
    """Not on etcd: release 3.5.1 loses a write in it now and then."""
    out = tmp_path / "evidence"
    run = run_lab(out, "quorum-loss", "--target", "chainfire", "--trials", "3", "--op-timeout", "1s")
    assert run.result("chainfire/quorum-loss")["distributions"]["refusal_ms"]
    run.reevaluate()


@pytest.mark.release("scenarios")
def test_nodes_join_under_load_and_dead_learners_block_nothing(tmp_path: Path) -> None:
    out = tmp_path / "evidence"
    run = run_lab(out, "cluster-join", "--target", "chainfire", "--quick")
    result = run.result("chainfire/cluster-join")
    assert result["trials"] == 6
    assert len(result["distributions"]["voters_ms"]) == 1
    assert run.checks()["cleaned-up"]["verdict"] == "PASS"
    assert run.checks()["strangers-refused"]["measured"].startswith("2 of 2")
    assert run.checks()["dead-learners-block-nothing"]["measured"].startswith("2 of 2")
    run.reevaluate()


@pytest.mark.release("scenarios")
def test_a_lost_majority_is_recovered_from_and_the_cluster_grown_again(tmp_path: Path) -> None:
    require("etcd-tuned")
    out = tmp_path / "evidence"
    run = run_lab(out, "quorum-recover", "--target", "etcd-tuned", "--trials", "1")
    checks = run.checks("etcd-tuned/quorum-recover")
    assert "above revision" in checks["could-be-missing"]["measured"]
    run.reevaluate()


@pytest.mark.extended
@pytest.mark.parametrize(
    ("scenario", "check"),
    [
        pytest.param("watch-recovery", "every-event-once", marks=pytest.mark.release("scenarios")),
        ("lease-expiry", "never-early"),
    ],
)
def test_watches_and_leases_survive_their_leader(scenario: str, check: str, tmp_path: Path) -> None:
    out = tmp_path / "evidence"
    run = run_lab(out, scenario, "--target", "chainfire", "--trials", "2")
    assert run.checks(f"chainfire/{scenario}")[check]["verdict"] == "PASS"
    run.reevaluate()


@pytest.mark.extended
def test_the_canary_is_caught(tmp_path: Path) -> None:
    out = tmp_path / "evidence"
    run = run_lab(
        out,
        "leader-kill",
        "power-loss",
        "quorum-loss",
        "--target",
        "canary",
        "--trials",
        "2",
        "--rate",
        "300",
        status=1,
    )
    for name in ("canary/leader-kill", "canary/power-loss"):
        result = run.result(name)
        assert result["verdict"] == "FAIL"
        assert result["lost"] > 0
        rpo = run.checks(name)["rpo"]
        assert rpo["verdict"] == "FAIL"
        assert rpo["findings"][0].startswith("lost lab/")
        assert run.checks(name)["fault-landed"]["verdict"] == "PASS"
    lonely = run.checks("canary/quorum-loss")["none-acknowledged"]
    assert lonely["verdict"] == "FAIL"
    assert "was acknowledged by" in lonely["findings"][0]
    assert "lost lab/" in run.output
    run.reevaluate()


@pytest.mark.extended
def test_chainfire_loses_nothing_when_all_members_lose_their_unsynced_writes(tmp_path: Path) -> None:
    if problem := syncs_problem():
        pytest.skip(problem)
    run = run_lab(tmp_path / "evidence", "power-loss", "--target", "chainfire", "--trials", "1")
    assert {run.verdicts()[check] for check in ("fault-landed", "rpo", "linearizable")} == {"PASS"}
    assert run.result()["lost"] == 0
    assert run.result()["acknowledged"] > 50


def test_a_store_that_writes_but_never_syncs_fails_a_power_cut(tmp_path: Path) -> None:
    if problem := syncs_problem():
        pytest.skip(problem)
    out = tmp_path / "evidence"
    run = run_lab(out, "power-loss", "--target", "canary-unsynced", "--trials", "1", status=1)
    result = run.result("canary-unsynced/power-loss")
    assert run.checks()["rpo"]["verdict"] == "FAIL"
    assert result["lost"] >= 50
    dropped = f"{result['power_cuts']['dropped_bytes']:,} unsynced bytes dropped"
    assert result["power_cuts"]["dropped_bytes"] > result["lost"]
    for shown in (run.output, (out / "report.txt").read_text(), (out / "report.html").read_text()):
        assert dropped in shown


def test_the_same_store_is_inconclusive_where_only_processes_can_be_killed(tmp_path: Path) -> None:
    """This shows that the rollback is what catches the store, and how the lab behaves without seccomp."""
    lab = (
        "import runpy; from plasmacloud.sandbox.disks import power_cuts;"
        "power_cuts.syncs_problem = lambda: 'no seccomp'; runpy.run_module('plasmacloud', run_name='__main__')"
    )
    arguments = ("power-loss", "--target", "canary-unsynced", "--trials", 1)
    run = run_lab(tmp_path / "evidence", *arguments, program=[sys.executable, "-c", lab], status=1)
    assert "INCONCLUSIVE canary-unsynced/power-loss writes-tracked" in run.output
    assert "FAIL" not in run.output
    assert "only processes were killed, and unsynced writes survived: no seccomp" in run.text


@pytest.mark.extended
def test_without_a_fault_even_the_canary_passes(tmp_path: Path) -> None:
    """What the canary does wrong shows only under a fault: the FAIL above is no artefact of the lab."""
    run_lab(tmp_path / "evidence", "write-replicate-commit", "--target", "canary", "--quick")


def test_a_store_whose_followers_read_from_memory_is_caught_without_any_fault(tmp_path: Path) -> None:
    """Only the contended keys can tell: nothing is lost, and every node ends up with the same."""
    out = tmp_path / "evidence"
    # A stale read needs the full load. This scenario has no limit on a duration even when it is timed.
    run = run_lab(out, "write-replicate-commit", "--target", "canary-stale", "--quick", timed=True, status=1)
    checks = run.checks("canary-stale/write-replicate-commit")["linearizable"]
    assert checks["verdict"] == "FAIL"
    assert "no place for" in checks["findings"][2]
    run.reevaluate()


@pytest.mark.extended
def test_an_interrupt_keeps_the_evidence_and_leaves_nothing_running(tmp_path: Path) -> None:
    out = tmp_path / "evidence"
    with start_lab(out, "leader-kill", "power-loss", "--target", "canary") as run:
        run.wait_for_event()
        assert run.processes()
        run.interrupt()
    assert "(INTERRUPTED)" in run.output
    assert run.processes() == []
    assert not (out / ".data").exists()
    document = run.report
    assert document["interrupted"]
    assert document["verdict"] != "PASS"
    assert document["not_run"] == ["canary/power-loss"]
    run.reevaluate()
