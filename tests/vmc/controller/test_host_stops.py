"""How the controller drains a host that is stopping, and returns its VMs."""

import msgspec
import pytest
from msgspec.structs import replace
from vm_cluster import Cluster

from plasmacloud.vmc.controller.drain import DrainWait, lapse_s, progress
from plasmacloud.vmc.controller.host_stops import BOOT_GRACE_S
from plasmacloud.vmc.controller.repair.scheduler import RETURN_AFTER_S, RETURN_WITHIN_S
from plasmacloud.vmc.model import records
from plasmacloud.vmc.model.inventory import InventoryReader
from plasmacloud.vmc.model.machine_stops import MACHINE_STOPS, MachineStop
from plasmacloud.vmc.model.migration_settings import HOST_STOP_KEY, HostStop


def cluster_with(*vms: str, alike: bool = True, migrate: bool = True, **settings: object) -> Cluster:
    """Return the hosts h1 and h2, with all VMs on h1."""
    cluster = Cluster(1, alike=alike)
    if migrate:
        cluster.store.put(HOST_STOP_KEY, HostStop.MIGRATE.record)
    for vm in vms:
        cluster.launch(vm, **settings)
    cluster.settle()
    cluster.boot("h2")
    return cluster


def change_host(cluster: Cluster, host: str, **fields: object) -> None:
    record = InventoryReader().read(cluster.store.view).hosts[host].record
    cluster.put(records.HOSTS + host, replace(record, **fields))


def stop(cluster: Cluster, *hosts: str) -> None:
    for host in hosts:
        change_host(cluster, host, stopping=True)
        cluster.decide()


def reboot(cluster: Cluster, host: str, **hardware: int) -> None:
    cluster.settle()
    cluster.lose(host)
    cluster.settle(60)
    cluster.new_controller()
    cluster.boot(host, **hardware)
    cluster.settle(RETURN_AFTER_S)


def history(cluster: Cluster, vm: str) -> list[tuple[str, str, str]]:
    return [(it.cause, it.to_host, "live" if it.stopped_ns else "boot") for it in cluster.moves(vm)[1:]]


def test_guests_migrate_two_at_a_time_and_return_after_the_reboot():
    cluster = cluster_with("a", "b", "c")
    stop(cluster, "h1")
    assert list(cluster.where().values()) == ["migrating h1", "migrating h1", "running h1"]
    reboot(cluster, "h1")
    for vm in "abc":
        assert history(cluster, vm) == [("host drained", "h2", "live"), ("host returned", "h1", "live")]
        assert not cluster.owner(vm).returns_to


@pytest.mark.parametrize("reason", [{"migrate": False}, {"alike": False, "require_live_migration": True}])
def test_guests_that_do_not_migrate_shut_down_together_and_are_not_cut_off(reason):
    cluster = cluster_with("quick", "slow", **reason)
    stop(cluster, "h1")
    cluster.guest_ends("quick", "powered off", clean=True)
    cluster.now_s += 600
    cluster.decide()
    assert cluster.where() == {"quick": "fencing h2", "slow": "stopping h1"}
    reboot(cluster, "h1")
    assert history(cluster, "slow") == [("host drained", "h2", "boot")]


def test_a_guest_without_a_target_does_not_take_the_capacity_planned_for_others():
    cluster = cluster_with("a", "b", "c", "d", "e", "f", memory_mib=100)
    cluster.boot("h2", memory_mib=500)
    stop(cluster, "h1")
    cluster.settle()
    assert cluster.where() == dict.fromkeys("abcde", "running h2") | {"f": "waiting"}


@pytest.mark.parametrize(("late_s", "host"), [(BOOT_GRACE_S - 1, "h1"), (BOOT_GRACE_S, "h2")])
def test_after_a_stop_of_all_hosts_vms_wait_briefly_for_their_own(late_s, host):
    cluster = cluster_with("a", "b")
    stop(cluster, "h1", "h2")
    cluster.settle()
    assert set(cluster.where().values()) == {"waiting"}
    cluster.lose("h1", "h2")
    cluster.here_s = late_s
    for each in ("h2", "h1"):
        cluster.boot(each)
        cluster.settle()
    for vm in "ab":
        assert cluster.moves(vm)[1].problem == "h2 is no longer available", "the migration ends when its target stops"
        assert history(cluster, vm)[1:] == [("host drained", host, "boot")]


def test_a_guest_that_needs_a_stopping_machine_shuts_down_and_stays_down_until_that_machine_has_gone():
    cluster = cluster_with("a", "b")
    cluster.store.put(MACHINE_STOPS + "s1", msgspec.json.encode(MachineStop((cluster.owner("a").uuid,))))
    cluster.store.put(MACHINE_STOPS + "s2", b"not a record")
    cluster.settle(600)
    assert cluster.where() == {"a": "waiting", "b": "running h1"}
    assert cluster.owner("a").reason.startswith("s1 is stopping")
    cluster.store.delete(MACHINE_STOPS + "s1")
    cluster.settle()
    assert [(cause, how) for cause, _, how in history(cluster, "a")] == [("host drained", "boot")]
    assert history(cluster, "b") == []


def test_a_guest_that_its_host_has_powered_down_starts_elsewhere():
    cluster = cluster_with("a")
    change_host(cluster, "h1", stopping=True)
    cluster.guest_ends("a", records.HOST_STOPPED)
    cluster.settle()
    assert history(cluster, "a") == [("host drained", "h2", "boot")]


def test_guests_return_two_at_a_time_and_a_queued_return_does_not_expire():
    cluster = cluster_with("a", "b", "c")
    stop(cluster, "h1")
    cluster.settle()
    cluster.boot("h1")
    cluster.decide()
    cluster.now_s += RETURN_WITHIN_S
    cluster.decide()
    assert list(cluster.where().values()) == ["migrating h2", "migrating h2", "running h2"]
    cluster.settle()
    assert set(cluster.where().values()) == {"running h1"}


def test_a_users_migration_cancels_the_return():
    cluster = cluster_with("a")
    stop(cluster, "h1")
    cluster.settle()
    cluster.boot("h3")
    cluster.order("a", migrations=1, migrate_to="h3")
    reboot(cluster, "h1")
    assert cluster.where() == {"a": "running h3"}


def test_an_operators_drain_outlasts_the_reboot():
    cluster = cluster_with("a")
    stop(cluster, "h1")
    cluster.drain("h1")
    reboot(cluster, "h1")
    assert cluster.where() == {"a": "running h2"}


def test_a_return_that_stays_impossible_is_given_up():
    cluster = cluster_with("a", memory_mib=500)
    stop(cluster, "h1")
    reboot(cluster, "h1", memory_mib=100)
    assert cluster.owner("a").returns_to == "h1"
    cluster.settle(RETURN_WITHIN_S)
    assert (cluster.owner("a").returns_to, cluster.where()) == ("", {"a": "running h2"})


@pytest.mark.parametrize("begin", [stop, Cluster.drain])
@pytest.mark.parametrize(("share", "move"), [(0.5, ("h2", "live")), (1.0, ("h3", "boot"))])
def test_only_a_long_lapse_of_the_targets_lease_restarts_a_guest(begin, share, move):
    cluster = cluster_with("a")
    cluster.boot("h3")
    change_host(cluster, "h3", qemu="6.2")
    cluster.lose("h2")
    begin(cluster, "h1")
    cluster.settle(share * lapse_s())
    cluster.lease("h2")
    cluster.settle()
    assert history(cluster, "a") == [("host drained", *move)]


def test_the_observer_of_a_drain_waits_for_an_offline_pool_but_not_forever():
    cluster, wait = cluster_with("a"), DrainWait()
    cluster.close_pool()
    cluster.drain("h1")
    so_far = progress(InventoryReader().read(cluster.store.view), "h1", ["a"])
    assert [wait.is_over(so_far, lapses * lapse_s()) for lapses in (0, 1, 2)] == [False, False, True]


@pytest.mark.parametrize("accelerator", ["kvm", "tcg"])
@pytest.mark.parametrize(("target", "how"), [("7.2.21", "live"), ("7.2.23", "live"), ("7.1.30", "boot")])
def test_bug_fix_versions_of_qemu_do_not_block_a_migration(accelerator, target, how):
    cluster = cluster_with("a")
    change_host(cluster, "h1", qemu="7.2.22", accelerator=accelerator)
    change_host(cluster, "h2", qemu=target, accelerator=accelerator)
    cluster.drain("h1")
    cluster.settle()
    assert history(cluster, "a") == [("host drained", "h2", how)]


def test_a_vm_that_stays_away_from_its_spread_group_returns_to_its_new_host_after_the_next_reboot():
    cluster = cluster_with("a", "b", spread="web")
    for host in ("h1", "h2"):
        stop(cluster, host)
        reboot(cluster, host)
        assert sorted(cluster.where().values()) == ["running h1", "running h2"]
