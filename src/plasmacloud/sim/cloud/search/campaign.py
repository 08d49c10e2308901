"""Adds up the outcomes of many runs, chooses the next seeds, and reduces a failing plan."""

import itertools
import random
from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence

from msgspec.structs import replace

from plasmacloud.sim.cloud.search.plan import PROFILES, Plan, Step, goal_of_seed, plan_of_seed
from plasmacloud.sim.cloud.search.run import Outcome
from plasmacloud.sim.cloud.search.workers import Run
from plasmacloud.verify.delta_debugging import fewest

_MAX_REDUCTION_RUNS = 150
_UNSTEERED = 0.5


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
        self.failures: list[Outcome] = []
        self.known: defaultdict[str, list[Plan]] = defaultdict(list)

    def add(self, outcome: Outcome) -> None:
        totals = self.totals[outcome.plan.profile]
        totals.runs += 1
        totals.simulated_s += outcome.simulated_s
        totals.cpu_s += outcome.cpu_s
        totals.states.update(outcome.states.keys())
        if outcome.known:
            self.known[outcome.known].append(outcome.plan)
        elif outcome.rule:
            self.failures.append(outcome)

    def unreached(self, profile: str) -> list[str]:
        return [state for state in PROFILES[profile].rare_states if not self.totals[profile].states[state]]

    def steered_plans(self, first_seed: int) -> Iterator[Plan]:
        """Yield plans without end, so that all profiles get the same CPU time, and the rarest states the most runs.

        Steering only skips seeds, so the profile and the seed are still enough to replay a run.
        """
        seeds, rng = itertools.count(first_seed), random.Random(first_seed)
        while True:
            profile, seed = min(self.totals, key=lambda name: (self.totals[name].cpu_s, rng.random())), next(seeds)
            if (goals := list(PROFILES[profile].rare_states)) and rng.random() > _UNSTEERED:
                (goal,) = rng.choices(goals, [1 / (1 + self.totals[profile].states[each]) for each in goals])
                while goal_of_seed(profile, seed) != goal:
                    seed = next(seeds)
            yield plan_of_seed(profile, seed)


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
