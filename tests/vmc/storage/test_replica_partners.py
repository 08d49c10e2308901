"""In a large pool, replicas keep to a few partners, so that few pairs of machines hold a whole disk."""

import random
from collections import Counter

import pytest
from placed_pool import Pool

from plasmacloud.vmc.service.double_loss import DoubleLoss, double_loss
from plasmacloud.vmc.storage.shared.disks.placement_rebalance import plan_rebalance

NAMES = [f"n{number:02}" for number in range(50)]


def launch(pool, hosts):
    names = [f"v{len(pool.vms) + number}" for number in range(len(hosts))]
    for name, host in zip(names, hosts, strict=True):
        pool.vm(name, host=f"h{host}")
    place(pool, names)


def place(pool, names):
    now = pool.now
    for name, servers in [(name, now.order(name)[:2]) for name in names]:
        pool.put(name, servers)


def fatal_share(pool):
    loss = double_loss(pool.now.places)
    return loss.fatal_pairs / loss.pairs


@pytest.mark.parametrize("zones", ["", "abcde" * 10])
def test_few_pairs_hold_a_disk_and_a_rebuild_has_several_sources_and_targets(zones):
    pool = Pool(NAMES, zones=zones)
    for _ in range(12):
        launch(pool, NAMES)
    assert fatal_share(pool) <= 0.15
    assert pool.counts()[-1] <= 1.25 * pool.counts()[0]
    assert not zones or all(len({pool.zones[f"h{it}"] for it in disk.complete}) == 2 for disk in pool.copies.values())
    del pool.servers["n07"]
    degraded = [disk.vm for disk in pool.copies.values() if "n07" in disk.complete]
    place(pool, degraded)
    sources, targets = zip(*(disk.complete for disk in pool.copies.values() if disk.vm in degraded), strict=True)
    assert min(len(set(sources)), len(set(targets))) >= 4
    assert fatal_share(pool) <= 0.15


def test_a_pool_that_grows_one_machine_at_a_time_keeps_to_partners():
    pool, rng = Pool(NAMES[:2]), random.Random(1)
    for name in NAMES[2:]:
        pool.server(name)
        launch(pool, [name] * 10 + rng.choices(list(pool.servers), k=10))
    assert fatal_share(pool) <= 0.15


def test_scattered_disks_move_only_with_a_rebalance_which_ends():
    pool, rng = Pool(NAMES), random.Random(1)
    for number in range(500):
        pool.vm(f"v{number}", rng.sample(NAMES, 2))
    assert fatal_share(pool) > 0.3
    assert not any(map(pool.now.is_misplaced, pool.copies.values()))
    moved = Counter()
    while moves := plan_rebalance(pool.now, "default"):
        moved.update(moves.keys())
        assert max(moved.values()) <= 3
        for disk, move in moves.items():
            copies = pool.copies[disk]
            pool.put(copies.vm, [move.target if it == move.source else it for it in copies.complete])
        assert fatal_share(pool) <= 0.15
    assert moved


def test_a_pair_takes_its_common_disks_and_those_that_either_machine_holds_alone():
    pool = Pool("abcde")
    for number, servers in enumerate(["ab", "ba", "cd", "b", "cde"]):
        pool.vm(f"v{number}", servers)
    assert double_loss(pool.now.places) == DoubleLoss(pairs=10, fatal_pairs=5, worst_pair=("ha", "hb"), worst_disks=3)
