"""One short cluster storm with a fixed seed, on real machines and guests."""

from support.lab import lab_timeout, require, run_lab

OPERATIONS = "snapshot,rollback,clone,grow-disk,set-quota,set-memory"
FAULTS = "kill-pool,link-down,disk-error"


@lab_timeout
def test_a_fixed_seed_keeps_all_five_properties(tmp_path):
    require("cluster-storm")
    only = f"--only={OPERATIONS},{FAULTS}"
    run = run_lab(tmp_path / "evidence", "cluster-storm", "--trials=1", only, seed=328)
    checks = ("data", "truth", "healing", "restraint", "leftovers", "coverage", "completed")
    assert run.verdicts() == dict.fromkeys(checks, "PASS")
    assert run.result()["faults"] >= 3
    assert "kill-pool (" in (run.out / "cluster-storm/coverage.txt").read_text()
    assert not run.processes()
