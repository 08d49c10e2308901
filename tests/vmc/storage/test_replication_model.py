"""Every order of events in a small world of copies: no acknowledged write is lost, and each rule is needed."""

from collections import defaultdict, deque

import pytest

from plasmacloud.sim.vms import pool_mutants, replication, verdicts
from plasmacloud.sim.vms.pool_mutants import (
    MUTANTS,
    relies_on_a_copy_after_a_power_cut,
    takes_over_with_an_old_owner,
)
from plasmacloud.sim.vms.replication import ROLLBACK, VOLUME, Decide, World, first_world
from plasmacloud.sim.vms.restored_store import RestoredStore
from plasmacloud.sim.vms.verdicts import Verdict
from plasmacloud.sim.vms.walks import walk_with_lost_checksums, walk_with_restore, walk_with_verdicts
from plasmacloud.vmc.storage.builtin.decisions.state import Condition
from plasmacloud.vmc.storage.builtin.decisions.steps import next_step

RESTORE_MUTANTS = [
    (pool_mutants.trusts_a_restored_record, "was overwritten"),
    (pool_mutants.acknowledges_before_it_saves_its_history, "was overwritten"),
    (pool_mutants.compares_only_epochs, "was overwritten"),
    (pool_mutants.does_not_wait_after_a_restore, "an outdated replica is served"),
]
"""These bugs show only in the model of `restored_store`."""

NETWORK_MUTANTS = [
    (pool_mutants.reconnects_under_its_guest, "without the write"),
    (pool_mutants.opens_during_an_interruption, "beside a broken mirror"),
    (pool_mutants.yields_to_an_unfinished_copy, "without the write"),
    (pool_mutants.records_a_volume_before_it_is_replicated, "without the recorded volume"),
    (pool_mutants.skips_a_rollback_that_has_failed, "before the rollback"),
]
"""These bugs show only in the model of `verdicts`."""

NEED_TWO_FAULTS = {
    "takes_an_unfinished_copy",
    "does_not_note_that_it_may_be_replaced",
    "relies_on_a_copy_after_a_power_cut",
    "trusts_a_failed_disk",
}


def search(world: World, decide: Decide = next_step, model=replication) -> tuple[int, str, list[str]]:
    """How many worlds there are; what went wrong, and the way there."""
    came_from: dict[World, tuple[World, str] | None] = {world: None}
    waiting = deque([world])
    while waiting:
        world = waiting.popleft()
        problem = model.missing_at_rest(world, decide)
        if problem:
            return len(came_from), problem, way_to(world, came_from)
        for name, after in model.successors(world, decide):
            is_new = after not in came_from
            problem = (is_new and model.wrong_state(after)) or model.wrong_step(world, name, after)
            if problem:
                return len(came_from), problem, [*way_to(world, came_from), name]
            if is_new:
                came_from[after] = (world, name)
                waiting.append(after)
    return len(came_from), "", []


def way_to(world: World, came_from: dict[World, tuple[World, str] | None]) -> list[str]:
    names = []
    while (before := came_from[world]) is not None:
        world, name = before
        names.append(name)
    return names[::-1]


@pytest.mark.parametrize(
    ("servers", "replicas", "faults", "moves", "drains"),
    [
        pytest.param(2, 2, 1, 1, 0, marks=pytest.mark.extended),
        (3, 3, 1, 0, 0),
        pytest.param(2, 2, 2, 0, 0, marks=pytest.mark.extended),
        pytest.param(2, 2, 1, 0, 1, marks=pytest.mark.release("scenarios")),
        pytest.param(3, 2, 1, 0, 0, marks=pytest.mark.extended),
        (3, 2, 0, 0, 1),
    ],
)
@pytest.mark.parametrize("saves_at_once", [True, pytest.param(False, marks=pytest.mark.release("scenarios"))])
def test_no_acknowledged_write_is_lost_and_the_disk_recovers(servers, replicas, faults, moves, drains, saves_at_once):
    first = first_world(faults=faults, moves=moves, drains=drains, servers=servers, replicas=replicas)
    worlds, problem, way = search(first._replace(saves_at_once=saves_at_once))
    assert not problem, f"{problem}: {' > '.join(way)}"
    assert worlds > 1000


@pytest.mark.extended
@pytest.mark.parametrize(("mutant", "problem"), MUTANTS, ids=lambda value: getattr(value, "__name__", ""))
def test_the_model_search_fails_without_any_one_of_the_rules(mutant, problem):
    moves = int(mutant is takes_over_with_an_old_owner)
    forwards = mutant is not relies_on_a_copy_after_a_power_cut  # a mistake only behind a primary of release 0.2.0
    faults = 2 if mutant.__name__ in NEED_TWO_FAULTS else 1
    first = first_world(faults=faults, moves=moves, forwards_flushes=forwards)._replace(saves_at_once=True)
    assert problem in search(first, mutant)[1]


@pytest.mark.release("scenarios")
def test_no_acknowledged_write_is_lost_behind_a_primary_that_forwards_no_flush():
    _, problem, way = search(first_world(faults=2, moves=0, forwards_flushes=False))
    assert not problem, f"{problem}: {' > '.join(way)}"


def test_a_primary_must_forward_flushes_before_it_calls_the_secondary_durable():
    assert "without the write" in search(first_world(faults=2, moves=0)._replace(forwards_flushes=False))[1]


def test_the_newest_replica_is_served_whenever_the_store_is_restored():
    first = first_world(faults=1, moves=0)._replace(written=1)  # One write is left.
    worlds, problem, steps = search(first, next_step, RestoredStore(first, awaits_peers=True))
    assert not problem, f"{problem}: {' > '.join(steps)}"
    assert worlds > 1000


@pytest.mark.parametrize(("bug", "first_seed"), list(zip(RESTORE_MUTANTS, (161, 276, 54, 1203), strict=True)))
def test_each_rule_for_a_restored_store_is_needed(bug, first_seed):
    mutant, problem = bug
    seed = next(seed for seed in range(first_seed, 20_000) if problem in walk_with_restore(seed, mutant).problem)
    assert not walk_with_restore(seed).problem


def test_a_world_can_be_read_like_a_named_tuple():
    world = first_world(faults=1, moves=0)
    store, *rest = world
    assert store == world[0] == world._asdict()["store"] == world.store
    assert len(world) == 1 + len(rest)


@pytest.mark.extended
@pytest.mark.parametrize(
    "extension",
    [{"verdicts": 1}, {"requests": frozenset({VOLUME})}, {"requests": frozenset({ROLLBACK}), "moves": 1}],
    ids=["verdict", "volume", "rollback"],
)
def test_no_order_of_a_fault_and_a_verdict_or_a_task_loses_data(extension):
    first = first_world(faults=1, moves=0)._replace(written=1, saves_at_once=True, **extension)
    worlds, problem, steps = search(first, next_step, verdicts)
    assert not problem, f"{problem}: {' > '.join(steps)}"
    assert worlds > 1000


def test_the_walks_vary_every_input_of_the_decisions():
    values = defaultdict(list)

    def recording(vm, disk, replica, server):
        for record in (replica, server):
            for name in record.__struct_fields__:
                if len(values[name]) < 2 and getattr(record, name) not in values[name]:
                    values[name].append(getattr(record, name))
        return next_step(vm, disk, replica, server)

    for seed in range(200):
        assert not walk_with_verdicts(seed, recording).problem
        assert not walk_with_restore(seed, recording).problem
        assert not walk_with_lost_checksums(seed, recording).problem
        # The model has one pool, and no decision depends on TLS. It has no blocks either, so live restores are left to
        # the simulator's profile `restores`. The second site is left to the profile `sites`.
        unmodelled = {"pool", "tls", "live_restore", "awaits_backup", "site"}
        if not (constant := {name for name, seen in values.items() if len(seen) < 2} - unmodelled):
            break
    assert not constant


def test_the_walks_reach_every_condition_of_a_replica():
    seen = set()

    def recording(vm, disk, replica, server):
        seen.add(replica.condition)
        return next_step(vm, disk, replica, server)

    for seed in range(100):
        walk = walk_with_lost_checksums(seed, recording)
        assert not walk.problem, f"seed {seed}: {walk.problem}: {' > '.join(walk.steps)}"
    assert seen == set(Condition)


@pytest.mark.parametrize(
    ("faults", "losses"), [(0, 2), pytest.param(1, 2, marks=pytest.mark.release("scenarios"))], ids=str
)
def test_only_the_last_copy_derives_lost_checksums(faults, losses):
    first = first_world(faults=faults, moves=0)._replace(written=1, saves_at_once=True, checksum_losses=losses)
    worlds, problem, steps = search(first)
    assert not problem, f"{problem}: {' > '.join(steps)}"
    assert worlds > 100


def test_no_combination_of_verdicts_loses_a_write():
    steps = set()
    for seed in range(60):
        walk = walk_with_verdicts(seed)
        assert not walk.problem, f"seed {seed}: {walk.problem}: {' > '.join(walk.steps)}"
        steps.update(each for step in walk.steps for each in step.partition(", because ")[2].split(" and "))
    assert steps >= {verdict.value for verdict in Verdict}


@pytest.mark.parametrize(("bug", "first_seed"), list(zip(NETWORK_MUTANTS, (1904, 598, 42, 38, 87), strict=True)))
def test_each_rule_for_verdicts_and_tasks_is_needed(bug, first_seed):
    mutant, problem = bug
    seed = next(seed for seed in range(first_seed, 20_000) if problem in walk_with_verdicts(seed, mutant).problem)
    assert not walk_with_verdicts(seed).problem
