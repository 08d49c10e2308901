"""The VM scenarios with ticker guests on real machines. Scenarios that can share a cluster run together."""

import pytest

from plasmacloud.lab.targets.vmc.role_exits import read_exits
from plasmacloud.sandbox.cloud.plan import LONG_TIMERS
from support.lab import lab_timeout, require, run_lab, start_lab

pytestmark = lab_timeout

HOST_FAULTS = (
    "vm-host-freeze",
    "vm-host-isolated",
    "vm-keeper-freeze",
    "vm-drain",
    "vm-control-plane-restart",
)
CENTRAL_FAULTS = ("vm-control-plane-restart",)
"""CI leaves the faults of one host or replica to the simulator, which has no supervisor and no Raft."""
UNFENCED = "vm-second-copy"
REPLICATED_DISK_FAULTS = ("vm-replica-failover", "vm-migration-faults", "vm-store-lost")
ONE_VM = ("--clients", 1)
"""For scenarios that have no check of their own for a VM on another host. Each guest costs much CPU time."""


def run_together(tmp_path_factory, *scenarios, flags=(), **options):
    require(*scenarios)
    out = tmp_path_factory.mktemp("lab") / "evidence"
    return run_lab(out, *scenarios, "--trials", 1, *flags, status=None, **options)


@pytest.fixture(scope="module")
def host_faults(tmp_path_factory):
    return run_together(tmp_path_factory, *HOST_FAULTS, UNFENCED)


@pytest.fixture(scope="module")
def replicated_disk_faults(tmp_path_factory):
    return run_together(tmp_path_factory, *REPLICATED_DISK_FAULTS, flags=ONE_VM)


def assert_passed(run, scenario=None):
    assert set(run.verdicts(scenario).values()) == {"PASS"}, run.explain()


@pytest.fixture(scope="module")
def central_faults(tmp_path_factory):
    """CI's run. With the default lease of 3 s, a host that stalls on a busy machine would lose its VM."""
    return run_together(tmp_path_factory, *CENTRAL_FAULTS, UNFENCED, flags=ONE_VM, env=LONG_TIMERS)


@pytest.mark.parametrize("scenario", CENTRAL_FAULTS)
def test_a_vm_survives_a_fault_with_one_writer_and_every_write(central_faults, scenario):
    assert_passed(central_faults, scenario)


def test_the_lab_detects_an_unfenced_second_instance(central_faults):
    assert central_faults.verdicts(UNFENCED)["one-writer"] == "FAIL", central_faults.explain()
    assert "TWO INSTANCES RAN" in central_faults.text
    assert central_faults.process.returncode == 1
    events = (central_faults.out / UNFENCED / "events.jsonl").read_text()
    assert f"this cluster has already passed {', '.join(CENTRAL_FAULTS)}" in events


@pytest.mark.release("scenarios")
@pytest.mark.parametrize("scenario", HOST_FAULTS)
def test_vms_recover_from_a_host_fault_and_never_run_twice(host_faults, scenario):
    assert_passed(host_faults, scenario)


@pytest.mark.release("scenarios")
def test_consecutive_scenarios_share_one_cluster_and_leave_nothing_running(host_faults):
    events = (host_faults.out / UNFENCED / "events.jsonl").read_text()
    assert f"this cluster has already passed {', '.join(HOST_FAULTS)}" in events
    assert host_faults.processes() == []
    host_faults.reevaluate()


@pytest.mark.release("scenarios")
def test_a_killed_role_appears_in_the_supervisor_log_of_its_own_scenario_only(host_faults):
    def exits(scenario):
        log = (host_faults.out / scenario / "logs/h1-server.log").read_text()
        return [(each.node, each.status) for each in read_exits("h1", log)]

    assert exits("vm-control-plane-restart") == [("h1-store", -9)]
    assert exits(UNFENCED) == []


@pytest.mark.release("scenarios")
@pytest.mark.parametrize("scenario", REPLICATED_DISK_FAULTS)
def test_vms_with_replicated_disks_keep_every_write(replicated_disk_faults, scenario):
    assert_passed(replicated_disk_faults, scenario)


@pytest.mark.release("scenarios")
def test_users_are_served_again_after_all_store_members_are_killed(tmp_path):
    require("service-restart")
    assert_passed(run_lab(tmp_path / "evidence", "service-restart", "--trials", 1, *ONE_VM))


@pytest.mark.release("scenarios")
def test_disks_migrate_with_their_vms_and_leave_a_drained_host(tmp_path):
    require("vm-storageless-migration")
    assert_passed(run_lab(tmp_path / "evidence", "vm-storageless-migration", "--trials", 2))


@pytest.mark.release("scenarios")
def test_a_replugged_cable_and_a_rebooted_switch_restart_no_guest(tmp_path_factory):
    run = run_together(tmp_path_factory, "vm-cable-replug", "vm-switch-reboot")
    assert_passed(run, "vm-cable-replug")
    assert_passed(run, "vm-switch-reboot")
    assert "cable replugged: no guest was restarted" in run.text
    run.reevaluate()


@pytest.fixture(scope="module")
def interrupted_on_etcd(tmp_path_factory):
    """A run on etcd that completes one scenario, and gets Ctrl-C while the next has frozen a host."""
    require("vm-qemu-kill", "etcd")
    out = tmp_path_factory.mktemp("lab") / "evidence"
    with start_lab(out, "vm-qemu-kill", "vm-host-freeze", "--trials", 1, "--store", "etcd") as run:
        run.wait_for_event('"fault-proof","fault":"freeze"')
        return run.interrupt()


@pytest.mark.release("scenarios")
def test_etcd_can_be_the_store(interrupted_on_etcd):
    assert_passed(interrupted_on_etcd, "vm-qemu-kill")
    assert '"etcdserver/' in (interrupted_on_etcd.out / "vm-qemu-kill/logs/h1-store.log").read_text()


@pytest.mark.release("scenarios")
def test_an_interrupt_during_a_failover_leaves_no_process_and_no_data(interrupted_on_etcd):
    assert "INTERRUPTED" in interrupted_on_etcd.output
    assert interrupted_on_etcd.processes() == []
    assert not (interrupted_on_etcd.out / ".data").exists()
