"""The checks that only the zone suites have, as pure functions of the evidence."""

from collections.abc import Sequence
from itertools import pairwise

from plasmacloud.guests.ticker import Tick
from plasmacloud.lab.targets.vmc.zones.sites import ROOM_A, ROOM_B, ZonesSeen
from plasmacloud.verify.checks import Check, Verdict


def last_stay(printed: Sequence[Tick], boot: int) -> tuple[Tick, ...]:
    """Return the ticks of a VM's latest stay on a host. ``boot`` is the boot number that its disk showed then.

    A guest that arrives by live migration prints no boot line, so the console attributes its ticks to an earlier boot.
    The number matters, because a restarted guest would write a lost tick's counter again.
    """
    start = 0
    for index, (previous, tick) in enumerate(pairwise(printed), 1):
        if tick.boot != previous.boot or tick.counter != previous.counter + 1:
            start = index
    return tuple(Tick(tick.counter, max(tick.boot, boot)) for tick in printed[start:])


def check_zones(trials: Sequence[ZonesSeen]) -> list[Check]:
    """Check the placement of replicas, the cluster's own assessment during the fault, and the proof of the delay."""
    unspread = [
        f"trial {seen.trial}: {vm} had in-sync replicas in {', '.join(zones) or 'no zone'}"
        for seen in trials
        for vm, zones in seen.replica_zones.items()
        if set(zones) != {ROOM_A, ROOM_B}
    ]
    promised = [f"trial {seen.trial}: what-if said that {zone} may die" for seen in trials for zone in seen.dispensable]
    undelayed = [
        f"trial {seen.trial}: no frame between {pair} was delayed"
        for seen in trials
        for pair, frames in seen.delayed_frames.items()
        if not frames
    ]

    def check(name: str, expected: str, problems: list[str], bad: Verdict) -> Check:
        measured = f"{len(problems)} exceptions in {len(trials)} trials"
        return Check.of(name, problems, measured, expected, bad).needs(trials)

    return [
        check("zone-spread", "a replica in each room", unspread, Verdict.FAIL),
        check("zone-warning", "no further zone may die", promised, Verdict.FAIL),
        check("site-delay", "all sites are delayed", undelayed, Verdict.INCONCLUSIVE),
    ]
