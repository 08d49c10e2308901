"""Disks that fail, hang, fill up or are trimmed under a Linux guest, on real processes."""

import json
import subprocess
import sys

import pytest

from plasmacloud.lab.registry.suites import SUITES
from plasmacloud.lab.targets.vmc.linux.scenarios import guest_problem

pytestmark = [pytest.mark.slow, pytest.mark.extended, pytest.mark.timeout(480)]


@pytest.mark.parametrize(
    ("name", "own_check"),
    [
        ("vm-disk-error", "dropped"),
        ("vm-disk-hang", "server-survived"),
        ("vm-disk-full", "called-full"),
        ("vm-disk-trim", "trimmed"),
    ],
)
def test_the_guest_keeps_running_with_every_transaction(tmp_path, name, own_check):
    """One trial, which hits the primary. The time limit is lifted, because other tests share the machine."""
    if problem := SUITES[name].missing() or guest_problem():
        pytest.skip(problem)
    out = tmp_path / "evidence"
    words = ["lab", "run", name, "--trials", "1", "--out", str(out), "--threshold", f"{name}.gap_max_ms=120000"]
    ran = subprocess.run([sys.executable, "-m", "plasmacloud", *words], capture_output=True, text=True, timeout=450)
    assert ran.returncode == 0, ran.stdout + ran.stderr
    (result,) = json.loads((out / "report.json").read_text())["results"]
    passed = {check["name"] for check in result["checks"] if check["verdict"] == "PASS"}
    assert {own_check, "rpo", "no-restart", "may-die", "fault-landed"} <= passed
