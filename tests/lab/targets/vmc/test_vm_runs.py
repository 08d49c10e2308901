"""vm-host-death on real machines with a real QEMU: one run that passes, and one that is broken on purpose."""

import json
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest

from plasmacloud.lab.registry.suites import SUITES
from plasmacloud.lab.registry.targets import find_target
from plasmacloud.lab.targets.vmc.infrastructure_scenarios import (
    ServiceRestart,
    VmControlPlaneRestart,
    VmReplicaFailover,
)
from plasmacloud.lab.targets.vmc.migration_scenarios import VmDrain, VmMigrationFaults
from plasmacloud.lab.targets.vmc.scenarios import VmHostDeath, VmKeeperFreeze, VmQemuKill, VmSecondCopy
from plasmacloud.lab.targets.vmc.store_outage import VmStoreLost

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]

LAB = [sys.executable, "-m", "plasmacloud", "lab"]
# The limits are for machines of one's own; here others are at work.
PATIENT = ["rto_max_ms", "rto_p50_ms", "back_max_ms", "gap_max_ms", "gap_p50_ms", "old_copy_max_ms"]


@pytest.fixture(autouse=True, scope="module")
def _needs_machines() -> None:
    problem = VmHostDeath().missing()
    if problem:
        pytest.skip(f"vm-host-death: {problem}")


def run(name: str, out: Path, *flags: str) -> "subprocess.CompletedProcess[str]":
    known = SUITES[name].thresholds
    limits = [word for limit in PATIENT if limit in known for word in ("--threshold", f"{name}.{limit}=60000")]
    command = [*LAB, "run", name, "--trials", "1", "--out", str(out), *limits, *flags]
    return subprocess.run(command, capture_output=True, text=True, timeout=240)


def verdicts(out: Path) -> dict[str, str]:
    (result,) = json.loads((out / "report.json").read_text())["results"]
    return {check["name"]: check["verdict"] for check in result["checks"]}


def processes_of(out: Path) -> list[str]:
    """Command lines that name the evidence directory: everything that runs on the machines does."""
    found = []
    for line in Path("/proc").glob("[0-9]*/cmdline"):
        try:
            text = line.read_bytes().replace(b"\0", b" ").decode(errors="replace")
        except OSError:
            continue
        if str(out) in text:
            found.append(text)
    return found


def test_a_vm_ticks_elsewhere_when_its_host_dies(tmp_path: Path) -> None:
    out = tmp_path / "evidence"
    ran = run(VmHostDeath.name, out)
    assert ran.returncode == 0, ran.stdout + ran.stderr
    assert "host lost: its VM ticked elsewhere after" in ran.stdout
    assert "never two instances; no acknowledged write lost" in " ".join(ran.stdout.replace("│", "").split())
    assert set(verdicts(out).values()) == {"PASS"}
    assert processes_of(out) == []
    again = subprocess.run([*LAB, "report", str(out)], capture_output=True, text=True, timeout=60)
    assert "re-evaluating it gives the same report" in again.stdout, again.stdout


@pytest.mark.extended
@pytest.mark.parametrize(
    "suite",
    [VmDrain, VmMigrationFaults, VmStoreLost, VmControlPlaneRestart, VmReplicaFailover, VmKeeperFreeze, ServiceRestart],
)
def test_what_an_operator_does_and_what_happens_to_the_store(suite: type[VmHostDeath], tmp_path: Path) -> None:
    out = tmp_path / "evidence"
    ran = run(suite.name, out)
    assert ran.returncode == 0, ran.stdout + ran.stderr
    assert set(verdicts(out).values()) == {"PASS"}


@pytest.mark.extended
def test_etcd_can_be_the_store(tmp_path: Path) -> None:
    if problem := find_target("etcd").missing():
        pytest.skip(problem)
    out = tmp_path / "evidence"
    ran = run(VmQemuKill.name, out, "--store", "etcd")
    assert ran.returncode == 0, ran.stdout + ran.stderr
    assert '"etcdserver/' in (out / VmQemuKill.name / "logs" / "h1-member.log").read_text()


@pytest.mark.extended
def test_a_second_copy_is_found_out(tmp_path: Path) -> None:
    """Without this, everything that the lab says about second copies would be worth nothing."""
    out = tmp_path / "evidence"
    ran = run(VmSecondCopy.name, out)
    assert ran.returncode == 1, ran.stdout + ran.stderr
    assert verdicts(out)["one-writer"] == "FAIL"
    assert "TWO INSTANCES RAN" in ran.stdout
    assert processes_of(out) == []


@pytest.mark.extended
def test_an_interrupt_in_the_middle_of_a_failover_leaves_nothing(tmp_path: Path) -> None:
    out = tmp_path / "evidence"
    command = [*LAB, "run", VmHostDeath.name, "--trials", "1", "--out", str(out)]
    lab = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)
    events = out / VmHostDeath.name / "events.jsonl"
    deadline = time.monotonic() + 180
    while not (events.exists() and "fault-proof" in events.read_text()):
        assert lab.poll() is None, lab.communicate()[0]
        assert time.monotonic() < deadline, "no host loses its power"
        time.sleep(0.05)
    lab.send_signal(signal.SIGINT)
    said = lab.communicate(timeout=60)[0]
    assert lab.returncode == 130, said
    assert "INTERRUPTED" in said
    assert processes_of(out) == []
    assert not (out / ".data").exists()
