"""The scenarios with the Linux guest, on real processes and with real power cuts."""

import json
import os
import subprocess
import sys

import pytest

from plasmacloud.lab.registry.suites import SUITES
from plasmacloud.lab.targets.vmc.linux.scenarios import VmMigrationUnderLoad, VmPowerCut, VmPowerCutAll, guest_problem
from plasmacloud.sandbox.disks.syncs import syncs_problem

pytestmark = [pytest.mark.slow, pytest.mark.timeout(480)]

LAB = [sys.executable, "-m", "plasmacloud", "lab"]
NO_FLUSH_ON_THE_SECONDARY = """
import sys
if "pool" in sys.orig_argv:
    from plasmacloud.vmc.storage import server
    from plasmacloud.vmc.storage.engine import wire
    from plasmacloud.vmc.storage.engine.link import Link

    def forward_no_flushes(self, waiter, command, flags, *rest, forward=Link.forward):
        if command == wire.FLUSH:
            waiter.finish()
        else:
            forward(self, waiter, command, 0, *rest)

    Link.forward = forward_no_flushes
    server._FLUSH_S = 3600.0  # or a periodic sync just before the power cut could hide the defect
"""


@pytest.fixture(autouse=True, scope="module")
def _needs_machines():
    if problem := VmPowerCut().missing() or syncs_problem() or guest_problem():
        pytest.skip(problem)


def run(name, out, env=None):
    """Run one trial. The time limits are lifted, because other tests share the machine."""
    limits = [word for limit in SUITES[name].thresholds for word in ("--threshold", f"{name}.{limit}=120000")]
    command = [*LAB, "run", name, "--trials", "1", "--out", str(out), *limits]
    ran = subprocess.run(command, capture_output=True, text=True, timeout=450, env=env)
    assert (out / "report.json").exists(), ran.stdout + ran.stderr
    (result,) = json.loads((out / "report.json").read_text())["results"]
    return ran, result, " ".join(ran.stdout.replace("│", "").split())


@pytest.mark.parametrize(
    ("suite", "first_words"),
    [
        (VmPowerCut, "power cut under a VM and its primary replica"),
        pytest.param(VmPowerCutAll, "all machines lost power and one stayed off", marks=pytest.mark.extended),
        pytest.param(VmMigrationUnderLoad, "live migration", marks=pytest.mark.extended),
    ],
)
def test_a_linux_guest_keeps_every_transaction(tmp_path, suite, first_words):
    ran, result, printed = run(suite.name, tmp_path / "evidence")
    assert ran.returncode == 0, ran.stdout + ran.stderr
    assert {check["verdict"] for check in result["checks"]} == {"PASS"}
    assert f"{first_words}: the Linux VM ran again after" in printed
    assert "acknowledged transactions lost; database and file system intact" in printed
    again = subprocess.run([*LAB, "report", str(tmp_path / "evidence")], capture_output=True, text=True, timeout=60)
    assert "re-evaluating it gives the same report" in again.stdout, again.stdout


@pytest.mark.extended
def test_the_lab_notices_a_flush_that_does_not_reach_the_secondary(tmp_path):
    """The storage servers are broken on purpose. If this passed, the scenario would prove nothing about flushes."""
    (tmp_path / "sitecustomize.py").write_text(NO_FLUSH_ON_THE_SECONDARY)
    ran, result, printed = run(VmPowerCutAll.name, tmp_path / "evidence", {**os.environ, "PYTHONPATH": str(tmp_path)})
    assert ran.returncode == 1, ran.stdout + ran.stderr
    assert result["lost"] > 0
    assert "ACKNOWLEDGED TRANSACTIONS LOST" in printed
