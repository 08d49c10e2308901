"""The fault schedule, which is generated before a run begins.

The schedule is a plain list and each fault kind has its own random generator, so a run can be repeated with some faults
removed. `plasmacloud.sim.shrink` relies on this. A fault's target is derived from its ``pick`` value at injection time,
so the fault finds a target in any run.
"""

import random

import msgspec

from plasmacloud.sim.options import FaultKind, Options


class Fault(msgspec.Struct, frozen=True, kw_only=True):
    """A fault that starts at ``at_s`` and lasts ``for_s``.

    ``pick`` selects the target, and ``amount`` (0 to 1) sets the severity.
    """

    at_s: float
    kind: FaultKind
    for_s: float
    pick: int
    amount: float

    def describe(self) -> str:
        return f"{self.at_s:8.3f} s  {self.kind.value} for {self.for_s:.3f} s (pick {self.pick}, {self.amount:.3f})"


_LASTS_S: dict[FaultKind, float] = {
    FaultKind.KILL: 1.5,
    FaultKind.POWER: 3.0,
    FaultKind.POWER_ALL: 2.0,
    FaultKind.RESTART: 0.5,
    FaultKind.PAUSE: 1.5,
    FaultKind.PARTITION: 4.0,
    FaultKind.ONE_WAY: 3.0,
    FaultKind.SLOW_LINK: 6.0,
    FaultKind.SLOW_DISK: 5.0,
    FaultKind.FULL_DISK: 5.0,
    FaultKind.FULL_DISKS: 5.0,
    FaultKind.QUOTA: 5.0,
    FaultKind.FAILED_SYNC: 1.0,
    FaultKind.FAILED_READ: 2.0,
    FaultKind.AMNESIA: 1.0,
    FaultKind.TORN_WRITE: 6.0,
    FaultKind.AMBUSH: 8.0,
    FaultKind.ISOLATE_EACH_LEADER: 5.0,
    FaultKind.PARTITION_AFTER_RECONFIG: 12.0,
    FaultKind.SET_BACK: 6.0,
    FaultKind.KILL_LEADER_AFTER_COMMIT: 2.0,
}


_OFTEN_SHORT = frozenset({FaultKind.PAUSE, FaultKind.PARTITION, FaultKind.ONE_WAY})
"""Fault kinds that, half of the time, last only about as long as an election.

That is too short for connections to time out, so messages from the old term arrive in the new one.
"""
_SHORT_TIMEOUTS = 3.0


def is_short(fault: Fault) -> bool:
    """Return whether the fault lasts only about as long as an election."""
    return fault.kind in _OFTEN_SHORT and fault.amount < 0.5


def draw_schedule(options: Options) -> list[Fault]:
    """Generate the faults of a run, sorted by start time."""
    faults: list[Fault] = []
    for kind, gap_s in options.mean_gap_s.items():
        rng = random.Random(f"faults/{options.seed}/{kind.seed_key}")
        at_s = rng.expovariate(1.0 / gap_s)
        while at_s < options.fault_phase_s:
            for_s = min(rng.expovariate(1.0 / _LASTS_S.get(kind, 1.0)), 30.0)
            pick, amount = rng.getrandbits(16), rng.random()
            fault = Fault(at_s=at_s, kind=kind, for_s=for_s, pick=pick, amount=amount)
            if is_short(fault):
                for_s *= _SHORT_TIMEOUTS * options.election_timeout_s / _LASTS_S[kind]
                fault = msgspec.structs.replace(fault, for_s=for_s)
            faults.append(fault)
            at_s += rng.expovariate(1.0 / gap_s)
    faults.sort(key=lambda fault: (fault.at_s, fault.kind.seed_key))
    return faults
