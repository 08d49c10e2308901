"""The controller, the verdict and the quotas count the growth of running VMs, and host devices."""

from collections import Counter

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace
from vm_cluster import Cluster

from plasmacloud.identity.project_limits import ProjectLimits
from plasmacloud.vmc.controller.placement import Demand, HostCapacity, place
from plasmacloud.vmc.model import quotas, records
from plasmacloud.vmc.model.board import DIMM_SLOTS, Board, Size, Uptake
from plasmacloud.vmc.model.devices import Devices, GuestStatus, Plugged
from plasmacloud.vmc.model.inventory import Inventory, InventoryReader
from plasmacloud.vmc.service.convergence import has_grown
from plasmacloud.vmc.service.drain_forecast import forecast_drain
from plasmacloud.vmc.service.machine_loss import MachineLosses
from plasmacloud.vmc.service.vm_state import describe_growth

BOARD = Board(boot=Size(1, 256), limit=Size(4, 2048))
GPU = Devices(host_devices=("gpu",))


def read(cluster: Cluster) -> Inventory:
    return InventoryReader().read(cluster.store.view)


def risks(cluster: Cluster, host: str) -> str:
    return "; ".join(risk.why for risk in MachineLosses(read(cluster), None, None).risks(host))


def report(cluster: Cluster, **changes: object) -> None:
    cluster.put(records.REPORTS + "a", replace(cluster.vm("a").report, **changes))


def growable() -> Cluster:
    cluster = Cluster(hosts=1)
    cluster.launch("a", memory_mib=256)
    cluster.settle()
    report(cluster, plugged=Plugged(board=BOARD))
    return cluster


def equip(cluster: Cluster, *hosts: str, storage: bool = False) -> None:
    for host in hosts:
        record = replace(read(cluster).hosts[host].record, devices={"gpu": 1}, storage_devices=("gpu",) * storage)
        cluster.put(records.HOSTS + host, record)


def with_device(*, storage: bool = False) -> Cluster:
    cluster = Cluster(alike=True)
    equip(cluster, "h1", "h3", storage=storage)
    cluster.launch("a", devices=GPU)
    cluster.settle()
    assert cluster.where() == {"a": "running h1"}
    return cluster


@pytest.mark.parametrize(
    ("board", "wanted", "reached"),
    [
        (BOARD, (4, 2048), (4, 2048)),
        (BOARD, (5, 384), (1, 384)),
        (BOARD, (2, 2176), (2, 256)),
        (BOARD, (2, 300), (2, 256)),
        (replace(BOARD, added_cpus=2, dimms_mib=(128,)), (2, 256), (3, 384)),
        (replace(BOARD, limit=Size(1, 8192), dimms_mib=(128,) * DIMM_SLOTS), (1, 8192), (1, 4352)),
        (Board(boot=Size(1, 256 << 10), limit=Size(1, 1 << 20)), (1, 257 << 10), (1, 256 << 10)),
        (Board(boot=Size(1, 256 << 10), limit=Size(1, 1 << 20)), (1, 258 << 10), (1, 258 << 10)),
    ],
)
def test_a_guest_grows_only_within_its_limits_and_by_whole_memory_blocks(board, wanted, reached) -> None:
    assert board.reachable(Size(*wanted)) == reached


def test_growth_waits_for_capacity_and_is_complete_when_the_guest_has_answered() -> None:
    cluster = growable()
    cluster.launch("b", memory_mib=500)
    cluster.settle()
    cluster.order("a", cpus=3, memory_mib=768)
    cluster.settle()
    assert cluster.owner("a").memory_mib == 256
    assert "until h1 has the capacity" in describe_growth(cluster.vm("a"))
    cluster.order("b", running=False)
    cluster.settle()
    assert (cluster.owner("a").cpus, cluster.owner("a").memory_mib, cluster.owner("a").generation) == (3, 768, 1)
    grown = Plugged(board=replace(BOARD, added_cpus=2, dimms_mib=(512,)))
    for step in ({"plugged": grown}, {"guest": GuestStatus(uptake=Uptake(Size(3, 768)))}):
        assert not has_grown(cluster.vm("a"), cluster.vm("a").spec)
        report(cluster, **step)
    assert has_grown(cluster.vm("a"), cluster.vm("a").spec)
    assert describe_growth(cluster.vm("a")) == "the guest uses 3 CPUs and 768 MiB"

    cluster.order("a", memory_mib=256)
    cluster.launch("c", memory_mib=500)
    cluster.settle()
    assert (cluster.state("c"), quotas.usage_of("default", read(cluster), {}, {}).memory_mib) == ("waiting", 1768)


def test_a_size_is_not_granted_after_the_spec_has_returned_it_to_the_quota() -> None:
    cluster = growable()
    cluster.order("a", memory_mib=768)
    (write,) = cluster.controller.decide(cluster.store.view, cluster.now_s).writes
    cluster.order("a", memory_mib=256)
    assert not cluster.store.commit(write.txn)


def test_the_verdict_and_the_failover_agree_on_spare_devices() -> None:
    cluster = with_device()
    cluster.launch("b", devices=GPU)
    cluster.settle()
    cluster.order("b", devices=Devices())  # Its guest keeps the device.
    assert risks(cluster, "h1") == "a would not fit on another host, because none provides a spare device gpu"
    cluster.lose("h1")
    cluster.settle(1)
    assert "has no free device gpu" in cluster.reason("a")
    cluster.order("b", running=False)
    cluster.settle()
    assert cluster.where()["a"] == "running h3"


def test_other_vms_avoid_a_spare_device_and_a_drain_announces_a_restart() -> None:
    cluster = with_device()
    for name in "bcd":
        cluster.launch(name)
    cluster.order("a", migrations=1)
    cluster.settle()
    assert "running h3" not in cluster.where().values()
    assert "cannot take over the host device gpu" in cluster.owner("a").stayed
    assert (risks(cluster, "h1"), forecast_drain(read(cluster), "h1").restarts) == ("", ["a"])
    cluster.drain("h1")
    cluster.settle(1)
    assert cluster.where()["a"] == "running h3"


@pytest.mark.parametrize("consent", ["stop", "confirm-dead"])
def test_a_vm_with_a_storage_device_leaves_its_host_only_by_hand(consent: str) -> None:
    cluster = with_device(storage=True)
    assert "cannot be fenced" in risks(cluster, "h1")
    assert not forecast_drain(read(cluster), "h1").choices["a"].host
    cluster.boot("h1")  # It returns without the device.
    cluster.settle(1)
    assert cluster.where() == {"a": "waiting"}
    equip(cluster, "h1", storage=True)
    cluster.settle(1)
    cluster.lose("h1")
    cluster.settle(600)
    assert (cluster.owner("a").host, "storage device of h1" in cluster.reason("a")) == ("h1", True)
    if consent == "stop":
        cluster.order("a", running=False)
        cluster.settle()
        cluster.order("a", running=True, starts=1)
    else:
        cluster.put(records.DEATHS + "h1", records.ConfirmedDeath(operator="root", reason="burnt"))
    cluster.settle(1)
    assert cluster.where() == {"a": "running h3"}


def test_a_start_with_a_device_gets_time_to_lock_its_memory() -> None:
    cluster = Cluster(hosts=0)
    cluster.boot("h1", memory_mib=512 << 10)
    equip(cluster, "h1")
    cluster.dead.add("h1")
    cluster.launch("a", devices=GPU, memory_mib=256 << 10)
    for after_s, generation in ((0, 1), (1080, 1), (10, 2)):
        cluster.settle(after_s)
        assert cluster.owner("a").generation == generation


def test_a_device_needs_a_quota_and_counts_until_its_guest_stops() -> None:
    cluster = with_device()
    cluster.order("a", devices=Devices())
    new = replace(cluster.vm("a").spec, name="b", devices=GPU)
    before, after = (quotas.usage_of("default", read(cluster), {}, {}, changed) for changed in ([], [new]))
    for quota, refusals in (({}, 1), ({"gpu": 1, "other": 9}, 1), ({"gpu": 2}, 0)):
        assert len([*quotas.quota_refusals("default", ProjectLimits(host_devices=quota), before, after)]) == refusals
    assert replace(new, name=records.BOOT_CHECK_PREFIX + "1").host_devices == ()


def test_a_vm_with_a_device_does_not_take_the_memory_into_which_higher_priorities_pack() -> None:
    demands = [Demand(vm=f"v{n}", cpus=1, memory_mib=mib, priority=1) for n, mib in enumerate((3, 3, 2, 2, 2))]
    rooms = [HostCapacity(host=host, cpus=8, memory_mib=6, free_devices={"gpu": 1}) for host in ("h1", "h2")]
    choices = place([*demands, Demand(vm="low", cpus=1, memory_mib=1, host_devices=("gpu",))], rooms)
    assert [vm for vm, choice in choices.items() if not choice.host] == ["low"]


NAMES = st.lists(st.sampled_from("xy"), max_size=3).map(tuple)


@given(st.lists(st.tuples(st.integers(1, 8), NAMES), max_size=7), st.lists(NAMES, max_size=4))
def test_placement_never_gives_out_more_devices_or_memory_than_a_host_has(vms, hosts) -> None:
    demands = [Demand(vm=f"v{n}", cpus=1, memory_mib=mib, host_devices=names) for n, (mib, names) in enumerate(vms)]
    rooms = [HostCapacity(host=f"h{n}", cpus=8, memory_mib=10, free_devices=Counter(it)) for n, it in enumerate(hosts)]
    choices = place(demands, rooms)
    for room in rooms:
        there = [each for each in demands if choices[each.vm].host == room.host]
        assert Counter(name for each in there for name in each.host_devices) <= room.free_devices
        assert sum(each.memory_mib for each in there) <= room.memory_mib
