"""Making a schedule shorter that fails on real processes. Pure, but for the function that runs one.

Real processes are not deterministic: a schedule that fails may pass the next time. So each is run several times before
it counts as good, and what is said about it is how often it failed.
"""

from collections.abc import Callable, Iterable, Sequence

import msgspec

from plasmacloud.lab.scenarios.storm.schedule import PlannedFault, Schedule
from plasmacloud.verify.delta_debugging import fewest

RunOnce = Callable[[Schedule], bool]
"""Runs a schedule; whether it failed in the same way."""


class Tried(msgspec.Struct, frozen=True):
    """What came of one schedule."""

    schedule: Schedule
    runs: int
    failures: int

    def __str__(self) -> str:
        faults, rounds = len(self.schedule.faults), len(self.schedule.rounds)
        return (
            f"{faults} fault{'s' * (faults != 1)} in {rounds} round{'s' * (rounds != 1)}: "
            f"failed in {self.failures} of {self.runs} run{'s' * (self.runs != 1)}"
        )


def shrink(schedule: Schedule, run: RunOnce, attempts: int, tell: Callable[[Tried], None]) -> Tried | None:
    """The shortest schedule that was found to fail still, and how often it did; None when the whole one never failed.

    A candidate is taken as soon as it fails once, and given up after ``attempts`` runs without a failure. The one that
    is left is run ``attempts`` times more. ``tell`` hears of every candidate, and last of the result.
    """
    assert attempts > 0

    def try_out(candidate: Schedule) -> bool:
        if not candidate.faults:
            return False  # a run without a fault proves nothing
        failed, runs = False, 0
        while not failed and runs < attempts:
            failed = run(candidate)
            runs += 1
        tell(Tried(candidate, runs, int(failed)))
        return failed

    if not try_out(schedule):
        return None

    def fails(rounds: Sequence[tuple[PlannedFault, ...]]) -> bool:
        return try_out(schedule.with_faults(_all(rounds)))

    rounds = fewest(schedule.rounds, fails)
    shorter = schedule.with_faults(_all(rounds))
    shorter = shorter.with_faults(fewest(shorter.faults, lambda faults: try_out(shorter.with_faults(faults))))
    result = Tried(shorter, attempts, sum(run(shorter) for _ in range(attempts)))
    tell(result)
    return result


def _all(rounds: Iterable[Iterable[PlannedFault]]) -> list[PlannedFault]:
    return [fault for faults in rounds for fault in faults]
