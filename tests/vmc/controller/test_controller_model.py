"""Every order in which things can happen to one VM, with faults: never two copies, and in the end it runs.

`sim.vms` has the world and its steps. The search visits each state that can be reached, with the real controller; a
mutant of it must be caught.
"""

from collections import deque
from collections.abc import Callable, Iterator

import pytest

from plasmacloud.sim.vms.controllers import (
    ComparesNothing,
    ForgetsDrains,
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


class Found(Exception):
    """A broken promise, with the shortest way to it."""


def search(start: World, controllers: Controllers) -> Iterator[World]:
    """Each state that can be reached, the nearest first. Raises `Found`."""
    came_from: dict[World, tuple[World, str] | None] = {start: None}
    todo = deque([start])
    while todo:
        world = todo.popleft()
        yield world
        for name, after in steps(world, controllers):
            if problem := wrong_step(world, after):  # whoever else leads to the same world
                raise Found("\n".join([*_way(world, came_from), name, problem]))
            owner = read(after, OWNER, Owner)
            if after in came_from or (owner is not None and owner.generation > HIGHEST_GENERATION):
                continue
            came_from[after] = world, name
            if problem := wrong(after):
                raise Found("\n".join([*_way(after, came_from), problem]))
            todo.append(after)


def _way(world: World, came_from: dict[World, tuple[World, str] | None]) -> list[str]:
    way = []
    while step := came_from[world]:
        world = step[0]
        way.append(step[1])
    return way[::-1]


def everything_ends_well(faults: Faults, *controllers: Callable[[], Controller]) -> None:
    """Whatever has happened: when the faults are over it runs, also if one of the hosts never comes back."""
    outcomes = [Calm(Controllers(patient), dead) for dead in ("", *HOSTS)]
    for world in search(new_world(faults, len(controllers)), Controllers(*controllers)):
        for outcome in outcomes:
            assert not outcome.ends_in(world), world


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
def test_one_copy_at_most_and_in_the_end_the_vm_is_as_wanted(faults: Faults) -> None:
    """With two controllers that both believe that they lead."""
    everything_ends_well(faults, patient, impatient)


@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    "faults",
    [
        Faults(lost_leases=2),
        Faults(lost_leases=1, keepers=1),
        Faults(lost_leases=1, pools=1),
        Faults(lost_leases=1, orders=1),
        Faults(lost_leases=1, drains=1),
        Faults(drains=2),
        Faults(drains=1, keepers=1),
        Faults(drains=1, orders=1),
        Faults(migrations=2, copies=1),
        Faults(migrations=1, lost_leases=1),
        Faults(migrations=1, keepers=1),
        Faults(migrations=1, guests=1),
        Faults(migrations=1, pools=1),
        Faults(migrations=1, orders=1),
        Faults(lost_leases=1, pauses=2),
    ],
    ids=in_words,
)
def test_the_same_with_more_faults(faults: Faults) -> None:
    everything_ends_well(faults, impatient)


def test_a_controller_that_uses_the_number_of_a_migration_again_is_caught() -> None:
    start = new_world(Faults(migrations=2, lost_leases=1), controllers=1)
    with pytest.raises(Found, match=r"with memory that is older than its disk$"):
        for _ in search(start, Controllers(UsesNumbersOfMigrationsAgain)):
            pass


def test_a_controller_that_forgets_drains_is_caught() -> None:
    with pytest.raises(Found, match=r"is drained but gets generation 1$"):
        for _ in search(new_world(Faults(drains=1), controllers=1), Controllers(ForgetsDrains)):
            pass


@pytest.mark.parametrize("mutant", [TakesAnyExportForProof, UsesGenerationAgain, ComparesNothing])
def test_a_controller_with_a_mistake_is_caught(mutant: Callable[[], Mutant]) -> None:
    with pytest.raises(Found, match=r"two copies can write|can still write"):
        for _ in search(new_world(Faults(lost_leases=1)), Controllers(mutant, mutant)):
            pass
