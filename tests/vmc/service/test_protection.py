"""Which VMs can fail over, and the warning after a launch that uses up the failover capacity."""

import pytest
from vm_cluster import Cluster

from plasmacloud.vmc.model import records
from plasmacloud.vmc.model.inventory import Inventory, InventoryReader
from plasmacloud.vmc.service.protection import Protection, Protections, vms_without_failover, warning
from plasmacloud.vmc.service.store_health import Member, StoreHealth


def inventory(cluster: Cluster) -> Inventory:
    return InventoryReader().read(cluster.store.view)


def protection(cluster: Cluster, name: str, *silent: str) -> Protection | None:
    now = inventory(cluster)
    members = tuple(Member(name, name not in silent) for name in ("n1", "n2", "n3"))
    return Protections(now, StoreHealth(members=members, leader="n1")).of(now.vms[name])


def running(*memory_mib: int, hosts: int = 3) -> Cluster:
    """Hosts of 1000 MiB, and the VMs a, b, … of these sizes, which run."""
    cluster = Cluster(hosts)
    for name, size in zip("abcdefgh", memory_mib, strict=False):
        cluster.launch(name, memory_mib=size)
        cluster.settle()
    assert all(cluster.state(name) == "running" for name in "abcdefgh"[: len(memory_mib)])
    return cluster


def test_a_vm_is_protected_while_another_host_has_capacity_for_it() -> None:
    cluster = running(600)
    assert protection(cluster, "a") == Protection(True)
    assert warning(inventory(cluster)) == ""


def test_a_vm_that_fits_nowhere_else_is_unprotected_and_does_not_fail_over() -> None:
    cluster = running(600, 600, 600)
    why = "h2 has 400 of 1000 MiB free, 600 are needed; h3 has 400 of 1000 MiB free, 600 are needed"
    assert protection(cluster, "a") == Protection(False, why)
    cluster.lose("h1")
    cluster.settle(after_s=1)
    assert cluster.state("a") == "waiting"


def test_the_vms_of_one_host_must_fit_elsewhere_together() -> None:
    """Each of the two small ones would fit if it were alone."""
    cluster = running(500, 300, 300, hosts=2)
    assert cluster.where() == {"a": "running h1", "b": "running h2", "c": "running h2"}
    assert protection(cluster, "b") == Protection(True)
    assert protection(cluster, "c") == Protection(False, "h1 has 200 of 1000 MiB free, 300 are needed")


def test_a_waiting_vm_is_unprotected_and_a_stopped_vm_is_not_assessed() -> None:
    cluster = running(600, 600, 600)
    cluster.launch("big", memory_mib=900)
    cluster.launch("off", running=False)
    cluster.settle()
    assert protection(cluster, "big") == Protection(False, "it has no host now")
    assert protection(cluster, "off") is None


def test_a_vm_is_unprotected_without_its_pool_or_a_spare_store_member() -> None:
    cluster = running(100)
    said = "the store cannot lose another member while n3 is missing"
    assert protection(cluster, "a", "n3") == Protection(False, said)
    cluster.close_pool()
    assert protection(cluster, "a") == Protection(False, "the pool 'default' is offline")


def test_drained_hosts_are_not_failover_targets() -> None:
    cluster = running(100, hosts=2)
    cluster.drain("h2")
    assert protection(cluster, "a") == Protection(False, "h2 is drained")


def test_the_warning_names_the_host_and_the_vms_that_would_not_fit() -> None:
    cluster = running(600, 600, 300)
    assert cluster.where() == {"a": "running h1", "b": "running h2", "c": "running h3"}
    assert warning(inventory(cluster)) == ""
    cluster.order("c", memory_mib=700)
    assert vms_without_failover(inventory(cluster)) == {"h1": ["a"], "h2": ["b"], "h3": ["c"]}
    said = "h1 must not die now: a would not fit on another host. The same applies to h2 and h3"
    assert warning(inventory(cluster)) == said


@pytest.mark.parametrize("settled", [False, True])
def test_vms_that_are_not_placed_yet_count_against_failover_capacity(settled: bool) -> None:
    cluster = running(600, 600)
    cluster.launch("c", memory_mib=500)
    if settled:
        cluster.settle()
    assert vms_without_failover(inventory(cluster)) == {"h1": ["a"], "h2": ["b"], "h3": ["c"]}


def test_a_stopped_vm_needs_no_failover_capacity() -> None:
    cluster = running(600, 600, 500)
    cluster.order("c", running=False)
    cluster.settle()
    assert vms_without_failover(inventory(cluster)) == {}
    cluster.order("c", running=True, starts=1)
    assert vms_without_failover(inventory(cluster)) == {"h1": ["a"], "h2": ["b"], "h3": ["c"]}
    assert records.OWNERS + "c" in cluster.store.view


def test_the_warning_omits_a_host_that_is_already_dead() -> None:
    cluster = running(900, 900, 200)
    cluster.lose("h1")
    cluster.settle(after_s=1)
    assert cluster.state("a") == "waiting"
    said = "h2 must not die now: b would not fit on another host. The same applies to h3"
    assert warning(inventory(cluster)) == said


def test_the_only_host_must_not_die() -> None:
    cluster = running(100, 100, 100, 100, 100, hosts=1)
    assert warning(inventory(cluster)) == "h1 must not die now: a, b, c and 2 more would not fit on another host"
