"""Seeded random walks through all models, with more faults than an exhaustive search can afford.

Any enabled step may come next. So messages can be delayed indefinitely, a crash can occur between any two steps, and a
host's clock may be so slow that it never notices that its lease has expired.
"""

import random
import re
from collections.abc import Callable, Iterable
from typing import Final, NamedTuple, TypeVar

from plasmacloud.control.reconciler import Reconciler
from plasmacloud.sim.vms import (
    controllers,
    grant_mutants,
    grants,
    ownership,
    pool_mutants,
    replication,
    verdicts,
)
from plasmacloud.sim.vms.layouts import LayoutWalk
from plasmacloud.sim.vms.restored_store import RestoredStore
from plasmacloud.vmc.storage.builtin.decisions.steps import next_step

W = TypeVar("W", ownership.World, replication.World)
_STEPS: Final = 300
_CALM_STEPS: Final = 2000
_LAYOUT_EVERY: Final = 10
"""Only every tenth seed runs a `LayoutWalk`, which costs several times as much as all the others."""

_OF_CONTROLLERS: Final[dict[str, Callable[[], Reconciler]]] = {
    re.sub(r"\B(?=[A-Z])", "-", each.__name__).lower(): each for each in controllers.Mutant.__subclasses__()
}
_OF_POOLS: Final = {each.__name__.replace("_", "-"): each for each, _ in pool_mutants.MUTANTS}
MUTANTS: Final = (*_OF_CONTROLLERS, *_OF_POOLS, *grant_mutants.MUTANTS)


class Walk(NamedTuple):
    """The steps of one walk, and the invariant that the last step violated, if any."""

    steps: list[str]
    problem: str = ""


def walks(seed: int, mutant: str = "") -> Iterable[Walk]:
    """Walk through each model once. With one of the `MUTANTS`, walk only through the model that it belongs to."""
    if not mutant or mutant in grant_mutants.MUTANTS:
        yield Walk(*grants.walk(random.Random(seed), grant_mutants.MUTANTS.get(mutant, grants.Rules())))
        if mutant:
            return
    if mutant not in _OF_POOLS:
        yield _of_ownership(random.Random(seed), _OF_CONTROLLERS.get(mutant))
    if mutant not in _OF_CONTROLLERS:
        for forwards_flushes in (False, True):  # the primaries of release 0.2.0, and today's
            yield _of_replication(random.Random(seed), _OF_POOLS.get(mutant, next_step), forwards_flushes)
    if not mutant:
        yield walk_with_lost_checksums(seed)
        yield walk_with_restore(seed)
        yield walk_with_verdicts(seed)
        if seed % _LAYOUT_EVERY == 0:
            layout = LayoutWalk(random.Random(seed))
            yield Walk(layout.steps, layout.run())


def _budget(world: W) -> object:
    return world.faults, getattr(world, "checksum_losses", 0)


class _Scheduler:
    """Gives each kind of step its own speed for a run, so that some steps nearly always come last."""

    def __init__(self, rng: random.Random) -> None:
        self._rng = rng
        self._speeds: dict[str, float] = {}
        self.steps: list[str] = []

    def choose(self, world: W, possible: Iterable[tuple[str, W]]) -> W:
        """Take one of the possible steps, or return the same world if there is none."""
        options = [(name, after) for name, after in possible if after != world]
        if not options:
            return world
        weights = [
            self._speeds.setdefault(name, self._rng.choice((1.0, 1.0, 0.03)))
            * (1.0 if _budget(after) == _budget(world) else 0.02)
            for name, after in options
        ]
        name, after = self._rng.choices(options, weights)[0]
        self.steps.append(name)
        return after


def _of_ownership(rng: random.Random, mutant: Callable[[], Reconciler] | None) -> Walk:
    faults = ownership.Faults(*(rng.choice((0, 2, 6)) for _ in ownership.Faults._fields))
    world = ownership.new_world(faults._replace(deletions=int(rng.random() < 0.1)))
    second = rng.choice((controllers.patient, controllers.impatient))
    if rng.random() < 0.3:  # Few migrations get far when all other faults are enabled.
        world, second = ownership.new_world(ownership.Faults(migrations=30, lost_leases=10)), controllers.patient
    elif rng.random() < 0.2:  # The same holds for evacuations.
        world = ownership.new_world(ownership.Faults(conditions=60, copies=5, guests=5))
    deciding, scheduler = ownership.Controllers(mutant or controllers.patient, mutant or second), _Scheduler(rng)
    for _ in range(_STEPS):
        before, world = world, scheduler.choose(world, ownership.steps(world, deciding))
        if problem := ownership.wrong_step(before, world) or ownership.wrong(world):
            return Walk(scheduler.steps, problem)
        if world is before:
            break
    dead = rng.choice(("", *ownership.HOSTS))
    end = "the faults end" + f", and {dead} is permanently lost" * bool(dead)
    return Walk([*scheduler.steps, end], ownership.Calm(deciding, dead).ends_in(world))


def _of_replication(rng: random.Random, decide: replication.Decide, forwards_flushes: bool, losses: int = 0) -> Walk:
    faults, drains = rng.randint(2, 8), rng.choice((0, 2))
    servers, replicas = rng.choice(((2, 2), (3, 2), (3, 3))) if forwards_flushes else (2, 2)
    world = replication.first_world(
        faults=faults, moves=1, drains=drains, forwards_flushes=forwards_flushes, servers=servers, replicas=replicas
    )._replace(checksum_losses=losses)
    scheduler, writes_from = _Scheduler(rng), rng.randrange(60)  # Early writes would reach every replica.
    for step in range(_CALM_STEPS):
        before, options = world, list(replication.successors(world, decide))
        allowed = [each for each in options if step >= writes_from or each[1].written == world.written]
        world = scheduler.choose(world, allowed or options)
        if world is before:
            return Walk(scheduler.steps, replication.missing_at_rest(world, decide))
        if problem := replication.wrong(before, scheduler.steps[-1], world):
            return Walk(scheduler.steps, problem)
    return Walk(scheduler.steps, "the replicas never converge")


def walk_with_lost_checksums(seed: int, decide: replication.Decide = next_step) -> Walk:
    return _of_replication(random.Random(seed), decide, True, losses=1 + seed % 4)


def walk_with_restore(seed: int, decide: replication.Decide = next_step) -> Walk:
    """Walk through the model in which the store is restored."""
    rng = random.Random(seed)
    servers, replicas = rng.choice(((2, 2), (3, 2), (3, 3)))
    world = replication.first_world(faults=rng.randint(1, 4), moves=0, servers=servers, replicas=replicas)
    # With three servers, a replica that has missed a change of members may not know for which peer to wait.
    model, scheduler = RestoredStore(world, awaits_peers=servers == 2 and rng.random() < 0.5), _Scheduler(rng)
    restore_at, writes_from = rng.randrange(1, 60), rng.randrange(20)
    for step in range(_CALM_STEPS):
        before, options = world, list(model.successors(world, decide))
        if not model.is_restored(world):  # The restore is the last option. Early writes would reach every replica.
            others = [each for each in options[:-1] if step >= writes_from or each[1].written == world.written]
            options = others if others and step < restore_at else options[-1:]
        world = scheduler.choose(world, options)
        if world is before:
            return Walk(scheduler.steps, model.missing_at_rest(world, decide))
        if problem := model.wrong_state(world) or model.wrong_step(before, scheduler.steps[-1], world):
            return Walk(scheduler.steps, problem)
    return Walk(scheduler.steps, "the replicas never converge")


def walk_with_verdicts(seed: int, decide: replication.Decide = next_step) -> Walk:
    """Walk through the model in which the user changes volumes, and servers act on arbitrary verdicts."""
    rng = random.Random(seed)
    servers, replicas = rng.choice(((2, 2), (3, 2), (3, 3)))
    first = replication.first_world(
        faults=rng.randint(2, 6), moves=1, drains=rng.randrange(2), servers=servers, replicas=replicas
    )
    requests = frozenset(rng.sample((replication.VOLUME, replication.ROLLBACK), rng.randrange(3)))
    combinations = [tuple(rng.sample(list(verdicts.Verdict), size)) for size in (1, 2, 3, 5)]
    world, scheduler = first._replace(verdicts=4, requests=requests), _Scheduler(rng)
    writes_from = rng.randrange(60)  # Early writes would reach every replica.
    for step in range(_CALM_STEPS):
        before, options = world, list(verdicts.successors(world, decide, combinations))
        allowed = [each for each in options if step >= writes_from or each[1].written == world.written]
        if step % 8:  # A handover is nearly always possible, and would use up the verdicts before any fault.
            allowed = [(name, it) for name, it in allowed if it.verdicts == world.verdicts or it.store == world.store]
        world = scheduler.choose(world, allowed or options)
        if world is before:
            return Walk(scheduler.steps, verdicts.missing_at_rest(world, decide))
        if problem := verdicts.wrong_state(world) or verdicts.wrong_step(before, scheduler.steps[-1], world):
            return Walk(scheduler.steps, problem)
    return Walk(scheduler.steps, "the replicas never converge")
