"""The lab on three machines that have VMs, disks and the store."""

import subprocess

import pytest

from plasmacloud.lab.registry.suites import SUITES
from served_cluster import PLASMA

pytestmark = pytest.mark.extended


@pytest.mark.slow
@pytest.mark.timeout(400)
def test_disks_move_with_their_vms_and_leave_a_drained_host(tmp_path):
    suite = SUITES["vm-storageless-migration"]
    if problem := suite.missing():
        pytest.skip(problem)
    limits = [f"--threshold={suite.name}.{each}=25000" for each in suite.thresholds]  # speed is the machine's business
    words = ["lab", "run", suite.name, "--trials=2", *limits, "--out", str(tmp_path / "out")]
    ran = subprocess.run([*PLASMA, *words], capture_output=True, text=True, timeout=380)
    assert ran.returncode == 0, ran.stdout + ran.stderr
