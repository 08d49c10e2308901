"""Power cuts and a migration under the reference VM, on real clusters."""

import pytest

from plasmacloud.lab.targets.vmc.linux.scenarios import guest_problem
from plasmacloud.sandbox.disks.syncs import syncs_problem
from support.lab import lab_timeout, require, run_lab

pytestmark = [pytest.mark.release("scenarios"), lab_timeout]

NO_FLUSH_ON_THE_SECONDARY = """
import sys
if "pool" in sys.orig_argv:
    from unittest.mock import patch

    from plasmacloud.vmc.storage.shared.nbd import wire
    from plasmacloud.vmc.storage.builtin.engine.link import Link
    from plasmacloud.vmc.storage.builtin.replication.mirrors import Mirror
    from plasmacloud.vmc.storage.builtin.disk.replica import Replica

    def forward_no_flushes(self, waiter, operations, fua=False, forward=Link.forward):
        if operations[0][0] == wire.FLUSH:
            waiter.finish()
        else:
            forward(self, waiter, operations)

    # A periodic sync or a hang probe just before the power cut would hide the defect.
    # Unlike an assignment, `patch` fails if the name no longer exists.
    patch.object(Replica, "sync_in_background", lambda self: None).start()
    patch.object(Mirror, "probe", lambda self: None).start()
    patch.object(Link, "forward", forward_no_flushes).start()
"""


@pytest.fixture(autouse=True, scope="module")
def _prerequisites():
    require("vm-power-cut")
    if problem := syncs_problem() or guest_problem():
        pytest.skip(problem)


@pytest.mark.parametrize(
    ("scenario", "fault"),
    [
        ("vm-power-cut", "power cut under a VM and its primary replica"),
        ("vm-power-cut-all", "all machines lost power and one stayed off"),
        ("vm-migration-under-load", "live migration"),
    ],
    ids=["power-cut", "power-cut-all", "migration"],
)
def test_the_reference_vm_keeps_its_data_and_serves_its_client_again(tmp_path, scenario, fault):
    run = run_lab(tmp_path / "evidence", scenario, "--trials", 1)
    assert set(run.verdicts().values()) == {"PASS"}
    assert {"rpo", "blocks", "cold-data", "snapshot", "resync", "client"} <= run.verdicts().keys()
    assert f"{fault}: the Linux VM ran again after" in run.text
    assert "its network client was served again after" in run.text
    assert "acknowledged transactions lost; database and file system intact" in run.text
    assert run.processes() == []
    run.reevaluate()


def test_the_lab_notices_a_flush_that_does_not_reach_the_secondary(tmp_path):
    """The storage servers are broken on purpose. If this passed, the scenario would prove nothing about flushes.

    With background syncs, a trial can miss this defect. `tests/durability/test_replica_crashes.py` always finds it.
    """
    (tmp_path / "sitecustomize.py").write_text(NO_FLUSH_ON_THE_SECONDARY)
    run = run_lab(tmp_path / "evidence", "vm-power-cut-all", "--trials", 1, status=1, env={"PYTHONPATH": str(tmp_path)})
    assert run.result()["lost"] > 0
    assert run.verdicts()["blocks"] == "FAIL"
    assert "ACKNOWLEDGED TRANSACTIONS LOST" in run.text
