"""``cluster-full`` on real machines."""

import pytest

from support.lab import lab_timeout, require, run_lab


@lab_timeout
@pytest.mark.release("scenarios")
def test_a_full_cluster_warns_first_and_resumes_after_one_deletion(tmp_path):
    require("cluster-full")
    run = run_lab(tmp_path / "evidence", "cluster-full")
    assert set(run.verdicts().values()) == {"PASS"}
    assert not run.processes()
