"""val13x on real processes: the quick scenarios, on both networks, as root and not, and what an interrupt leaves.

The others (databases killed, standbys, failover) take minutes: `plasma lab run val13x`.
"""

import json
from pathlib import Path

import pytest
from election_helpers import unprivileged_plasma

from plasmacloud.lab.targets.election.pgbouncer import find_pgbouncer
from plasmacloud.lab.targets.election.val13x import names
from plasmacloud.sandbox.network import NAMESPACES, PROXIES
from plasmacloud.sandbox.network.namespaces import namespaces_problem
from support.lab import lab_timeout, require, run_lab, start_lab
from support.wait import wait_until

pytestmark = [pytest.mark.extended, lab_timeout]


@pytest.fixture(autouse=True, scope="module")
def _needs_postgres() -> None:
    require("val13x")


def first_processes(directory: Path) -> list[int]:
    """First processes of this run's network that still live."""
    pids = [int(log.read_text().split()[1]) for log in directory.rglob("forwarder-*.log") if "ready" in log.read_text()]
    return [pid for pid in pids if Path(f"/proc/{pid}/cmdline").exists() and b"forwarder.py" in cmdline(pid)]


def cmdline(pid: int) -> bytes:
    try:
        return Path(f"/proc/{pid}/cmdline").read_bytes()
    except OSError:
        return b""


@pytest.mark.parametrize("network", [NAMESPACES, pytest.param(PROXIES, marks=pytest.mark.release("scenarios"))])
def test_frozen_partitioned_and_stale_leaders_lose_no_writes(network: str, tmp_path: Path) -> None:
    if network == NAMESPACES and namespaces_problem() is not None:
        pytest.skip(f"no network namespaces here: {namespaces_problem()}")
    scenarios = (names.SIGSTOP, names.PARTITION, names.STALE)
    out = tmp_path / "evidence"
    only = [word for name in scenarios for word in ("--only", name)]
    run = run_lab(out, "val13x", *only, "--trials", 1, "--network", network, "--rate", 50)
    assert run.processes() == []
    assert first_processes(out) == []
    own = json.loads((out / "val13x" / names.REPORT_JSON).read_text())
    assert own["verdict"] == "PASS"
    assert [check["name"] for check in own["scenarios"]] == [names.title(name) for name in scenarios]
    assert own["writes"]["lost"] == 0
    assert own["writes"]["acknowledged"] > 100
    proofs = [
        event["evidence"]
        for event in map(json.loads, (out / "val13x" / "events.jsonl").read_text().splitlines())
        if event["event"] == "fault-proof"
    ]
    assert len(proofs) == 3
    assert ("frames" if network == NAMESPACES else "pieces") in proofs[1]
    run.reevaluate()


@pytest.mark.release("scenarios")
def test_a_pooler_is_refused_and_split_brains_are_found_and_ended(tmp_path: Path) -> None:
    out = tmp_path / "evidence"
    only = ["--only", names.POOLER, "--only", "VAL13X-10"]
    run_lab(out, "val13x", *only, "--rate", "30")
    own = out / "val13x"
    poolers = (own / names.POOLER_FILE).read_text()
    wanted = 1 if find_pgbouncer() is None else 2
    assert poolers.count("error: a connection pooler is in the way") == wanted
    assert poolers.count("exit status 6") == wanted
    book = (own / names.SPLIT_BRAIN_FILE).read_text()
    assert "holder-without-lock" in book
    assert "lock-held-by-stranger" in book


@pytest.mark.release("scenarios")
def test_an_interrupt_leaves_no_process_and_no_namespace(tmp_path: Path) -> None:
    """The lab runs as an unprivileged user and is interrupted during a partition."""
    out = tmp_path / "evidence"
    with start_lab(out, "val13x", "--only", names.PARTITION, "--trials", 50, program=unprivileged_plasma()) as run:
        run.wait_for_event("fault-injected")
        assert run.processes()
        run.interrupt()
    wait_until(
        lambda: not run.processes() and not first_processes(out), "all processes have exited", explain=run.processes
    )
    assert not (out / ".data").exists()
    own = json.loads((out / "val13x" / names.REPORT_JSON).read_text())
    assert own["interrupted"]
    assert own["verdict"] != "PASS"


def test_an_unknown_scenario_is_refused(tmp_path: Path) -> None:
    run = run_lab(tmp_path / "evidence", "val13x", "--only", "leader-kill", status=6)
    assert "val13x has no scenario leader-kill" in run.output
    assert "sigstop_leader" in run.output
    assert not (tmp_path / "evidence").exists()
