"""Minimization of a fault schedule that fails on real processes. All I/O is in the callbacks.

Real processes are not deterministic, so a failing schedule may pass the next time. Each candidate is therefore run
several times before it counts as passing, and results report how often it failed.

Whole rounds are removed first and single faults afterwards, for as long as a check that failed before still fails.
Every attempt forms a new cluster, and the search can be interrupted at any time.
"""

from collections.abc import Callable, Iterable, Sequence
from typing import Any

import msgspec

from plasmacloud.base.units import counted
from plasmacloud.lab.scenarios.storm.schedule import AnySchedule, Schedule
from plasmacloud.verify.delta_debugging import fewest

RunOnce = Callable[[AnySchedule], bool]
"""A callback that runs a schedule and returns whether it reproduced the failure."""


class CandidateResult(msgspec.Struct, frozen=True):
    """The result of running one candidate schedule."""

    schedule: AnySchedule
    runs: int
    failures: int

    def __str__(self) -> str:
        faults, rounds = len(self.schedule.faults), len(self.schedule.rounds)
        noun = "fault" if isinstance(self.schedule, Schedule) else "step"
        return (
            f"{counted(faults, noun)} in {counted(rounds, 'round')}: "
            f"failed in {self.failures} of {counted(self.runs, 'run')}"
        )


def shrink(
    schedule: AnySchedule, run: RunOnce, attempts: int, tell: Callable[[CandidateResult], None]
) -> CandidateResult | None:
    """Return the shortest failing schedule found and its failure count, or None if the full schedule never failed.

    A candidate is accepted as soon as it fails once, and rejected after ``attempts`` runs without a failure. The final
    schedule is run ``attempts`` more times. ``tell`` is called for every candidate and for the final result.
    """
    assert attempts > 0

    def try_out(candidate: AnySchedule) -> bool:
        if not candidate.faults:
            return False  # a run without a fault proves nothing
        failed, runs = False, 0
        while not failed and runs < attempts:
            failed = run(candidate)
            runs += 1
        tell(CandidateResult(candidate, runs, int(failed)))
        return failed

    if not try_out(schedule):
        return None

    def fails(rounds: Sequence[tuple[Any, ...]]) -> bool:
        return try_out(schedule.with_faults(_all(rounds)))

    rounds = fewest(schedule.rounds, fails)
    shorter = schedule.with_faults(_all(rounds))
    shorter = shorter.with_faults(fewest(shorter.faults, lambda faults: try_out(shorter.with_faults(faults))))
    result = CandidateResult(shorter, attempts, sum(run(shorter) for _ in range(attempts)))
    tell(result)
    return result


def _all(rounds: Iterable[Iterable[Any]]) -> list[Any]:
    return [fault for faults in rounds for fault in faults]
