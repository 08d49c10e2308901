"""One month of ``cluster-year`` with three small guests, on real machines."""

from support.lab import lab_timeout, require, run_lab


@lab_timeout
def test_a_patch_day_restarts_no_guest_and_copies_no_disk(tmp_path):
    require("cluster-year")
    parts = "--only=patch-day,turnover,snapshots"
    run = run_lab(tmp_path / "evidence", "cluster-year", "--trials=1", "--clients=3", parts)
    assert set(run.verdicts().values()) == {"PASS"}
    assert run.checks()["calendar"]["measured"] == "3 of 3 events, with 3 reboots"
    assert [trend["values"][0] > 0 for trend in run.result()["trends"]] == [True] * 7
    assert "Store size by month" in (run.out / "report.html").read_text()
    assert not run.processes()
