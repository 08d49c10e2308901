"""New and growing disks are checked against the pool's overcommit limit."""

import random

import pytest
from msgspec.structs import replace

from plasmacloud.vmc.model.inventory import Inventory, Vm
from plasmacloud.vmc.model.quotas import with_image_sizes
from plasmacloud.vmc.model.records import VmSpec, Volume
from plasmacloud.vmc.model.replica_status import ReplicaStatus
from plasmacloud.vmc.model.storage_records import Copies, DiskServer, PoolRecord
from plasmacloud.vmc.service.disk_tally import DiskTally
from plasmacloud.vmc.service.pool_capacity import PoolFull, judge_capacity
from plasmacloud.vmc.storage.shared.disks import placement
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


def stored(name, *servers, **more):
    primary, *others = servers
    more |= {"replica": others[0], "in_sync": True} if others else {}
    return Copies(vm=name, uuid=name, pool="default", epoch=1, server=primary, holders=servers, size_bytes=GIB, **more)


def cluster(specs, copies, total_gib):
    """Return a placement with a server for each size."""
    servers = {
        name: DiskServer(name=name, pool="default", address=name, free_bytes=gib * GIB // 2, total_bytes=gib * GIB)
        for name, gib in zip("abcde", total_gib, strict=False)
    }
    pools = {"default": PoolRecord(name="default", address="a", overcommit=2, image_bytes={"os": 3 * GIB})}
    vms = {each.name: Vm(name=each.name, spec=each) for each in specs}
    return Placement(Inventory(hosts={}, pools=pools, vms=vms), ReplicaStatus(servers, {it.disk: it for it in copies}))


class WholeCluster:
    """An oracle for `DiskTally`, which places every disk."""

    def placement_with(self, now, specs):
        vms = dict(now.inventory.vms)
        for name, each in ({name: vm.spec for name, vm in vms.items()} | specs).items():
            before = vms[name].spec if now.copies_of(name) else None
            if name in specs or before is None:
                vms[name] = Vm(name=name, spec=with_image_sizes(each, now.inventory.pools["default"], before))
        return Placement(replace(now.inventory, vms=vms), now.places)


def verdict(now, specs, tally):
    try:
        return judge_capacity(now, specs, tally)
    except PoolFull as error:
        return str(error)


@pytest.mark.parametrize("seed", range(4))
def test_a_tally_that_is_kept_between_checks_gives_the_verdicts_of_the_whole_cluster(seed):
    rng, tally, specs, copies, outcomes = random.Random(seed), DiskTally(), {}, {}, set()
    for step in range(200):
        name = f"v{rng.randrange(14)}"
        specs[name] = spec(name, rng.choice((0, 5, 30)), replicas=rng.choice((0, 0, 1, 3)), created_ns=step)
        if rng.random() < 0.6:
            copies[name] = stored(name, *rng.sample("abcde", rng.choice((1, 2, 2, 2))))
        elif rng.random() < 0.5:
            specs.pop(name), copies.pop(name, None)
        now = cluster(specs.values(), copies.values(), rng.choices((60, 150, 900), k=rng.choice((2, 4, 5, 5))))
        asked = [spec(f"v{n}", rng.choice((0, 40)), created_ns=step) for n in rng.sample(range(28), rng.choice((1, 2)))]
        expected = verdict(now, asked, WholeCluster())
        assert verdict(now, asked, tally) == expected
        outcomes.add((type(expected), bool(expected)))
    assert len(outcomes) == 3


@pytest.mark.parametrize("count", [10, 100])
@pytest.mark.parametrize("case", ["started", "overcommitted", "never started"])
def test_a_check_computes_only_the_disks_that_are_new(case, count, monkeypatch):
    specs, tally, computed = [spec(f"v{n}", 10) for n in range(count)], DiskTally(), set()
    copies = [] if case == "never started" else [stored(it.name, "a", "b") for it in specs]
    sizes = [(8 if case == "overcommitted" else 20) * count] * 2
    judge_capacity(cluster(specs, copies, sizes), [first := spec("first", 1)], tally)
    original = placement.promised_sizes
    monkeypatch.setattr(placement, "promised_sizes", lambda vm, disk: computed.add(vm.name) or original(vm, disk))
    warnings = judge_capacity(cluster([*specs, first], copies, sizes), [spec("second", 1)], tally)
    assert (computed, bool(warnings)) == ({"first", "second"}, case == "overcommitted")
