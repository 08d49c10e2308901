"""How VM scenarios find QEMU, choose their cluster and notice crashed roles. No cluster runs here."""

from types import SimpleNamespace

import pytest

from plasmacloud.base.errors import PlasmaError
from plasmacloud.lab.registry.suites import SUITES
from plasmacloud.lab.targets.vmc import names, scenarios
from plasmacloud.lab.targets.vmc.layout import Layout
from plasmacloud.lab.targets.vmc.role_exits import RoleExits
from plasmacloud.sandbox.cloud.local_cloud import LocalCloud
from plasmacloud.sandbox.cloud.plan import DEFAULT_ROLES

SUPERVISOR_LOG = """\
2026-01-01T00:00:01.000000Z INFO    server: started role=pool process=7
2026-01-01T00:00:02.000000Z ERROR   server: was ended by SIGKILL role=pool again_in=500.0ms
2026-01-01T00:00:03.000000Z INFO    server: started role=pool process=9
2026-01-01T00:00:04.000000Z ERROR   server: exited with status 1 role=pool again_in=1.00s
"""


def test_a_broken_search_for_qemu_is_an_error_and_not_a_missing_prerequisite(monkeypatch):
    monkeypatch.setattr(scenarios, "_FIND_QEMU", scenarios._FIND_QEMU.replace("qemu_programs", "misspelled"))
    with pytest.raises(PlasmaError, match="ModuleNotFoundError"):
        scenarios.find_qemu.__wrapped__()


def test_an_absent_qemu_is_a_missing_prerequisite(monkeypatch, tmp_path):
    monkeypatch.setenv("PLASMA_QEMU", str(tmp_path))
    monkeypatch.setenv("PATH", str(tmp_path))
    description, problem = scenarios.find_qemu.__wrapped__()
    assert not description
    assert "qemu" in problem.lower()


def test_a_layout_with_all_roles_is_a_default_closed_installation(tmp_path):
    cloud = Layout(storages=names.HOSTS, all_roles=True).cloud_plan(tmp_path, str)
    assert cloud.is_closed
    assert [set(machine.roles) for machine in cloud.machines] == [set(DEFAULT_ROLES)] * 3


@pytest.mark.parametrize(
    ("earlier", "later", "untimed", "is_shared"),
    [
        ("vm-qemu-kill", "vm-drain", False, True),
        ("vm-host-freeze", "vm-drain", False, False),  # The first has no restart delay.
        ("vm-qemu-kill", "vm-host-death", True, False),  # The power cut would not drop any write.
        ("vm-host-death", "vm-drain", False, False),  # Write tracking would distort the measured times.
        ("vm-host-death", "vm-drain", True, True),
        ("vm-host-death", "vm-replica-failover", True, False),
        ("vm-three-machines", "vm-lifecycle", True, False),
    ],
)
def test_a_cluster_is_shared_only_if_it_fits_the_later_scenario(earlier, later, untimed, is_shared):
    plan = SimpleNamespace(options={"store": "chainfire"}, untimed=untimed)
    assert SUITES[later].can_run_on(SUITES[earlier].layout(plan), plan) is is_shared


def test_a_crash_after_an_announced_kill_is_reported_once(tmp_path):
    cloud = LocalCloud(Layout().cloud_plan(tmp_path, str), tmp_path)
    exits = RoleExits(cloud)
    exits.expect("storage", "pool")
    cloud.servers["storage"].process.log_path.write_text(SUPERVISOR_LOG)
    assert [each[:3] for each in exits.unexpected()] == [("storage-pool", 9, 1)]
    assert exits.unexpected() == []
