"""Which VMs would restart elsewhere if their host died now, and what somebody is told who has just asked for more."""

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


def test_a_vm_is_protected_while_another_host_has_room_for_it() -> None:
    cluster = running(600)
    assert protection(cluster, "a") == Protection(True)
    assert warning(inventory(cluster)) == ""


def test_a_vm_that_fits_nowhere_else_is_not_and_the_answer_is_that_of_the_failover() -> None:
    cluster = running(600, 600, 600)
    why = "h2 has 400 of 1000 MiB free, 600 are needed; h3 has 400 of 1000 MiB free, 600 are needed"
    assert protection(cluster, "a") == Protection(False, why)
    cluster.lose("h1")
    cluster.settle(after_s=1)
    assert cluster.state("a") == "waiting"


def test_vms_of_one_host_need_room_together() -> None:
    """Each of the two small ones would fit if it were alone."""
    cluster = running(500, 300, 300, hosts=2)
    assert cluster.where() == {"a": "running h1", "b": "running h2", "c": "running h2"}
    assert protection(cluster, "b") == Protection(True)
    assert protection(cluster, "c") == Protection(False, "h1 has 200 of 1000 MiB free, 300 are needed")


def test_who_does_not_run_is_not_protected_and_who_is_not_to_run_needs_no_protection() -> None:
    cluster = running(600, 600, 600)
    cluster.launch("big", memory_mib=900)
    cluster.launch("off", running=False)
    cluster.settle()
    assert protection(cluster, "big") == Protection(False, "it has no host now")
    assert protection(cluster, "off") is None


def test_without_its_pool_or_a_majority_of_the_store_nothing_moves() -> None:
    cluster = running(100)
    said = "the store cannot lose another member while n3 is missing"
    assert protection(cluster, "a", "n3") == Protection(False, said)
    cluster.close_pool()
    assert protection(cluster, "a") == Protection(False, "the pool 'default' is offline")


def test_drained_hosts_are_no_refuge() -> None:
    cluster = running(100, hosts=2)
    cluster.drain("h2")
    assert protection(cluster, "a") == Protection(False, "h2 is drained")


def test_the_warning_names_the_host_and_the_vms_that_would_have_no_room() -> None:
    cluster = running(600, 600, 300)
    assert cluster.where() == {"a": "running h1", "b": "running h2", "c": "running h3"}
    assert warning(inventory(cluster)) == ""
    cluster.order("c", memory_mib=700)
    assert vms_without_failover(inventory(cluster)) == {"h1": ["a"], "h2": ["b"], "h3": ["c"]}
    said = "h1 must not die now: a would not fit on another host. The same applies to h2 and h3"
    assert warning(inventory(cluster)) == said


@pytest.mark.parametrize("settled", [False, True])
def test_vms_that_were_only_just_ordered_count_as_if_they_ran(settled: bool) -> None:
    cluster = running(600, 600)
    cluster.launch("c", memory_mib=500)
    if settled:
        cluster.settle()
    assert vms_without_failover(inventory(cluster)) == {"h1": ["a"], "h2": ["b"], "h3": ["c"]}


def test_one_that_has_failed_or_was_stopped_takes_no_room() -> None:
    cluster = running(600, 600, 500)
    cluster.order("c", running=False)
    cluster.settle()
    assert vms_without_failover(inventory(cluster)) == {}
    cluster.order("c", running=True, starts=1)
    assert vms_without_failover(inventory(cluster)) == {"h1": ["a"], "h2": ["b"], "h3": ["c"]}
    assert records.OWNERS + "c" in cluster.store.view


def test_a_host_that_is_dead_already_is_no_news() -> None:
    cluster = running(900, 900, 200)
    cluster.lose("h1")
    cluster.settle(after_s=1)
    assert cluster.state("a") == "waiting"
    said = "h2 must not die now: b would not fit on another host. The same applies to h3"
    assert warning(inventory(cluster)) == said


def test_a_single_host_cannot_be_spared() -> None:
    cluster = running(100, 100, 100, 100, 100, hosts=1)
    assert warning(inventory(cluster)) == "h1 must not die now: a, b, c and 2 more would not fit on another host"
