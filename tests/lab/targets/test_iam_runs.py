"""iam-failover on real processes: some faults that a service survives, and a service that does not."""

from pathlib import Path

import pytest

from support.lab import lab_timeout, require, run_lab

pytestmark = lab_timeout

FAULTS = 3
"""The third one kills all identity servers."""


def test_a_service_accepts_valid_tokens_through_iam_failures(tmp_path: Path) -> None:
    require("iam-failover")
    run = run_lab(tmp_path / "evidence", "iam-failover", "--trials", FAULTS)
    assert set(run.verdicts().values()) == {"PASS"}
    run.reevaluate()
    assert (run.out / "iam-failover/states.md").read_text().count("\n") == 2 + FAULTS


@pytest.mark.release("scenarios")
def test_the_lab_catches_a_service_that_asks_iam_about_every_request(tmp_path: Path) -> None:
    require("iam-asking-service")
    run = run_lab(tmp_path / "evidence", "iam-asking-service", "--trials", FAULTS, status=1)
    assert {name for name, verdict in run.verdicts().items() if verdict != "PASS"} == {"let-in"}
