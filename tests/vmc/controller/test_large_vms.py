"""Failover capacity for VMs of very different sizes, before and after a failure."""

import functools
import itertools
import random

import pytest
from msgspec.structs import replace
from sized_cluster import read, running, unprotected
from vm_cluster import Cluster

from plasmacloud.vmc.controller.migration import MIGRATIONS_PER_HOST, time_limit_s
from plasmacloud.vmc.controller.repair.planner import Goal, Scope, after_move, find_move
from plasmacloud.vmc.controller.repair.scheduler import STABLE_S
from plasmacloud.vmc.model import records
from plasmacloud.vmc.model.migration_settings import AutoRepair
from plasmacloud.vmc.model.records import Departure, Phase
from plasmacloud.vmc.service.what_if import outlook

TOP = 100


def migrating(cluster):
    return {name: vm.owner for name, vm in read(cluster).vms.items() if vm.owner.phase is Phase.MIGRATING}


def booted(cluster):
    return {
        name for name in cluster.where() if any(it.committed_ns and not it.stopped_ns for it in cluster.moves(name))
    }


def report(cluster, name, **progress):
    owner = cluster.owner(name)
    departure = Departure(uuid=owner.uuid, generation=owner.next_generation, host=owner.host, **progress)
    cluster.put(records.DEPARTURES + name, departure)


SCATTERED = ([(600, TOP), 50], [50] * 12, [50] * 12)
INTERLOCKED = ([(600, TOP), (400, -1)], [400, 300], [400, 100, 200])


@pytest.mark.parametrize("hosts", [SCATTERED, INTERLOCKED])
def test_repair_makes_several_moves_to_protect_a_large_vm(hosts):
    cluster = running(*hosts)
    assert "v0" in unprotected(read(cluster))
    cluster.settle(STABLE_S)
    assert "v0" not in unprotected(read(cluster))
    assert not booted(cluster)


@pytest.mark.parametrize("together", [False, True])
def test_new_vms_keep_off_the_failover_capacity_of_a_large_vm(together):
    cluster = running([(600, TOP)], [], [], mode=AutoRepair.OFF)
    for number in range(13):
        cluster.launch(f"new{number}", memory_mib=100)
        if not together:
            cluster.settle()
    cluster.settle()
    assert not unprotected(read(cluster))


@pytest.mark.parametrize("event", [Cluster.lose, Cluster.drain])
def test_smaller_vms_migrate_for_a_vm_that_fits_nowhere(event):
    cluster = running(*SCATTERED)
    event(cluster, "h1")
    cluster.settle(1)
    assert set(cluster.where().values()) == {"running h2", "running h3"}
    assert booted(cluster) == ({"v0", "v1"} if event is Cluster.lose else set())


def test_two_vms_are_exchanged_for_a_waiting_vm():
    cluster = running([(500, TOP)], [400, 400], [150, 550], capacities=(1000, 1000, 1050))
    cluster.order("v0", memory_mib=450, hosts=("h1", "h2"))
    cluster.lose("h1")
    cluster.settle(1)
    assert booted(cluster) == {"v0"}


@pytest.mark.parametrize("new_leaders", [False, True])
def test_small_vms_get_only_the_capacity_that_a_more_important_one_leaves(new_leaders):
    cluster = running([(600, TOP), 100, 100, 100, 100], [100] * 6, [100] * 6)
    cluster.lose("h1")
    cluster.decide()
    for _ in range(12):
        cluster.now_s += 1
        cluster.decide()
        assert booted(cluster) - {"v0"} == {"v1", "v2"}
        cluster.work()
        if new_leaders:
            cluster.new_controller()
            cluster.decide()
    assert "v0" in booted(cluster)


@pytest.mark.parametrize(("others", "mode"), [([600], AutoRepair.RULES), ([100] * 6, AutoRepair.OFF)])
def test_no_capacity_is_kept_for_a_vm_that_will_not_fit(others, mode):
    cluster = running([(600, TOP), 200, 200], others, others, mode=mode)
    cluster.lose("h1")
    cluster.settle(1)
    assert booted(cluster) == {"v1", "v2"}


def test_the_kept_capacity_is_released_when_the_migrations_keep_failing():
    cluster = running([(600, TOP), 400], [300, 300], [300, 300])
    cluster.lose("h1")
    for _ in range(15):
        cluster.now_s += 1
        cluster.decide()
        for name in migrating(cluster):
            report(cluster, name, problem="no")
    assert booted(cluster) == {"v1"}


def test_a_waiting_vm_does_not_take_the_place_of_a_more_important_one_that_has_crashed():
    cluster = running([(900, TOP)])
    cluster.launch("small", memory_mib=200)
    for _ in range(3):
        cluster.guest_ends("v0", "signal 9")
        cluster.settle(5)
    assert cluster.where() == {"small": "waiting", "v0": "running h1"}


def test_a_failover_packs_vms_that_do_not_fit_when_spread():
    cluster = running([(300, TOP), 600], [400], [700], mode=AutoRepair.OFF)
    cluster.lose("h1")
    cluster.settle(1)
    assert (cluster.owner("v0").host, cluster.owner("v1").host) == ("h3", "h2")


@pytest.mark.parametrize("targets", [1, 3])
@pytest.mark.parametrize("drained", [False, True])
def test_migrations_are_limited_for_each_source_and_target(targets, drained):
    cluster = running(*[[50] * 6] * 3, *[[]] * targets)
    for number in range(18):
        if drained:
            cluster.drain(f"h{number // 6 + 1}")
        else:
            cluster.order(f"v{number}", migrations=1, migrate_to=f"h{4 + number % targets}")
    cluster.decide()
    ends = [host for owner in migrating(cluster).values() for host in (owner.host, owner.next_host)]
    assert (len(ends) // 2, max(map(ends.count, ends))) == (MIGRATIONS_PER_HOST * targets, MIGRATIONS_PER_HOST)
    cluster.settle()
    assert min(cluster.where().values()) == "running h4"


@pytest.mark.parametrize(("targets", "expected"), [("h3 h3 h4 h4", 4), ("h3 h3 h3 h3", 2)])
def test_repairs_are_limited_for_each_host_and_not_for_the_cluster(targets, expected):
    cluster = running([50, 50], [50, 50], [], [])
    for number, target in enumerate(targets.split()):
        cluster.order(f"v{number}", prefer_hosts=(target,))
    cluster.decide()
    cluster.now_s += STABLE_S
    cluster.decide()
    assert len(migrating(cluster)) == expected
    cluster.settle()
    assert [cluster.owner(name).host for name in cluster.where()] == targets.split()


@pytest.mark.parametrize(("mode", "count"), [(AutoRepair.RULES, 2), (AutoRepair.OFF, 4)])
def test_the_verdict_promises_no_capacity_that_a_higher_priority_would_get(mode, count):
    cluster = running([(600, TOP), 100, 100, 100, 100], [100] * 6, [100] * 6, mode=mode)
    promised = {vm.name: vm.to for vm in outlook(read(cluster), ["h1"], None).hosts[0].vms if vm.to}
    cluster.lose("h1")
    cluster.settle(1)
    assert len(promised) == count
    assert promised == {name: cluster.moves(name)[0].to_host for name in booted(cluster) - {"v0"}}


def test_a_drain_does_not_count_on_the_capacity_of_a_vm_that_was_about_to_arrive():
    cluster = running([(400, TOP)], [500, 500])
    cluster.order("v1", migrations=1, migrate_to="h1")
    cluster.decide()
    cluster.drain("h1")
    cluster.settle()
    assert list(cluster.where().values()) == ["running h1", "running h2", "running h2"]


def test_a_migration_lasts_for_as_long_as_it_advances():
    cluster = running([500], [])
    cluster.order("v0", migrations=1)
    cluster.decide()
    for copied_mib in range(1, 50):
        cluster.now_s += time_limit_s(500) - 1
        report(cluster, "v0", copied_bytes=copied_mib << 20)
        cluster.decide()
    assert migrating(cluster)
    cluster.now_s += time_limit_s(500)
    cluster.decide()
    assert not migrating(cluster)


def test_balancing_moves_the_smallest_vm_that_allows_it_and_does_not_throttle():
    cluster = running([300, 100, 50], [], mode=AutoRepair.FULL)
    cluster.order("v2", balance=False)
    cluster.settle(STABLE_S)
    assert list(cluster.where().values()) == ["running h1", "running h2", "running h1"]
    assert cluster.owner("v1").unthrottled_generation == cluster.owner("v1").generation


def packings(sizes, free):
    """Yield every assignment of these sizes to hosts, with the capacity that it leaves."""
    if not sizes:
        yield (), free
        return
    for host, left in enumerate(free):
        if sizes[0] <= left:
            for hosts, rest in packings(sizes[1:], (*free[:host], left - sizes[0], *free[host + 1 :])):
                yield (host, *hosts), rest


def survives(top, free):
    return all(any(packings(own, free[:lost] + free[lost + 1 :])) for lost, own in enumerate(top))


def can_protect(vms, capacities):
    """Return whether any layout protects all VMs of the highest priority, by brute force."""
    vms = sorted(vms, reverse=True)

    @functools.cache
    def extend(placed, free, top):
        if not survives(top, free):
            return False  # Further VMs can only make it worse.
        if placed == len(vms):
            return True
        size, priority = vms[placed]
        added = (size,) if priority == TOP else ()
        return any(
            extend(placed + 1, rest, (*top[:host], top[host] + added, *top[host + 1 :]))
            for (host,), rest in packings([size], free)
        )

    return extend(0, capacities, ((),) * len(capacities))


def can_reach_protection(hosts, capacities):
    """Return whether live migrations lead to such a layout. In a nearly full cluster, large VMs cannot move at all."""
    queue = [tuple(tuple(sorted((size, priority == TOP) for size, priority in vms)) for vms in hosts)]
    seen = set(queue)
    for layout in queue:
        free = tuple(total - sum(size for size, _ in vms) for total, vms in zip(capacities, layout, strict=True))
        if survives([[size for size, is_top in vms if is_top] for vms in layout], free):
            return True
        for source, target in itertools.permutations(range(len(layout)), 2):
            for index, vm in enumerate(layout[source]):
                after = list(layout)
                after[source] = layout[source][:index] + layout[source][index + 1 :]
                after[target] = tuple(sorted((*layout[target], vm)))
                if vm[0] <= free[target] and tuple(after) not in seen:
                    seen.add(tuple(after))
                    queue.append(tuple(after))
    return False


def random_layout(rng, count, host_count, sizes, priorities):
    capacities = tuple(rng.choice((384, 512, 512)) for _ in range(host_count))
    hosts, free = [[] for _ in capacities], list(capacities)
    for size in sorted(rng.choices(sizes, k=count), reverse=True):
        if fitting := [host for host, left in enumerate(free) if size <= left]:
            (host,) = rng.choices(fitting, [free[each] ** 2 for each in fitting])
            free[host] -= size
            hosts[host].append((size, rng.choice(priorities)))
    return hosts, capacities


def exposed(inventory):
    return [name for name in unprotected(inventory) if inventory.vms[name].spec.priority == TOP]


def repaired(inventory):
    scope = Scope(goals=frozenset({Goal.FAILOVER}), unattended=True)
    while (scope.pending or exposed(inventory)) and (move := find_move(inventory, scope)):
        inventory, scope = after_move(inventory, move), replace(scope, pending=move.then)
    return inventory


@pytest.mark.parametrize("seeds", [300, pytest.param(3000, marks=pytest.mark.release("scenarios"))])
def test_repair_protects_the_highest_priority_wherever_a_brute_force_search_can(seeds):
    outcomes = []
    for seed in range(seeds):
        rng = random.Random(seed)
        sizes = (16, 32, 48, 64, 96, 128, 192, 256)
        hosts, capacities = random_layout(rng, rng.randint(8, 12), rng.randint(3, 4), sizes, (0, 10, TOP))
        inventory = read(running(*hosts, capacities=capacities))
        if exposed(inventory) and can_protect([*itertools.chain(*hosts)], capacities):
            outcomes.append(not exposed(repaired(inventory)))
            assert outcomes[-1] or not can_reach_protection(hosts, capacities), seed
    print(f"{sum(outcomes)} of {len(outcomes)} solvable clusters were repaired; the others need a guest to stop")
    assert sum(outcomes) > seeds // 10


@pytest.mark.parametrize("seeds", [2, pytest.param(40, marks=pytest.mark.release("scenarios"))])
def test_repair_protects_the_highest_priority_among_200_vms(seeds):
    before, after = [], []
    for seed in range(seeds):
        sizes = (4,) * 16 + (8,) * 12 + (16,) * 6 + (32, 32, 64, 128, 256)
        hosts, capacities = random_layout(random.Random(seed), 200, 10, sizes, (0, 0, 10, TOP))
        top = [size for vms in hosts for size, priority in vms if priority == TOP]
        free = sum(capacities) - sum(size for vms in hosts for size, _ in vms)
        if max(top) <= free and sum(top) <= (len(hosts) - 1) * free:  # Otherwise no layout can protect them.
            inventory = read(running(*hosts, capacities=capacities))
            before.append(not exposed(inventory))
            after.append(not exposed(repaired(inventory)))
    print(f"of {len(after)} clusters, {sum(before)} were protected before the repair, and {sum(after)} after it")
    assert sum(before) < 0.9 * len(after) <= sum(after)
