"""A storm on real processes: the canary fails it, and the shortest schedule that is found fails, too."""

from pathlib import Path

import pytest

from plasmacloud.lab.scenarios.storm.schedule import decode
from support.lab import LabRun, lab_timeout

pytestmark = [pytest.mark.release("scenarios"), lab_timeout]

SCHEDULE = """\
{"target": "canary", "nodes": 3}
{"round": 1, "at_s": 0.1, "fault": "freeze", "node": "follower-1", "for_s": 0.2}
{"round": 1, "at_s": 0.2, "fault": "kill", "node": "leader", "for_s": 0.2}
"""


def test_the_failing_schedule_of_the_canary_shrinks_to_one_leader_kill(tmp_path: Path) -> None:
    file, out = tmp_path / "mine.jsonl", tmp_path / "shrunk"
    file.write_text(SCHEDULE)
    with LabRun(out, "shrink", file, "--attempts", 1, "--out", out) as run:
        run.wait()
    assert "1 fault in 1 round: failed in 1 of 1 run" in run.output
    (fault,) = decode((out / "shortest.jsonl").read_text(), "shortest.jsonl").faults
    assert (fault.fault, fault.node) == ("kill", "leader")
    (evidence,) = out.glob("run-*")
    assert (evidence / "canary/storm/schedule.jsonl").read_text() == (out / "shortest.jsonl").read_text()
