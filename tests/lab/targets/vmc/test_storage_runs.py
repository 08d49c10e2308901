"""Disks that fail, hang, fill up or are trimmed under the reference VM, on real clusters."""

import pytest

from plasmacloud.lab.targets.vmc.linux.scenarios import guest_problem
from support.lab import lab_timeout, require, run_lab

pytestmark = [pytest.mark.slow, pytest.mark.extended, lab_timeout]


@pytest.mark.parametrize(
    ("scenario", "own_check"),
    [
        ("vm-disk-error", "dropped"),
        ("vm-disk-hang", "server-survived"),
        ("vm-disk-full", "called-full"),
        ("vm-disk-trim", "trimmed"),
    ],
)
def test_the_guest_keeps_running_with_all_its_data(tmp_path, scenario, own_check):
    """The only trial hits the primary replica."""
    require(scenario)
    if problem := guest_problem():
        pytest.skip(problem)
    verdicts = run_lab(tmp_path / "evidence", scenario, "--trials", 1).verdicts()
    passed = {name for name, verdict in verdicts.items() if verdict == "PASS"}
    assert {own_check, "rpo", "blocks", "snapshot", "client", "no-restart", "may-die", "fault-landed"} <= passed
