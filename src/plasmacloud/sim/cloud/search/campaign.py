"""Adds up the outcomes of many runs, chooses the next seeds, and reduces a failing plan."""

import functools
import itertools
import math
import random
from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence

from msgspec.structs import replace

from plasmacloud.sim.cloud.search.coverage import Coverage, Line
from plasmacloud.sim.cloud.search.plan import Plan, Step, plan_of_seed
from plasmacloud.sim.cloud.search.run import Outcome
from plasmacloud.sim.cloud.search.workers import Run
from plasmacloud.verify.delta_debugging import fewest

_MAX_REDUCTION_RUNS = 150
_UNSTEERED = 0.5
_CANDIDATES = 100


class Totals:
    """The results of one profile. ``states`` counts the runs that have reached each state."""

    def __init__(self) -> None:
        self.runs = 0
        self.simulated_s = self.cpu_s = 0.0
        self.states = Counter[str]()

    @property
    def hours_per_cpu_minute(self) -> float:
        return self.simulated_s / 60 / self.cpu_s if self.cpu_s else 0.0


class Campaign:
    """A search in some profiles."""

    def __init__(self, profiles: Sequence[str]) -> None:
        self.totals = {profile: Totals() for profile in profiles}
        self.coverage = Coverage()
        self._pioneers: defaultdict[str, list[tuple[Plan, list[Line]]]] = defaultdict(list)
        """By profile: the plans that were the first to reach some lines, with those lines."""
        self.failures: list[Outcome] = []
        self.known: defaultdict[str, list[Plan]] = defaultdict(list)

    def add(self, outcome: Outcome) -> None:
        totals = self.totals[outcome.plan.profile]
        totals.runs += 1
        totals.simulated_s += outcome.simulated_s
        totals.cpu_s += outcome.cpu_s
        totals.states.update(outcome.states.keys())
        if new_lines := self.coverage.add(outcome.reached):
            self._pioneers[outcome.plan.profile].append((outcome.plan, new_lines))
        if outcome.known:
            self.known[outcome.known].append(outcome.plan)
        elif outcome.rule:
            self.failures.append(outcome)

    def steered_plans(self, first_seed: int) -> Iterator[Plan]:
        """Yield plans without end, so that all profiles get the same CPU time, and the rarest code the most runs.

        Half of the plans resemble one that has reached a line which few others have. Steering only skips seeds, so the
        profile and the seed are still enough to replay a run.
        """
        seeds, rng = itertools.count(first_seed), random.Random(first_seed)
        while True:
            profile = min(self.totals, key=lambda name: (self.totals[name].cpu_s, rng.random()))
            if (pioneers := self._pioneers[profile][:]) and rng.random() > _UNSTEERED:
                rarities = [min(map(self.coverage.runs.__getitem__, lines)) ** -2 for _, lines in pioneers]
                ((model, _),) = rng.choices(pioneers, rarities)
                candidates = [plan_of_seed(profile, seed) for seed in itertools.islice(seeds, _CANDIDATES)]
                yield max(candidates, key=functools.partial(_resemblance, model))
            else:
                yield plan_of_seed(profile, next(seeds))


def _resemblance(one: Plan, other: Plan) -> float:
    """Return how alike the shares of the kinds of step are in two plans, from 0 to 1."""
    ours, theirs = (Counter(step.kind for step in plan.steps) for plan in (one, other))
    return sum(math.sqrt(ours[kind] * theirs[kind] / ours.total() / theirs.total()) for kind in ours & theirs)


def reduce(failure: Outcome, run: Run) -> Outcome:
    """Remove steps for as long as the same rule is broken, and return the outcome of the shortest such plan."""
    shortest, runs = failure, itertools.count()

    def still_fails(steps: Sequence[Step]) -> bool:
        nonlocal shortest
        if next(runs) >= _MAX_REDUCTION_RUNS:
            return False
        outcome = run(replace(failure.plan, steps=tuple(steps)))
        if (outcome.rule, outcome.known) == (failure.rule, failure.known):
            shortest = outcome
        return shortest is outcome

    still_fails(failure.plan.steps[: len(failure.steps)])
    fewest(shortest.plan.steps, still_fails)
    return shortest
