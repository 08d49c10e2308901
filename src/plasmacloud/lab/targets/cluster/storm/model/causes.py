"""What has happened since the last audit that can justify a guest's restart or a full copy of a disk."""

import math
from collections.abc import Collection
from dataclasses import dataclass, field
from enum import Flag, auto
from typing import Final

LEASE_S: Final = 8
"""The cluster's setting for the longest interruption that must move nothing. The model demands half of it."""
_FORGIVEN_PER_S: Final = 0.1


class Harm(Flag):
    """What a fault does to a machine."""

    NONE = 0
    KILLS_GUESTS = auto()
    SILENCES_HOST = auto()
    SILENCES_STORAGE = auto()
    DAMAGES_STORAGE = auto()
    DROPS_CACHE = auto()
    ONLY_NETWORK = auto()
    """The machine itself stays healthy, so nothing gives evidence of its death."""
    SHARED = auto()
    """All machines are interrupted, and the last returns within the time that late hosts get."""
    SILENCES = SILENCES_HOST | SILENCES_STORAGE
    DISCONNECTS = SILENCES | ONLY_NETWORK
    POWER_CUT = KILLS_GUESTS | SILENCES | DROPS_CACHE


@dataclass
class Causes:
    """The faults and requests of one interval. VMs are identified by their UUIDs."""

    faults: list[tuple[Harm, Collection[str], float]] = field(default_factory=list)
    """The harm, the machines and the measured duration in seconds of each fault."""
    started: set[str] = field(default_factory=set)
    moved: set[str] = field(default_factory=set)
    starved: bool = False
    """Whether the computer may have been too slow for the cluster's timers, which is an interruption of its own."""
    restart_delay_s: float = 0
    spent_s: dict[str, float] = field(default_factory=dict)
    """How much of the restart delay each host may have used up before this interval."""

    def spent_after(self, elapsed_s: float) -> dict[str, float]:
        """Return `spent_s` for the next interval, given the length of this one."""
        forgiven_s = _FORGIVEN_PER_S * max(0, elapsed_s - self._seconds(Harm.SILENCES_HOST))
        spent_s = {host: max(0, before_s - forgiven_s) for host, before_s in self.spent_s.items()}
        for harm, machines, seconds in self.faults:
            # A shared outage is excused, and a host that has lost its guests returns as a new incarnation.
            if harm & Harm.SILENCES_HOST and not harm & (Harm.SHARED | Harm.KILLS_GUESTS):
                for host in machines:
                    spent_s[host] = min(self.restart_delay_s, spent_s.get(host, 0) + max(0, seconds - LEASE_S / 2))
        return spent_s

    def justify_restart(self, vm: str, hosts: Collection[str], stated_cause: str) -> bool:
        """Return whether a VM that was on these hosts had to restart. ``stated_cause`` is the cluster's reason."""
        if vm in self.started or self._seconds(Harm.KILLS_GUESTS, hosts):
            return True
        if stated_cause == "disk lost power":
            return bool(self._seconds(Harm.DROPS_CACHE | Harm.DAMAGES_STORAGE))
        if self.starved and stated_cause in ("host lost", "cut off from its disk"):
            return True
        # Faults on two machines can cost the store its quorum, and thereby every host its lease.
        return self._seconds(Harm.SILENCES_HOST, hosts if len(self.faults) < 2 else None) > self._harmless_s(hosts)

    def justify_copy(self, vm: str) -> bool:
        """Return whether a VM's disk had to be copied in full."""
        if vm in self.moved or self.starved or self._seconds(Harm.DAMAGES_STORAGE):
            return True
        return self._seconds(Harm.SILENCES_STORAGE) > LEASE_S / 2

    def _harmless_s(self, hosts: Collection[str]) -> float:
        """Return the longest silence of a host, in total, that must restart none of its guests."""
        silences = [harm for harm, _, _ in self.faults if harm & Harm.SILENCES_HOST]
        if not self.restart_delay_s or not all(harm & Harm.ONLY_NETWORK for harm in silences):
            return LEASE_S / 2
        if all(harm & Harm.SHARED for harm in silences):
            return math.inf
        spent_s = max((self.spent_s.get(host, 0) for host in hosts), default=0)
        return max(self.restart_delay_s - spent_s, LEASE_S / 2)

    def _seconds(self, harm: Harm, hosts: Collection[str] | None = None) -> float:
        return sum(
            seconds
            for kind, machines, seconds in self.faults
            if kind & harm and (hosts is None or {*hosts} & {*machines})
        )
