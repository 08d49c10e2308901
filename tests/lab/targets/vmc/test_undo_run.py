"""``vm-undo`` on real machines, with a Linux guest."""

import pytest

from plasmacloud.lab.targets.vmc.linux.scenarios import guest_problem
from support.lab import lab_timeout, require, run_lab


@lab_timeout
@pytest.mark.release("scenarios")
def test_a_database_returns_with_its_last_transaction_after_each_mistake_and_a_dead_machine(tmp_path):
    require("vm-undo")
    if problem := guest_problem():
        pytest.skip(problem)
    run = run_lab(tmp_path / "evidence", "vm-undo", "--trials", "3")
    assert set(run.verdicts().values()) == {"PASS"}
    assert not run.processes()
