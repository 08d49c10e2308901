"""iam-failover on real processes: some faults that a service survives, and a service that does not."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

from plasmacloud.lab.targets.iam.scenarios import IamAskingService, IamFailover

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]

LAB = [sys.executable, "-m", "plasmacloud", "lab"]
FAULTS = 3
"""The third one kills all identity servers."""


@pytest.fixture(autouse=True, scope="module")
def _needs_a_network() -> None:
    problem = IamFailover().missing()
    if problem:
        pytest.skip(f"iam-failover: {problem}")


def run(name: str, out: Path) -> "subprocess.CompletedProcess[str]":
    # How long it takes is the machine's business here.
    limits = [word for limit in IamFailover.thresholds for word in ("--threshold", f"{name}.{limit}=60000")]
    command = [*LAB, "run", name, "--trials", str(FAULTS), "--out", str(out), *limits]
    return subprocess.run(command, capture_output=True, text=True, timeout=280)


def verdicts(out: Path) -> dict[str, str]:
    (result,) = json.loads((out / "report.json").read_text())["results"]
    return {check["name"]: check["verdict"] for check in result["checks"]}


def test_a_service_decides_by_itself(tmp_path: Path) -> None:
    out = tmp_path / "evidence"
    ran = run(IamFailover.name, out)
    assert ran.returncode == 0, ran.stdout + ran.stderr
    assert set(verdicts(out).values()) == {"PASS"}
    again = subprocess.run([*LAB, "report", str(out)], capture_output=True, text=True, timeout=60)
    assert "re-evaluating it gives the same report" in again.stdout, again.stdout
    assert (out / IamFailover.name / "states.md").read_text().count("\n") == 2 + FAULTS


@pytest.mark.extended
def test_a_service_that_asks_about_every_caller_is_found_out(tmp_path: Path) -> None:
    """Without this, everything that the lab says about callers would be worth nothing."""
    out = tmp_path / "evidence"
    ran = run(IamAskingService.name, out)
    assert ran.returncode == 1, ran.stdout + ran.stderr
    assert {name for name, verdict in verdicts(out).items() if verdict != "PASS"} == {"let-in"}
