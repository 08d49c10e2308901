"""A model check of one VM under faults: at most one instance can write, and the VM recovers.

`sim.vms` has the world and its steps. The search visits each state that can be reached, with the real controller; a
mutant of it must be caught.
"""

import functools
from collections import deque
from collections.abc import Callable, Iterator

import pytest

from plasmacloud.sim.vms.controllers import (
    ComparesNothing,
    ForgetsDrains,
    IgnoresRecovery,
    Mutant,
    TakesAnyExportForProof,
    UsesGenerationAgain,
    UsesNumbersOfMigrationsAgain,
    impatient,
    patient,
)
from plasmacloud.sim.vms.ownership import (
    HOSTS,
    OWNER,
    Calm,
    Controllers,
    Faults,
    World,
    new_world,
    read,
    steps,
    wrong,
    wrong_step,
)
from plasmacloud.vmc.controller.reconciler import Controller
from plasmacloud.vmc.model.records import Owner

HIGHEST_GENERATION = 3
"""The search ends there: a later generation meets nothing new."""
DEEP = pytest.mark.release("scenarios")
"""The largest searches run before a release. CI keeps those that find the planted bugs."""


class Violation(Exception):
    """A violated invariant, with the shortest path to it."""


def search(start: World, controllers: Controllers) -> Iterator[World]:
    """Each state that can be reached, the nearest first. Raises `Violation`."""
    came_from: dict[World, tuple[World, str] | None] = {start: None}
    todo = deque([start])
    while todo:
        world = todo.popleft()
        yield world
        for name, after in steps(world, controllers):
            if problem := wrong_step(world, after):  # This applies even if the state has been visited.
                raise Violation("\n".join([*_path(world, came_from), name, problem]))
            owner = read(after, OWNER, Owner)
            if after in came_from or (owner is not None and owner.generation > HIGHEST_GENERATION):
                continue
            came_from[after] = world, name
            if problem := wrong(after):
                raise Violation("\n".join([*_path(after, came_from), problem]))
            todo.append(after)


def _path(world: World, came_from: dict[World, tuple[World, str] | None]) -> list[str]:
    path = []
    while step := came_from[world]:
        world = step[0]
        path.append(step[1])
    return path[::-1]


@pytest.fixture(scope="module")
def check_all_states() -> Callable[..., None]:
    """Return a check that the VM recovers from every reachable state, even if one host never returns.

    The searches overlap widely, so they share the cached decisions and recoveries.
    """
    cached_controllers = functools.cache(Controllers)
    outcomes = [Calm(cached_controllers(patient), dead) for dead in ("", *HOSTS)]
    recovering: set[World] = set()

    def check(faults: Faults, *controllers: Callable[[], Controller]) -> None:
        no_faults = Faults()
        for world in search(new_world(faults, len(controllers)), cached_controllers(*controllers)):
            start = world._replace(sent=(), faults=no_faults)  # `Calm` discards these two fields.
            if start not in recovering:
                for outcome in outcomes:
                    assert not outcome.ends_in(start), world
                recovering.add(start)

    return check


def in_words(faults: Faults) -> str:
    return "-".join(f"{name}{count}" for name, count in faults._asdict().items() if count)


@pytest.mark.parametrize(
    "faults",
    [
        Faults(lost_leases=1),
        Faults(keepers=1),
        Faults(guests=1, pools=1),
        Faults(orders=1),
        Faults(deletions=1),
        Faults(drains=1),
        Faults(migrations=1),
        Faults(migrations=1, copies=1),
        Faults(drains=1, pauses=1),
        Faults(migrations=1, pauses=1),
    ],
    ids=in_words,
)
def test_at_most_one_instance_writes_and_the_vm_recovers(faults: Faults, check_all_states) -> None:
    """Two controllers both believe that they are the leader."""
    check_all_states(faults, patient, impatient)


@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    "faults",
    [
        pytest.param(Faults(lost_leases=2), marks=DEEP),
        pytest.param(Faults(lost_leases=1, keepers=1), marks=DEEP),
        pytest.param(Faults(lost_leases=1, pools=1), marks=DEEP),
        pytest.param(Faults(lost_leases=1, orders=1), marks=DEEP),
        pytest.param(Faults(lost_leases=1, drains=1), marks=DEEP),
        Faults(drains=2),
        pytest.param(Faults(drains=1, keepers=1), marks=DEEP),
        Faults(drains=1, orders=1),
        Faults(migrations=2, copies=1),
        Faults(migrations=1, lost_leases=1),
        Faults(migrations=1, keepers=1),
        Faults(migrations=1, guests=1),
        Faults(migrations=1, pools=1),
        Faults(migrations=1, orders=1),
        pytest.param(Faults(lost_leases=1, pauses=2), marks=DEEP),
        Faults(conditions=2),
        Faults(conditions=1, copies=1),
    ],
    ids=in_words,
)
def test_one_controller_stays_safe_under_combined_faults(faults: Faults, check_all_states) -> None:
    check_all_states(faults, impatient)


def test_a_controller_that_uses_the_number_of_a_migration_again_is_caught() -> None:
    start = new_world(Faults(migrations=2, lost_leases=1), controllers=1)
    with pytest.raises(Violation, match=r"with memory that is older than its disk$"):
        for _ in search(start, Controllers(UsesNumbersOfMigrationsAgain)):
            pass


def test_a_controller_that_restarts_the_vm_of_a_recovered_host_is_caught() -> None:
    with pytest.raises(Violation, match=r"has recovered, but its VM is restarted$"):
        for _ in search(new_world(Faults(conditions=2), controllers=1), Controllers(IgnoresRecovery)):
            pass


def test_a_controller_that_forgets_drains_is_caught() -> None:
    with pytest.raises(Violation, match=r"is drained but gets generation 1$"):
        for _ in search(new_world(Faults(drains=1), controllers=1), Controllers(ForgetsDrains)):
            pass


@pytest.mark.parametrize("mutant", [TakesAnyExportForProof, UsesGenerationAgain, ComparesNothing])
def test_the_model_search_detects_each_planted_controller_bug(mutant: Callable[[], Mutant]) -> None:
    with pytest.raises(Violation, match=r"two copies can write|can still write"):
        for _ in search(new_world(Faults(lost_leases=1)), Controllers(mutant, mutant)):
            pass
