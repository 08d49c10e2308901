"""A disk that fills up under the reference VM, on a real cluster.

`tests/vmc/storage` covers disk errors, hangs and TRIM, and the release check runs their lab scenarios.
"""

import pytest

from plasmacloud.lab.targets.vmc.linux.scenarios import guest_problem
from support.lab import lab_timeout, require, run_lab

pytestmark = [pytest.mark.release("scenarios"), lab_timeout]


def test_the_guest_keeps_running_with_all_its_data_when_its_primary_is_full(tmp_path):
    require("vm-disk-full")
    if problem := guest_problem():
        pytest.skip(problem)
    verdicts = run_lab(tmp_path / "evidence", "vm-disk-full", "--trials", 1).verdicts()
    passed = {name for name, verdict in verdicts.items() if verdict == "PASS"}
    assert {"called-full", "rpo", "blocks", "snapshot", "client", "no-restart", "may-die", "fault-landed"} <= passed
