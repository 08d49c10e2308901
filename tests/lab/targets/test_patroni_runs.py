"""Unmodified Patroni on ChainFire: three nodes come up, hand over, and survive the crash of their primary."""

from pathlib import Path

import pytest

from support.lab import lab_timeout, require, run_lab

pytestmark = [pytest.mark.extended, lab_timeout]


@pytest.mark.parametrize("trials", [1, pytest.param(2, marks=pytest.mark.release("third-party"))])
def test_patroni_runs_on_chainfire(trials: int, tmp_path: Path) -> None:
    """The first trial is a switchover. The second is a crash, after which Patroni waits for its lease to expire."""
    require("patroni")
    run = run_lab(tmp_path / "evidence", "patroni", "--trials", trials)
    assert (run.result()["verdict"], run.result()["trials"]) == ("PASS", trials)
    assert run.checks()["one-primary"]["measured"].startswith(f"{trials + 1} timelines")
    run.reevaluate()
