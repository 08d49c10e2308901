"""Shrinks a failing case to fewer faults that still violate the same rule.

This is delta debugging over the fault list. Runs are deterministic, so each candidate is tried once. Faults do not
share random numbers, but removing one still changes everything that follows, so the result is small but not necessarily
minimal.
"""

from collections.abc import Callable, Sequence

import msgspec

from plasmacloud.sim.case import Case
from plasmacloud.sim.schedule import Fault
from plasmacloud.sim.simulation import SimulationOutcome
from plasmacloud.verify.delta_debugging import fewest

Run = Callable[[Case], SimulationOutcome]

MAX_RUNS = 400
_MARGIN_S = 1.0


class Shrunk(msgspec.Struct, frozen=True):
    """The smallest failing case found, its outcome, and the number of runs that the search took."""

    case: Case
    outcome: SimulationOutcome
    runs: int


def shrink(case: Case, outcome: SimulationOutcome, run: Run, *, max_runs: int = MAX_RUNS) -> Shrunk:
    """Remove faults from ``case``, which failed with ``outcome``, while it still violates the same rule."""
    assert outcome.failed
    smaller = _Shrinker(case, outcome, run, max_runs)
    smaller.shorten()
    smaller.thin_out()
    return Shrunk(smaller.case, smaller.outcome, smaller.runs)


class _Shrinker:
    def __init__(self, case: Case, outcome: SimulationOutcome, run: Run, max_runs: int) -> None:
        self.case = case
        self.outcome = outcome
        self.runs = 0
        self._run = run
        self._max_runs = max_runs

    def _fails(self, case: Case) -> bool:
        """Run a candidate case, and keep it if it violates the same rule."""
        if self.runs >= self._max_runs:
            return False
        self.runs += 1
        outcome = self._run(case)
        if outcome.rule != self.outcome.rule:
            return False
        self.case, self.outcome = case, outcome
        return True

    def _with(self, faults: Sequence[Fault]) -> Case:
        return msgspec.structs.replace(self.case, faults=tuple(faults))

    def shorten(self) -> None:
        """Drop the faults after the failure, and try to end the fault phase earlier."""
        end_s = self.outcome.simulated_s
        faults = [fault for fault in self.case.faults if fault.at_s <= end_s]
        last_s = max((fault.at_s for fault in faults), default=0.0) + _MARGIN_S
        options = self.case.options
        if last_s < options.fault_phase_s:
            shorter = msgspec.structs.replace(options, fault_phase_s=last_s)
            if self._fails(Case(shorter, tuple(faults), self.case.about)):
                return
        self._fails(self._with(faults))

    def thin_out(self) -> None:
        """Try removing halves, then quarters, and so on down to single faults."""
        fewest(self.case.faults, lambda faults: self._fails(self._with(faults)))
