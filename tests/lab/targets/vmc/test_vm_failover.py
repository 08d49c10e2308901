"""One real VM failover, from the command line to the report."""

from plasmacloud.sandbox.cloud.plan import LONG_TIMERS
from support.lab import lab_timeout, require, run_lab

pytestmark = lab_timeout


def test_a_vm_restarts_on_another_host_after_a_power_cut(tmp_path):
    require("vm-host-death")
    # With the default lease of 3 s, a stalled host would lose its VM too, which counts as a needless restart.
    run = run_lab(tmp_path / "evidence", "vm-host-death", "--trials", 1, env=LONG_TIMERS)
    assert set(run.verdicts().values()) == {"PASS"}
    assert "host lost: its VM ticked elsewhere after" in run.text
    assert "never two instances; no acknowledged write lost" in run.text
    assert "client_certificates=required" in (run.out / "vm-host-death/logs/h1-store.log").read_text()
    assert run.processes() == []
    run.reevaluate()
