"""Unmodified Patroni on ChainFire: three nodes come up, hand over, and survive the crash of their primary."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

from plasmacloud.lab.targets.patroni.scenarios import PatroniSuite

pytestmark = [pytest.mark.extended, pytest.mark.slow, pytest.mark.timeout(400)]

LAB = [sys.executable, "-m", "plasmacloud", "lab"]


def test_patroni_runs_on_chainfire(tmp_path: Path) -> None:
    problem = PatroniSuite().missing()
    if problem:
        pytest.skip(f"patroni: {problem}")
    out = tmp_path / "evidence"
    command = [*LAB, "run", "patroni", "--trials", "2", "--out", str(out), "--seed", "11"]
    # How long it takes is the machine's business here.
    for name in ("switchover", "rto"):
        command += ["--threshold", f"patroni.{name}_max_ms=120000"]
    ran = subprocess.run(command, capture_output=True, text=True, timeout=380)
    assert ran.returncode == 0, ran.stdout + ran.stderr
    (result,) = json.loads((out / "report.json").read_text())["results"]
    assert (result["verdict"], result["trials"]) == ("PASS", 2)
    found = {check["name"]: check["measured"] for check in result["checks"]}
    assert found["one-primary"].startswith("3 timelines")
    again = subprocess.run([*LAB, "report", str(out)], capture_output=True, text=True, timeout=60)
    assert again.returncode == 0, again.stdout
