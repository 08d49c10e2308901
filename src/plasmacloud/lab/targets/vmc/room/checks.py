"""The checks of the server room's faults, as pure functions of the evidence."""

from collections.abc import Sequence
from itertools import pairwise
from typing import Final

from plasmacloud.lab.engine.checks import Case, check_longest
from plasmacloud.lab.targets.vmc.failovers import Evidence, boot_of
from plasmacloud.lab.targets.vmc.observations import Interruption
from plasmacloud.verify.checks import Check

_STALL_NS: Final = 10**9
"""A ticker that writes nothing for this long has stalled. It normally writes 18 times a second."""


def check_no_restart(case: Case, evidence: Evidence) -> Check:
    """Check that no guest booted between a fault and the next one, or the end of the run."""
    problems, continued, guests = [], 0, 0
    for index, now in enumerate(evidence.situations, 1):
        end_ns = evidence.situations[index].at_ns if index < len(evidence.situations) else None
        for vm, before in now.vms.items():
            ticks = (tick for tick in evidence.ticks.get(vm, ()) if tick.return_ns > now.at_ns)
            boots = {boot_of(tick) for tick in ticks if end_ns is None or tick.return_ns <= end_ns}
            guests += 1
            continued += boots == {before.boot}
            if boots - {before.boot}:
                problems.append(f"trial {now.trial}: {vm} on {before.host} was restarted")
    check = Check.of("no-restart", problems, f"{continued} of {guests} guests kept their boot", "no restart")
    return check.needs(0 < continued == guests)


def resumed_ms(written_ns: Sequence[int], outage: Interruption, closed_ns: int, limit_ms: float) -> float | None:
    """Return the time from the network's return until a guest wrote steadily, or None if it never did.

    A single write proves little, so any stall counts that begins before the limit has passed.
    """
    moments = [outage.began_ns, *(at_ns for at_ns in written_ns if outage.began_ns < at_ns < closed_ns), closed_ns]
    latest_ns = outage.ended_ns + limit_ms * 1e6
    ends = [end for begin, end in pairwise(moments) if end - begin > _STALL_NS and begin < latest_ns]
    return None if closed_ns in ends else (max([*ends, outage.ended_ns]) - outage.ended_ns) / 1e6


def resumption_times(case: Case, evidence: Evidence, outages: Sequence[Interruption]) -> dict[int, float | None]:
    """Return the `resumed_ms` of the slowest guest in each finished trial."""
    closed = {trial.number: trial.closed_ns for trial in case.trials}
    written = [[tick.return_ns for tick in ticks] for ticks in evidence.ticks.values()]
    slowest: dict[int, float | None] = {}
    for outage in outages:
        if closed_ns := closed.get(outage.trial):
            times = [resumed_ms(each, outage, closed_ns, case.plan.threshold("writing_max_ms")) for each in written]
            known = [ms for ms in times if ms is not None]
            slowest[outage.trial] = max(known) if known and len(known) == len(times) else None
    return slowest


def check_writing_again(case: Case, times: dict[int, float | None]) -> Check:
    """Check that all guests wrote again soon after the network's return."""
    known = [(trial, ms) for trial, ms in times.items() if ms is not None]
    never = [trial for trial, ms in times.items() if ms is None]
    return check_longest("writing-again", known, never, case.plan.threshold("writing_max_ms"))


def other_stalls_ms(case: Case, evidence: Evidence) -> list[tuple[int, float]]:
    """Return, for each finished trial, the longest time without a tick among the guests of the other hosts."""
    closed = {trial.number: trial.closed_ns for trial in case.trials}
    stalls = []
    for now in evidence.situations:
        others = [vm for vm, before in now.vms.items() if not now.hits(before.host)]
        if others and (end_ns := closed.get(now.trial)):
            written = ([op.return_ns for op in evidence.ticks.get(vm, ())] for vm in others)
            moments = ([now.at_ns, *(at for at in each if now.at_ns < at < end_ns), end_ns] for each in written)
            stalls.append((now.trial, max(end - begin for each in moments for begin, end in pairwise(each)) / 1e6))
    return stalls


def check_other_stalls(case: Case, evidence: Evidence) -> Check:
    """Check that the guests of the other hosts did not have to wait for the restart delay."""
    return check_longest("others-stall", other_stalls_ms(case, evidence), [], case.plan.threshold("others_max_ms"))
