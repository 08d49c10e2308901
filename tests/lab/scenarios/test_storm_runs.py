"""A storm on real processes: the canary fails it, and the shortest schedule that is found fails, too."""

import subprocess
import sys
from pathlib import Path

import pytest

from plasmacloud.lab.scenarios.storm.schedule import open_schedule

pytestmark = [pytest.mark.extended, pytest.mark.slow, pytest.mark.timeout(120)]

LAB = [sys.executable, "-m", "plasmacloud", "lab"]
SCHEDULE = """\
{"target": "canary", "nodes": 3}
{"round": 1, "at_s": 0.1, "fault": "freeze", "node": "follower-1", "for_s": 0.2}
{"round": 1, "at_s": 0.2, "fault": "kill", "node": "leader", "for_s": 0.2}
"""


def test_the_canary_fails_by_the_death_of_its_leader_alone(tmp_path: Path) -> None:
    file, out = tmp_path / "mine.jsonl", tmp_path / "shrunk"
    file.write_text(SCHEDULE)
    command = [*LAB, "shrink", str(file), "--attempts", "1", "--out", str(out)]
    ran = subprocess.run(command, capture_output=True, text=True, timeout=100)
    assert ran.returncode == 0, ran.stdout + ran.stderr
    assert "1 fault in 1 round: failed in 1 of 1 run" in ran.stdout
    (fault,) = open_schedule(out / "shortest.jsonl").faults
    assert (fault.fault, fault.node) == ("kill", "leader")
    (evidence,) = out.glob("run-*")
    assert (evidence / "canary/storm/schedule.jsonl").read_text() == (out / "shortest.jsonl").read_text()
