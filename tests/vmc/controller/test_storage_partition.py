"""Hosts that do not reach a disk, or lack a network; disks that are lost with their VM's host."""

from msgspec.structs import replace
from vm_cluster import Cluster

from plasmacloud.vmc.model import records
from plasmacloud.vmc.model.inventory import InventoryReader
from plasmacloud.vmc.model.replica_status import ReplicaStatus
from plasmacloud.vmc.model.storage_records import Copies, DiskServer, disk_name
from plasmacloud.vmc.service.protection import Protections


def says(cluster, host, **facts):
    key = records.HOSTS + host
    cluster.put(key, replace(records.decode_record(cluster.store.view[key].value, records.HostRecord), **facts))


def reach(cluster, **hosts):
    for host, answers in hosts.items():
        says(cluster, host, reaches={cluster.vm("web").export.address: answers})
    cluster.settle()


def running():
    cluster = Cluster()
    cluster.launch("web")
    cluster.settle()
    assert cluster.owner("web").host == "h1"
    return cluster


def test_a_confirmed_outage_restarts_the_vm_once_a_handover_has_had_its_time():
    cluster = running()
    reach(cluster, h1=False, h2=False, h3=True)
    cluster.settle(11)
    assert cluster.owner("web").generation == 1
    cluster.settle(2)
    cluster.settle(1.9)
    assert cluster.where() == {"web": "fencing h3"}, "h1 is alive, and gets time to kill its guest"
    cluster.settle(0.2)
    move = cluster.moves("web")[-1]
    assert (move.to_host, move.cause, move.proof) == ("h3", "cut off from its disk", "export")


def test_a_brief_contact_with_the_disk_does_not_restart_the_wait():
    cluster = running()
    for h1, lasts_s in ((False, 8), (True, 2), (False, 4)):
        reach(cluster, h1=h1, h3=True)
        cluster.settle(lasts_s)
    assert cluster.owner("web").generation == 1
    cluster.settle(0.4)
    assert cluster.owner("web").cause == "cut off from its disk"


def test_a_storage_server_outage_and_recovery_restarts_no_vm():
    cluster = running()
    for h1, h2, lasts_s in ((False, True, 8), (False, False, 600), (False, True, 8), (True, True, 600)):
        reach(cluster, h1=h1, h2=h2)
        cluster.settle(lasts_s)
    assert cluster.owner("web").generation == 1


def test_a_vm_cut_off_from_storage_stays_if_no_other_host_can_take_it():
    cluster = running()
    cluster.drain("h2")
    before = cluster.owner("web")
    reach(cluster, h1=False, h2=True)
    cluster.settle(600)
    assert cluster.owner("web") == before


def test_a_guest_whose_writes_are_lost_is_restarted():
    cluster = running()
    cluster.put(records.EXPORTS + "web", replace(cluster.vm("web").export, generation=2, name="", writes_lost=True))
    cluster.settle()
    assert (cluster.owner("web").generation, cluster.owner("web").cause) == (3, "disk lost power")


def test_a_vm_on_ovn_waits_for_a_host_with_it():
    cluster = Cluster()
    cluster.launch("web", segment="ovn:lan:10.0.0.2/24")
    cluster.settle()
    assert "no host with OVN" in cluster.reason("web")
    says(cluster, "h3", ovn=True)
    cluster.settle()
    assert cluster.owner("web").host == "h3"


def test_a_vm_whose_only_disk_is_on_its_host_is_not_protected():
    cluster = running()
    vm, inventory = cluster.vm("web"), InventoryReader().read(cluster.store.view)
    servers = {name: DiskServer(name=name, pool="default", address="", host=name) for name in ("h1", "h2")}
    for in_sync in (False, True):
        copies = Copies(vm="web", uuid="", pool="default", epoch=1, server="h1", replica="h2", in_sync=in_sync)
        places = ReplicaStatus(servers, {disk_name("web", vm.spec.uuid): copies})
        assert Protections(inventory, (), places).of(vm).protected == in_sync


def register(cluster, host):
    server = DiskServer(name=host, pool="default", address=f"{host}:1", host=host)
    cluster.put(f"{records.SERVERS}default/{host}", server)


def lost_with_primary(*, in_sync):
    """Return a cluster in which h1 has just lost its lease. It has the VM and its primary; h2 has the secondary."""
    cluster = running()
    spec = cluster.vm("web").spec
    copies = Copies(vm="web", uuid=spec.uuid, pool="default", epoch=1, server="h1", replica="h2", in_sync=in_sync)
    cluster.put(records.COPIES + spec.disk, copies)
    register(cluster, "h1")
    register(cluster, "h2")
    cluster.lose("h1")
    cluster.settle()
    return cluster


def test_a_host_that_is_cut_off_with_the_only_complete_replica_keeps_its_vm():
    cluster = lost_with_primary(in_sync=False)
    cluster.settle(1)  # The storage server's lease ends a little later than the host's, and returns a little earlier.
    cluster.store.delete(f"{records.SERVERS}default/h1")
    cluster.settle(600)
    assert cluster.reason("web") == "h1 is lost, and no other host reaches a complete replica of its disk"
    register(cluster, "h1")
    cluster.settle()
    cluster.settle(2)
    cluster.lease("h1")
    cluster.settle(600)
    assert (cluster.owner("web").generation, cluster.state("web"), cluster.reason("web")) == (1, "running", "")


def test_a_vm_fails_over_if_the_storage_server_outlives_the_host_on_its_machine():
    cluster = lost_with_primary(in_sync=False)
    cluster.settle(1)
    cluster.settle(6)
    assert cluster.owner("web").generation == 2


def test_a_vm_fails_over_at_once_to_a_host_that_reaches_a_complete_replica():
    cluster = lost_with_primary(in_sync=True)
    says(cluster, "h2", reaches={"h1:1": False, "h2:1": False})
    cluster.settle(1)
    assert cluster.owner("web").host == "h3"


def test_a_host_that_is_confirmed_dead_gives_up_a_vm_without_a_replica():
    cluster = lost_with_primary(in_sync=False)
    cluster.store.delete(f"{records.SERVERS}default/h1")
    cluster.put(records.DEATHS + "h1", records.ConfirmedDeath(operator="ann", reason="fire"))
    cluster.settle()
    assert cluster.owner("web").host != "h1"
