"""Placement spreads VMs, uses the available capacity, is deterministic, and explains its choice."""

from types import SimpleNamespace

import msgspec
from hypothesis import given
from hypothesis import strategies as st

from plasmacloud.vmc.controller import capacity
from plasmacloud.vmc.controller.placement import (
    CPUS_SHARED,
    Demand,
    HostCapacity,
    drawbacks,
    fits,
    fullness,
    place,
    with_demand,
)
from plasmacloud.vmc.model import records
from plasmacloud.vmc.model.inventory import InventoryReader
from plasmacloud.vmc.model.records import VmSpec
from plasmacloud.vmc.model.storage_records import Copies, DiskServer, PoolRecord


def room(host: str, memory_mib: int = 1000, taken_mib: int = 0, cpus: int = 4) -> HostCapacity:
    return HostCapacity(host=host, cpus=cpus, memory_mib=memory_mib, memory_taken_mib=taken_mib)


def demand(vm: str, memory_mib: int = 100, cpus: int = 1, avoid: str = "") -> Demand:
    return Demand(vm=vm, cpus=cpus, memory_mib=memory_mib, avoid=avoid)


def test_vms_spread_over_equal_hosts() -> None:
    choices = place([demand(vm) for vm in "abcdef"], [room("h3"), room("h1"), room("h2")])
    assert [choices[vm].host for vm in "abcdef"] == ["h1", "h2", "h3", "h1", "h2", "h3"]


def test_a_larger_host_takes_more() -> None:
    choices = place([demand(vm) for vm in "abc"], [room("small", 500), room("large", 2000)])
    assert {choice.host for choice in choices.values()} == {"large"}


def test_the_largest_vms_are_placed_first_so_that_all_fit() -> None:
    choices = place([demand("a", 400), demand("b", 900), demand("c", 500)], [room("h1"), room("h2")])
    assert {vm: choice.host for vm, choice in choices.items()} == {"b": "h1", "c": "h2", "a": "h2"}


def test_placement_explains_why_a_host_was_chosen() -> None:
    choice = place([demand("a", 300)], [room("h1", taken_mib=500), room("h2"), room("h3", taken_mib=900)])["a"]
    assert choice.host == "h2"
    assert choice.why == "h2 would be 30% full; h1 would be 80% full; h3 has 100 of 1000 MiB free, 300 are needed"


def test_placement_explains_why_each_host_was_rejected() -> None:
    full = HostCapacity(host="h3", cpus=2, memory_mib=9000, cpus_taken=2 * CPUS_SHARED)
    choice = place([demand("a", 2000, cpus=2)], [room("h1"), room("h2", 4000, cpus=1), full])["a"]
    assert (choice.host, choice.why) == (
        "",
        "h1 has 1000 of 1000 MiB free, 2000 are needed; h2 has 1 CPU, 2 are needed; "
        "h3 already has 8 vCPUs on its 2 CPUs",
    )
    assert place([demand("a")], [])["a"].why == "no host is alive"


def test_a_host_that_failed_to_start_the_vm_is_the_last_choice() -> None:
    assert place([demand("a", avoid="h1")], [room("h1"), room("h2", taken_mib=800)])["a"].host == "h2"
    assert place([demand("a", avoid="h1")], [room("h1")])["a"].host == "h1"


demands = st.lists(
    st.builds(Demand, vm=st.text("abcdef", min_size=1), cpus=st.integers(1, 6), memory_mib=st.integers(1, 1200)),
    unique_by=lambda each: each.vm,
)
capacities = st.lists(
    st.builds(
        HostCapacity,
        host=st.sampled_from(["h1", "h2", "h3", "h4"]),
        cpus=st.integers(1, 4),
        memory_mib=st.integers(1, 2000),
        cpus_taken=st.integers(0, 20),
        memory_taken_mib=st.integers(0, 2500),
    ),
    unique_by=lambda each: each.host,
)


@given(demands, capacities, st.randoms(use_true_random=False))
def test_placement_respects_capacity_and_ignores_input_order(
    demands: list[Demand], capacities: list[HostCapacity], random: object
) -> None:
    choices = place(demands, capacities)
    assert set(choices) == {each.vm for each in demands}
    for here in capacities:
        taken = [each for each in demands if choices[each.vm].host == here.host]
        if taken:
            assert here.memory_taken_mib + sum(each.memory_mib for each in taken) <= here.memory_mib
            assert here.cpus_taken + sum(each.cpus for each in taken) <= here.cpus * CPUS_SHARED
    random.shuffle(demands)  # type: ignore[attr-defined]
    random.shuffle(capacities)  # type: ignore[attr-defined]
    assert place(demands, capacities) == choices


def test_a_vm_goes_only_where_its_network_is() -> None:
    old, bridged = room("h1"), msgspec.structs.replace(room("h2", taken_mib=500), tunnels=True, bridges=("br0", "br1"))
    found = {
        segment: place([msgspec.structs.replace(demand("a"), segment=segment)], [old, bridged])["a"]
        for segment in ("", "lan", "bridge:br1", "bridge:br2")
    }
    assert {segment: choice.host for segment, choice in found.items()} == {
        "": "h1",
        "lan": "h2",
        "bridge:br1": "h2",
        "bridge:br2": "",
    }
    assert found["lan"].why == "h2 would be 60% full; h1 has no tunnels to other hosts for the network lan"
    assert found["bridge:br2"].why == "h1 has no bridge br2; h2 has no bridge br2"


def test_a_vm_whose_disk_is_reached_over_tls_needs_a_host_with_a_certificate() -> None:
    capacities = [
        HostCapacity(host="h1", cpus=4, memory_mib=1000),
        HostCapacity(host="h2", cpus=4, memory_mib=500, certificate=True),
    ]
    demand = Demand(vm="a", cpus=1, memory_mib=100, tls=True)
    choice = place([demand], capacities)["a"]
    assert choice.host == "h2"
    assert "h1 has no certificate, and the disk requires TLS" in choice.why
    assert place([Demand(vm="a", cpus=1, memory_mib=100)], capacities)["a"].host == "h1"


def test_the_host_with_the_disk_is_preferred_unless_it_is_much_fuller() -> None:
    vm = Demand(vm="a", cpus=1, memory_mib=100, disk_hosts=("lost", "h3", "h2"))
    near, far = (place([vm], [room("h1"), room("h2"), room("h3", taken_mib=mib)])["a"] for mib in (90, 110))
    assert (near.host, far.host) == ("h3", "h1")
    assert near.why.endswith("h3 has a replica of its disk")


def test_a_vm_does_not_go_to_its_disk_if_another_vm_would_then_not_fit() -> None:
    first = Demand(vm="a", cpus=1, memory_mib=600, disk_hosts=("h2",))
    choices = place([first, demand("b", 500, cpus=8)], [room("h1"), room("h2", cpus=8)])
    assert (choices["a"].host, choices["b"].host) == ("h1", "h2")


def test_only_new_vms_fail_over_to_the_host_of_their_secondary() -> None:
    stored = {records.POOLS + "default": PoolRecord(name="default", address="h2:1")}
    for host in ("h1", "h2", "h3"):
        stored[records.SERVERS + host] = DiskServer(name=f"on-{host}", pool="default", address=f"{host}:1", host=host)
    for name in ("new", "old"):
        spec = stored[records.VMS + name] = VmSpec(name=name, uuid="u", image="", near_disk=name == "new")
        stored[records.COPIES + spec.disk] = Copies(
            vm=name, uuid="u", pool="default", epoch=1, server="on-h1", replica="on-h3", in_sync=True
        )
    view = {key: SimpleNamespace(value=records.encode_record(each), mod_revision=1) for key, each in stored.items()}
    asked = capacity.demands(InventoryReader().read(view), {"new": "", "old": ""})
    assert [place([each], [room("h2"), room("h3")])[each.vm].host for each in asked] == ["h3", "h2"]


@given(st.lists(st.tuples(st.integers(0, 1000), st.integers(0, 1), st.booleans()), max_size=20), st.integers(0, 25))
def test_stopping_the_search_early_chooses_the_same_host_as_ranking_all(loads, home: int) -> None:
    rooms = [
        msgspec.structs.replace(room(f"h{i}", taken_mib=mib), spread={"web": peers}, closed=closed and mib % 3 == 0)
        for i, (mib, peers, closed) in enumerate(loads)
    ]
    asked = msgspec.structs.replace(demand("a"), spread="web", home=f"h{home}" * (home % 2))
    ranked = sorted(
        (drawbacks(asked, it, ()), fullness(with_demand(it, asked)), it.host) for it in rooms if fits(asked, it)
    )
    assert place([asked], rooms)["a"].host == (ranked[0][-1] if ranked else "")
