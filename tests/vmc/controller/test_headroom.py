"""`plasma host what-if --add` against the controller, which is given one VM after the other."""

import itertools

import pytest
from msgspec.structs import replace
from sized_cluster import read, running, unprotected

from plasmacloud.vmc.model.records import VmSpec
from plasmacloud.vmc.model.replica_status import ReplicaStatus
from plasmacloud.vmc.model.storage_records import DiskServer
from plasmacloud.vmc.service import headroom as search
from plasmacloud.vmc.service.headroom import VmSize, headroom
from plasmacloud.vmc.service.machine_loss import MachineLosses
from plasmacloud.vmc.service.pool_capacity import PoolFull, judge_capacity
from plasmacloud.vmc.storage.shared.disks.placement import Placement


def ask(cluster, disks=None, **size):
    return headroom(MachineLosses(read(cluster), disks, None), VmSize(**{"cpus": 1, "memory_mib": 100, **size}))


@pytest.mark.parametrize(
    ("hosts", "capacities", "size", "ends_first"),
    [
        (([], [], []), None, {}, "memory"),
        (([200], [], [50]), (2000, 500, 700), {}, "memory"),
        (([], [], []), None, {"cpus": 50, "memory_mib": 10}, "vcpus"),
        (([700], [], [], []), None, {}, "memory"),
        (([700], [600], [], [], [300]), None, {}, "memory"),
    ],
    ids=["empty", "unequal hosts", "vCPUs", "a large VM", "two large VMs"],
)
def test_the_count_is_what_the_controller_can_add_before_a_vm_is_unprotected(hosts, capacities, size, ends_first):
    cluster = running(*hosts, capacities=capacities)
    answer = ask(cluster, **size)
    for added in itertools.count():
        cluster.launch(f"new{added}", cpus=answer.size.cpus, memory_mib=answer.size.memory_mib)
        cluster.settle()
        if unprotected(read(cluster)) or not cluster.owner(f"new{added}").host:
            break
    assert (answer.count, answer.ends_first) == (added, ends_first)


@pytest.mark.parametrize(
    ("hosts", "size", "ends_first", "why"),
    [
        (([600], [600]), {}, "memory", "v0 would already fit on no other host if h1 died"),
        (([],), {}, "hosts", "a new VM would fit on no other host if h1 died"),
        (([], []), {"memory_mib": 2000}, "memory", "one more would fit on no host"),
        (([], []), {"cpus": 65}, "hosts", "has 64 CPUs, 65 are needed"),
    ],
)
def test_the_answer_says_why_nothing_fits(hosts, size, ends_first, why):
    answer = ask(running(*hosts), **size)
    assert (answer.count, answer.ends_first) == (0, ends_first)
    assert why in answer.why


@pytest.mark.parametrize("sizes", [(100, 100, 100), (300, 60, 50)])
def test_the_count_of_disks_is_what_the_pool_admits(sizes):
    cluster = running([], [], [])
    server = DiskServer(name="", pool="default", address="", images=("blank",))
    servers = {
        f"s{it}": replace(server, name=f"s{it}", address=f"10.0.0.{it}:1", total_bytes=size, free_bytes=size)
        for it, size in enumerate(sizes)
    }
    disks = replace(ReplicaStatus({}, {}), servers=servers)
    answer = ask(cluster, disks, memory_mib=10, disk_bytes=30)
    specs = [VmSpec(name=f"n{it:03}", uuid=f"{it:08}", image="blank", disk_bytes=30) for it in range(answer.count + 1)]
    judge_capacity(Placement(read(cluster), disks), specs[:-1])
    with pytest.raises(PoolFull):
        judge_capacity(Placement(read(cluster), disks), specs)
    assert answer.ends_first == "disk"
    assert ask(cluster, disks, memory_mib=1000, disk_bytes=30).ends_first == "memory"


def test_the_failovers_of_all_hosts_are_simulated_only_a_few_times(monkeypatch):
    plan_failover, simulated = search.plan_failover, []
    monkeypatch.setattr(search, "plan_failover", lambda *given: simulated.append(1) or plan_failover(*given))
    assert ask(running(*[[50] * 2] * 30), memory_mib=50).count == 29 * 20 - 60
    assert len(simulated) < 2 * 30
