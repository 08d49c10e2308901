"""The lab on real processes: good systems pass, the canary is caught, an interrupt leaves nothing behind."""

import json
import os
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest

from plasmacloud.lab.registry.targets import find_target
from plasmacloud.sandbox.disks.syncs import syncs_problem

pytestmark = [pytest.mark.slow, pytest.mark.timeout(120)]

LAB = [sys.executable, "-m", "plasmacloud", "lab"]


def run_lab(out: Path, *arguments: str, timeout: float = 100) -> subprocess.CompletedProcess[str]:
    command = [*LAB, "run", *arguments, "--out", str(out), "--seed", "11"]
    return subprocess.run(command, capture_output=True, text=True, timeout=timeout)


def report(out: Path) -> subprocess.CompletedProcess[str]:
    return subprocess.run([*LAB, "report", str(out)], capture_output=True, text=True, timeout=60)


def results(out: Path) -> dict[str, dict]:
    document = json.loads((out / "report.json").read_text())
    return {f"{r['target']}/{r['scenario']}": r for r in document["results"]}


def checks(result: dict) -> dict[str, dict]:
    return {check["name"]: check for check in result["checks"]}


def processes_mentioning(text: str) -> list[str]:
    """Command lines of all processes that have ``text`` in them, ours excluded."""
    found = []
    for entry in Path("/proc").iterdir():
        if entry.name.isdigit() and int(entry.name) != os.getpid():
            try:
                line = (entry / "cmdline").read_bytes().replace(b"\0", b" ").decode(errors="replace")
            except OSError:
                continue
            if text in line:
                found.append(f"{entry.name}: {line}")
    return found


def require(target: str) -> None:
    problem = find_target(target).missing()
    if problem:
        pytest.skip(f"{target}: {problem}")


def test_a_good_system_survives_the_loss_of_its_leader(tmp_path: Path) -> None:
    """etcd 3.5.1 is none: a member that is killed may come back without a write."""
    require(target := "chainfire")
    out = tmp_path / "evidence"
    ran = run_lab(out, "leader-kill", "--target", target, "--trials", "2")
    assert ran.returncode == 0, ran.stdout + ran.stderr
    result = results(out)[f"{target}/leader-kill"]
    assert result["verdict"] == "PASS"
    assert result["trials"] == 2
    assert result["lost"] == 0
    assert result["acknowledged"] > 200
    assert len(result["distributions"]["rto_ms"]) == 2
    assert not (out / ".data").exists()
    again = report(out)
    assert again.returncode == 0, again.stdout
    assert "re-evaluating it gives the same report" in again.stdout


@pytest.mark.extended
@pytest.mark.parametrize("target", ["etcd-tuned", "chainfire"])
def test_a_frozen_leader_is_replaced_and_reads_nothing_stale(target: str, tmp_path: Path) -> None:
    require(target)
    out = tmp_path / "evidence"
    # How long it takes is the machine's business here.
    limits = ("--threshold", "pause.rto_max_election_timeouts=50", "--threshold", "pause.step_down_max_ms=25000")
    ran = run_lab(out, "pause", "rolling-restart", "--target", target, "--trials", "1", "--rate", "100", *limits)
    assert ran.returncode == 0, ran.stdout + ran.stderr
    found = checks(results(out)[f"{target}/pause"])
    assert found["linearizable-reads"]["verdict"] == "PASS"
    assert found["old-leader-asked"]["verdict"] == "PASS"
    assert results(out)[f"{target}/rolling-restart"]["trials"] == 1
    assert report(out).returncode == 0


@pytest.mark.extended
def test_nothing_is_acknowledged_without_a_quorum(tmp_path: Path) -> None:
    """Not on etcd: release 3.5.1 loses a write in it now and then."""
    require("chainfire")
    out = tmp_path / "evidence"
    ran = run_lab(out, "quorum-loss", "--target", "chainfire", "--trials", "3", "--rate", "100")
    assert ran.returncode == 0, ran.stdout + ran.stderr
    assert results(out)["chainfire/quorum-loss"]["distributions"]["refusal_ms"]
    assert report(out).returncode == 0


@pytest.mark.extended
@pytest.mark.timeout(360)
def test_nodes_join_under_load_and_dead_learners_block_nothing(tmp_path: Path) -> None:
    require("chainfire")
    out = tmp_path / "evidence"
    # The six trials start a dozen processes, one after the other. The lab has a deadline for each step, so the timeout
    # here must not come first. At the default rate, the load alone would take most of a core.
    ran = run_lab(out, "cluster-join", "--target", "chainfire", "--quick", "--rate", "100", timeout=300)
    assert ran.returncode == 0, ran.stdout + ran.stderr
    result = results(out)["chainfire/cluster-join"]
    assert result["trials"] == 6
    assert len(result["distributions"]["voters_ms"]) == 1
    assert checks(result)["cleaned-up"]["verdict"] == "PASS"
    assert checks(result)["strangers-refused"]["measured"].startswith("2 of 2")
    assert checks(result)["dead-learners-block-nothing"]["measured"].startswith("2 of 2")
    assert report(out).returncode == 0


@pytest.mark.extended
def test_a_lost_majority_is_recovered_from_and_the_cluster_grown_again(tmp_path: Path) -> None:
    require("etcd-tuned")
    out = tmp_path / "evidence"
    ran = run_lab(out, "quorum-recover", "--target", "etcd-tuned", "--trials", "1", "--rate", "100")
    assert ran.returncode == 0, ran.stdout + ran.stderr
    found = checks(results(out)["etcd-tuned/quorum-recover"])
    assert "above revision" in found["could-be-missing"]["measured"]
    assert report(out).returncode == 0


@pytest.mark.extended
@pytest.mark.parametrize(
    ("scenario", "check"), [("watch-recovery", "every-event-once"), ("lease-expiry", "never-early")]
)
def test_watches_and_leases_survive_their_leader(scenario: str, check: str, tmp_path: Path) -> None:
    require("chainfire")
    out = tmp_path / "evidence"
    ran = run_lab(out, scenario, "--target", "chainfire", "--trials", "2", "--rate", "100")
    assert ran.returncode == 0, ran.stdout + ran.stderr
    assert checks(results(out)[f"chainfire/{scenario}"])[check]["verdict"] == "PASS"
    assert report(out).returncode == 0


@pytest.mark.extended
def test_the_canary_is_caught(tmp_path: Path) -> None:
    out = tmp_path / "evidence"
    ran = run_lab(
        out, "leader-kill", "power-loss", "quorum-loss", "--target", "canary", "--trials", "2", "--rate", "300"
    )
    assert ran.returncode == 1, ran.stdout + ran.stderr
    for name in ("canary/leader-kill", "canary/power-loss"):
        result = results(out)[name]
        assert result["verdict"] == "FAIL"
        assert result["lost"] > 0
        rpo = checks(result)["rpo"]
        assert rpo["verdict"] == "FAIL"
        assert rpo["findings"][0].startswith("lost lab/")
        assert checks(result)["fault-landed"]["verdict"] == "PASS"
        # Whether a write to a contended key is among the lost is left to chance; it is looked for in any case.
        assert checks(result)["linearizable"]["verdict"] in ("PASS", "FAIL")
    lonely = checks(results(out)["canary/quorum-loss"])["none-acknowledged"]
    assert lonely["verdict"] == "FAIL"
    assert "was acknowledged by" in lonely["findings"][0]
    assert "lost lab/" in ran.stdout
    again = report(out)
    assert again.returncode == 1
    assert "re-evaluating it gives the same report" in again.stdout


def test_a_store_that_writes_but_never_syncs_fails_a_power_cut(tmp_path: Path) -> None:
    if problem := syncs_problem():
        pytest.skip(problem)
    out = tmp_path / "evidence"
    ran = run_lab(out, "power-loss", "--target", "canary-unsynced", "--trials", "1")
    assert ran.returncode == 1, ran.stdout + ran.stderr
    result = results(out)["canary-unsynced/power-loss"]
    assert checks(result)["rpo"]["verdict"] == "FAIL"
    assert result["lost"] >= 50
    dropped = f"{result['power_cuts']['dropped_bytes']:,} unsynced bytes dropped"
    assert result["power_cuts"]["dropped_bytes"] > result["lost"]
    for shown in (ran.stdout, (out / "report.txt").read_text(), (out / "report.html").read_text()):
        assert dropped in shown


def test_the_same_store_is_inconclusive_where_only_processes_can_be_killed(tmp_path: Path) -> None:
    """This shows that the rollback is what catches the store, and how the lab behaves without seccomp."""
    lab = (
        "import runpy; from plasmacloud.sandbox.disks import power_cuts;"
        "power_cuts.syncs_problem = lambda: 'no seccomp'; runpy.run_module('plasmacloud', run_name='__main__')"
    )
    words = ["lab", "run", "power-loss", "--target", "canary-unsynced", "--trials", "3", "--out", tmp_path / "evidence"]
    ran = subprocess.run([sys.executable, "-c", lab, *words], capture_output=True, text=True, timeout=100)
    assert ran.returncode == 1, ran.stdout + ran.stderr
    assert "INCONCLUSIVE canary-unsynced/power-loss writes-tracked" in ran.stdout
    assert "FAIL" not in ran.stdout
    assert "only processes were killed, and unsynced writes survived: no seccomp" in " ".join(ran.stdout.split())


@pytest.mark.extended
def test_without_a_fault_even_the_canary_passes(tmp_path: Path) -> None:
    """What the canary does wrong shows only under a fault: the FAIL above is no artefact of the lab."""
    ran = run_lab(tmp_path / "evidence", "write-replicate-commit", "--target", "canary", "--quick")
    assert ran.returncode == 0, ran.stdout + ran.stderr


def test_a_store_whose_followers_read_from_memory_is_caught_without_any_fault(tmp_path: Path) -> None:
    """Only the contended keys can tell: nothing is lost, and every node ends up with the same."""
    out = tmp_path / "evidence"
    ran = run_lab(out, "write-replicate-commit", "--target", "canary-stale", "--quick")
    assert ran.returncode == 1, ran.stdout + ran.stderr
    found = checks(results(out)["canary-stale/write-replicate-commit"])["linearizable"]
    assert found["verdict"] == "FAIL"
    assert "no place for" in found["findings"][2]
    again = report(out)
    assert "re-evaluating it gives the same report" in again.stdout


@pytest.mark.extended
def test_an_interrupt_keeps_the_evidence_and_leaves_nothing_running(tmp_path: Path) -> None:
    out = tmp_path / "evidence"
    command = [*LAB, "run", "leader-kill", "power-loss", "--target", "canary", "--out", str(out)]
    lab = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)
    events = out / "canary" / "leader-kill" / "events.jsonl"
    deadline = time.monotonic() + 30
    while not (events.exists() and "fault-proof" in events.read_text()):
        assert time.monotonic() < deadline, "the lab injected no fault"
        assert lab.poll() is None, lab.communicate()[0]
        time.sleep(0.05)
    assert processes_mentioning(f"--data-dir {out}")
    lab.send_signal(signal.SIGINT)
    output, _ = lab.communicate(timeout=30)
    assert lab.returncode == 130, output
    assert "(INTERRUPTED)" in output
    assert processes_mentioning(f"--data-dir {out}") == []
    assert not (out / ".data").exists()
    document = json.loads((out / "report.json").read_text())
    assert document["interrupted"]
    assert document["verdict"] != "PASS"
    assert document["not_run"] == ["canary/power-loss"]
    assert report(out).returncode == 130
