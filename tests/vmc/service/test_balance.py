"""Balancing migrates running VMs until the hosts are about equally full."""

from itertools import pairwise

import msgspec
from hypothesis import given
from hypothesis import strategies as st
from vm_cluster import Cluster

from plasmacloud.sim.vms.layouts import score
from plasmacloud.vmc.controller.capacity import host_capacities
from plasmacloud.vmc.controller.placement import fullness
from plasmacloud.vmc.controller.repair.planner import TOLERANCE, Goal
from plasmacloud.vmc.model.inventory import Host, Inventory, InventoryReader, Vm
from plasmacloud.vmc.model.records import HostLease, HostRecord, Owner, Phase, Report, RunState, VmSpec
from plasmacloud.vmc.model.storage_records import PoolRecord
from plasmacloud.vmc.service.balance import next_move, plan, vms_in_transition
from plasmacloud.vmc.service.protection import vms_without_failover


class PlacedVm(msgspec.Struct, frozen=True):
    """A VM that runs on one of the hosts, by number."""

    host: int
    memory_mib: int
    cpus: int = 1
    spread: str = ""


def cloud(hosts: tuple[int, ...], *wishes: PlacedVm, qemu: tuple[str, ...] = ()) -> Inventory:
    """Return hosts h1, h2, … with these memory sizes, and VMs v0, v1, …"""
    there = {}
    for number, memory_mib in enumerate(hosts, 1):
        name, version = f"h{number}", qemu[number - 1] if qemu else "10.0"
        record = HostRecord(
            name=name, incarnation="1", boot_id="", accelerator="tcg", qemu=version, cpus=8, memory_mib=memory_mib
        )
        there[name] = Host(name=name, record=record, lease=HostLease(incarnation="1"))
    vms = {}
    for number, wish in enumerate(wishes):
        name, host = f"v{number}", f"h{wish.host}"
        size = {"cpus": wish.cpus, "memory_mib": wish.memory_mib}
        owner = Owner(uuid=name, generation=1, phase=Phase.RUNNING, host=host, incarnation="1", **size)
        report = Report(uuid=name, generation=1, host=host, state=RunState.RUNNING)
        spec = VmSpec(name=name, uuid=name, image="i", spread=wish.spread, **size)
        vms[name] = Vm(name=name, spec=spec, owner=owner, report=report)
    return Inventory(hosts=there, pools={"default": PoolRecord(name="default", address="a:1")}, vms=vms)


def how_full(inventory: Inventory) -> dict[str, float]:
    return {room.host: fullness(room) for room in host_capacities(inventory)}


def unprotected(inventory: Inventory) -> set[str]:
    return {vm for vms in vms_without_failover(inventory).values() for vm in vms}


@st.composite
def clouds(draw: st.DrawFn) -> Inventory:
    hosts = tuple(draw(st.lists(st.sampled_from([1000, 1500, 3000]), min_size=1, max_size=4)))
    free = dict(enumerate(hosts, 1))
    wishes = []
    for _ in range(draw(st.integers(0, 10))):
        wish = PlacedVm(
            draw(st.integers(1, len(hosts))), draw(st.sampled_from([50, 100, 250, 600])), draw(st.integers(1, 3))
        )
        if free[wish.host] >= wish.memory_mib:
            free[wish.host] -= wish.memory_mib
            spread = draw(st.sampled_from(["", "", "web"]))
            wishes.append(msgspec.structs.replace(wish, spread=spread))
    return cloud(hosts, *wishes)


@given(clouds())
def test_each_move_improves_the_layout_and_balancing_keeps_vms_protected(before: Inventory) -> None:
    steps = [before]
    moves, _ = plan(before)
    for move in moves:
        owner = msgspec.structs.replace(steps[-1].vms[move.vm].owner, host=move.target)
        vms = {**steps[-1].vms, move.vm: msgspec.structs.replace(steps[-1].vms[move.vm], owner=owner)}
        steps.append(msgspec.structs.replace(before, vms=vms))
    for move, (one, other) in zip(moves, pairwise(steps), strict=True):
        assert score(other) < score(one)
        if move.goal is not Goal.BALANCE:
            continue
        was, now = how_full(one), how_full(other)
        assert was[move.source] - was[move.target] > TOLERANCE
        assert was[move.source] > now[move.source] >= now[move.target] > was[move.target]
        assert unprotected(other) <= unprotected(one)
        assert all(room.memory_taken_mib <= room.memory_mib for room in host_capacities(other))
        assert max(now.values()) <= max(was.values())


@given(st.lists(st.integers(1, 4), max_size=24))
def test_hosts_with_small_vms_end_up_equally_full(where: list[int]) -> None:
    _, after = plan(cloud((2000,) * 4, *(PlacedVm(host, 50) for host in where)))
    full = how_full(after)
    assert max(full.values()) - min(full.values()) <= TOLERANCE


def test_balancing_moves_the_smallest_vms_and_reports_the_host_loads() -> None:
    moves, after = plan(cloud((1000, 1000), PlacedVm(1, 300), PlacedVm(1, 100), PlacedVm(1, 100), PlacedVm(1, 100)))
    assert [(move.vm, move.source, move.target, move.source_full, move.target_full) for move in moves] == [
        ("v1", "h1", "h2", 0.6, 0.0),
        ("v2", "h1", "h2", 0.5, 0.1),
        ("v3", "h1", "h2", 0.4, 0.2),
    ]
    assert how_full(after) == {"h1": 0.3, "h2": 0.3}


def test_balancing_skips_vms_that_cannot_migrate_live() -> None:
    alone = (PlacedVm(1, 200), PlacedVm(1, 200))
    assert next_move(cloud((1000, 1000), *alone)) is not None
    assert next_move(cloud((1000, 1000), *alone, qemu=("10.0", "10.1"))) is None
    assert next_move(cloud((1000, 1000), *alone), without=("v0", "v1")) is None


def test_balancing_respects_spread_groups() -> None:
    apart = (PlacedVm(1, 300, spread="web"), PlacedVm(1, 200), PlacedVm(2, 100, spread="web"))
    moves, _ = plan(cloud((1000, 1000), *apart))
    assert [move.vm for move in moves] == ["v1"]


def test_balancing_preserves_the_failover_capacity_for_a_large_vm() -> None:
    """The large VM can fail over to h2 only while h2 is empty."""
    small = (PlacedVm(1, 200), PlacedVm(1, 200))
    assert plan(cloud((1000, 1000, 1000), *small, PlacedVm(3, 900)))[0] == []
    assert len(plan(cloud((1000, 1000, 1000), *small, PlacedVm(3, 700)))[0]) == 1


def test_vms_that_await_a_host_count_as_in_transition() -> None:
    cluster = Cluster(hosts=2, alike=True)
    for name in "ab":
        cluster.launch(name, memory_mib=100)
    assert vms_in_transition(InventoryReader().read(cluster.store.view)) == []
    cluster.decide()
    assert vms_in_transition(InventoryReader().read(cluster.store.view)) == ["a", "b"]
    cluster.settle()
    assert vms_in_transition(InventoryReader().read(cluster.store.view)) == []
    cluster.lose("h1")
    assert vms_in_transition(InventoryReader().read(cluster.store.view)) == ["a"]
