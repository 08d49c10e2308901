"""Placement and migration in a cluster whose hosts support different hardware versions."""

import msgspec
from vm_cluster import Cluster

from plasmacloud.vmc.model import records
from plasmacloud.vmc.model.inventory import InventoryReader
from plasmacloud.vmc.model.records import HostRecord, VmSpec, decode_record
from plasmacloud.vmc.model.spec import WantedVm
from plasmacloud.vmc.service.apply import Action, plan
from plasmacloud.vmc.service.protection import Protections


def mixed_cluster(*upgraded: str, hosts: int = 3) -> Cluster:
    cluster = Cluster(hosts=hosts, alike=True)
    for host in upgraded:
        record = decode_record(cluster.store.view[records.HOSTS + host].value, HostRecord)
        cluster.put(records.HOSTS + host, msgspec.structs.replace(record, hardware=2))
    return cluster


def running(cluster: Cluster, *, wanted: int, reported: int) -> None:
    cluster.launch("a", hardware=reported)
    cluster.settle()
    report = cluster.vm("a").report
    assert report is not None
    cluster.put(records.REPORTS + "a", msgspec.structs.replace(report, hardware=reported))
    cluster.order("a", hardware=wanted)


def protection(cluster: Cluster) -> tuple[bool, str]:
    found = Protections(InventoryReader().read(cluster.store.view)).of(cluster.vm("a"))
    assert found is not None
    return found.protected, found.why


def test_a_record_of_release_0_2_has_hardware_version_1() -> None:
    assert decode_record(b'{"name":"a","uuid":"u","image":"ticker"}', VmSpec).hardware == 1


def test_a_vm_starts_and_fails_over_only_where_its_version_is_supported() -> None:
    cluster = mixed_cluster("h2", "h3")
    cluster.launch("a", hardware=2)
    cluster.settle()
    assert (cluster.where(), protection(cluster)) == ({"a": "running h2"}, (True, ""))
    cluster.lose("h2")
    cluster.settle(1)
    assert cluster.where() == {"a": "running h3"}
    assert protection(cluster) == (False, "h1 does not support hardware version 2")


def test_a_vm_that_no_host_supports_waits_and_says_why() -> None:
    cluster = mixed_cluster()
    cluster.launch("a", hardware=2)
    cluster.settle()
    assert (cluster.state("a"), cluster.reason("a")) == ("waiting", "no available host supports hardware version 2")


def test_a_migration_follows_the_running_version_even_if_an_old_client_has_dropped_the_field() -> None:
    cluster = mixed_cluster("h1", hosts=2)
    running(cluster, wanted=1, reported=2)
    cluster.order("a", migrations=1)
    cluster.settle()
    assert (cluster.where(), cluster.owner("a").stayed) == (
        {"a": "running h1"},
        "h2 does not support hardware version 2",
    )
    cluster.drain("h1")
    cluster.decide()
    assert cluster.where() == {"a": "stopping h1"}, "a drain restarts it instead"


def test_a_guest_that_runs_with_version_1_migrates_to_an_old_host() -> None:
    cluster = mixed_cluster("h1", hosts=2)
    running(cluster, wanted=2, reported=1)
    cluster.order("a", migrations=1)
    cluster.settle()
    assert (cluster.where(), cluster.owner("a").cause) == ({"a": "running h2"}, "migrated")


def test_a_description_changes_the_version_only_if_it_names_one() -> None:
    cluster = mixed_cluster()
    cluster.launch("a")
    inventory = InventoryReader().read(cluster.store.view)
    (unnamed,) = plan({"a": WantedVm(image="ticker")}, inventory)
    (named,) = plan({"a": WantedVm(image="ticker", hardware=2)}, inventory)
    assert (unnamed.action, named.changes, named.restart) == (Action.NOTHING, {"hardware": (1, 2)}, True)


def test_a_vm_whose_disk_cannot_be_made_is_not_protected() -> None:
    cluster = mixed_cluster()
    cluster.launch("a")
    cluster.decide()
    cluster.disk_fails("a", "the image needs UEFI")
    assert protection(cluster) == (False, "its disk is not ready: the image needs UEFI")
