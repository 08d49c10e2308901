"""Decides the next automatic change to the store's membership. It does no I/O and keeps no state.

The store has three members, and five from seven machines. These rules keep the automation harmless:

- A silent member keeps its seat until the operator removes it.
- One change runs at a time, and a new member votes only once it has caught up.
- The cluster releases only members that it has chosen itself, and only while all members are ready.
- A member moves to another zone by an addition and then a release, so the store never shrinks below its size. Each
  move reduces the number of pairs that share a zone, so the moves end.
"""

from collections.abc import Collection, Mapping, Sequence
from typing import Final, NamedTuple

from plasmacloud.base.zones import crowding, spread_gain
from plasmacloud.cluster.join.admission import STORE, STORES
from plasmacloud.cluster.records import MachineRecord, Seat

LARGE_CLUSTER: Final = 7
LARGE_STORE: Final = 5
START_NS: Final = 120 * 10**9
"""The time for a new member to appear as a learner. Catching up has no limit. A wrong clock costs a needless change."""


class Change(NamedTuple):
    machine: str
    seat: Seat


class Membership(NamedTuple):
    """The cluster's machines and zones, and the names of the store's members."""

    machines: Mapping[str, MachineRecord]
    zones: Mapping[str, str]
    voters: Sequence[str]
    learners: Sequence[str] = ()

    @property
    def wanted(self) -> int:
        """The number of members to aim for. A small cluster that was set up with a single member keeps it."""
        if len(self.machines) >= LARGE_CLUSTER or len(self.voters) >= LARGE_STORE:
            return LARGE_STORE
        return STORES if len(self.voters) > 1 else 1


def next_change(now: Membership, ready: Collection[str], now_ns: int) -> Change | None:
    """Return the change to make, if any. ``ready`` names the machines on which every role is ready."""
    members, is_waiting = {*now.voters, *now.learners}, bool(now.learners)
    for name, machine in now.machines.items():
        unfinished = machine.seat if machine.store is not None and not machine.store.done else None
        if name in members:
            if unfinished is not None and not unfinished.is_member:
                return Change(name, unfinished)
        elif STORE in machine.roles and abs(now_ns - (machine.store or machine).since_ns) < START_NS:
            is_waiting = True
        elif unfinished is Seat.CHOSEN:
            return Change(name, Seat.FAILED)
    return None if is_waiting else _resize_or_move(now, ready)


def _resize_or_move(now: Membership, ready: Collection[str]) -> Change | None:
    def zone(name: str) -> str:
        return now.zones.get(name, "")

    def neighbours(name: str) -> int:
        return crowding(zone(name), (zone(voter) for voter in now.voters if voter != name))

    def preference(machine: MachineRecord) -> tuple[int, int, str]:
        failed_ns = machine.store.since_ns if machine.store and machine.seat is Seat.FAILED else -1
        return failed_ns, neighbours(machine.name), machine.name

    free = [it for it in now.machines.values() if it.name in ready and it.name not in now.voters and _is_eligible(it)]
    best = min(free, key=preference, default=None)
    if len(now.voters) < now.wanted:
        # A second or fourth member tolerates no further failure, so it is added only if another can follow.
        is_useful = len(free) > 1 or len(now.voters) % 2 == 0
        return Change(best.name, Seat.CHOSEN) if best is not None and is_useful else None
    chosen = [name for name, it in now.machines.items() if name in now.voters and it.seat is Seat.CHOSEN]
    if not chosen or not all(voter in ready for voter in now.voters):
        return None
    worst = max(chosen, key=lambda name: (neighbours(name), name))
    if len(now.voters) > now.wanted:
        return Change(worst, Seat.RELEASED)
    if best is None or best.seat is Seat.FAILED or not zone(best.name):
        return None
    gain = spread_gain(zone(worst), zone(best.name), (zone(voter) for voter in now.voters if voter != worst))
    return Change(best.name, Seat.CHOSEN) if gain > 0 else None


def _is_eligible(machine: MachineRecord) -> bool:
    is_settled = machine.store is None or machine.store.done
    return is_settled and STORE not in machine.roles and machine.seat is not Seat.REMOVED and not machine.witness
