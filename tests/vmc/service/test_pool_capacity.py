"""New and growing disks are checked against the pool's overcommit limit."""

import pytest
from msgspec.structs import replace

from plasmacloud.vmc.model.inventory import Inventory, Vm
from plasmacloud.vmc.model.records import VmSpec, Volume
from plasmacloud.vmc.model.replica_status import ReplicaStatus
from plasmacloud.vmc.model.storage_records import DiskServer, PoolRecord
from plasmacloud.vmc.service.pool_capacity import PoolFull, judge_capacity
from plasmacloud.vmc.storage.shared.disks.placement import Placement

GIB = 1 << 30


def spec(name, gib, **more):
    return VmSpec(name=name, uuid=name, image="os", disk_bytes=gib * GIB, **more)


def pool(*specs, full=False):
    """Return a pool of two servers with 100 GiB each and a limit of twice their capacity."""
    sizes = {"free_bytes": 100 * GIB, "total_bytes": 100 * GIB, "full": full}
    servers = {name: DiskServer(name=name, pool="default", address=name, **sizes) for name in "ab"}
    pools = {"default": PoolRecord(name="default", address="a", overcommit=2)}
    vms = {each.name: Vm(name=each.name, spec=each) for each in specs}
    return Placement(Inventory(hosts={}, pools=pools, vms=vms), ReplicaStatus(servers, {}))


def test_a_launch_passes_then_warns_and_is_then_refused():
    assert judge_capacity(pool(spec("old", 50)), [spec("new", 50)]) == []
    assert (
        "overcommitted: it has 200.0 GiB of disks on 100.0 GiB"
        in judge_capacity(pool(spec("old", 50)), [spec("new", 150)])[0]
    )
    with pytest.raises(PoolFull, match="the overcommit limit is 2 times the capacity"):
        judge_capacity(pool(spec("old", 50)), [spec("new", 151)])


def test_growth_and_further_volumes_count_but_other_changes_pass():
    old = spec("v", 300)
    assert judge_capacity(pool(old), [replace(old, cpus=2)]) == []
    for larger in (spec("v", 301), spec("v", 300, volumes=(Volume(name="data", size_bytes=GIB),))):
        with pytest.raises(PoolFull):
            judge_capacity(pool(old), [larger])


def test_a_full_pool_refuses_new_disks():
    with pytest.raises(PoolFull, match="the pool 'default' is full"):
        judge_capacity(pool(full=True), [spec("v", 1)])


def test_a_missing_machine_for_a_replica_is_a_warning():
    assert "only 2 of 3 replicas" in judge_capacity(pool(), [spec("v", 1, replicas=3)])[0]
