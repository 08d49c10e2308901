"""Decides when each disk is copied between servers, and estimates when that ends. Time is an argument.

A *repair* restores a missing replica, and its primary schedules it alone. A *move* replaces a working replica, and all
servers order the moves from the same records. If they disagree, a copy only begins early or late.
"""

from collections import Counter, defaultdict
from collections.abc import Iterable
from typing import Final, NamedTuple

from plasmacloud.vmc.model.space_ledger import SpaceLedger
from plasmacloud.vmc.model.storage_records import Copies
from plasmacloud.vmc.storage.shared.disks.placement import Placement

REPAIRS_AT_ONCE: Final = 8
"""The limit for each sender. One copy uses about one core, so it takes several to fill a fast link."""
_REPAIRS_BESIDE_IMPORTANT: Final = 2
_MOVES_AT_ONCE: Final = 4
"""The limit on the moves that a server sends or receives."""
TURN_S: Final = 10.0
"""How long a disk that does not use its turn can hold up the others."""


class _Repair(NamedTuple):
    urgency: int  # the negated priority, so that the most important VM sorts first
    is_waiting: bool
    size_bytes: int
    disk: str


class RepairQueue:
    """The repairs of one primary. Only those that run or could begin now are listed, so a failing one blocks none."""

    def __init__(self) -> None:
        self._repairs: dict[str, tuple[_Repair, float]] = {}

    @property
    def waiting(self) -> list[str]:
        return [disk for disk, (repair, _) in self._repairs.items() if repair.is_waiting]

    def admits(self, copies: Copies, priority: int, now: float) -> bool:
        """List a repair for `TURN_S`, and return whether it may run. It never waits for a less important VM."""
        own = _Repair(-priority, not copies.joining, copies.total_bytes, copies.disk)
        self._repairs = {disk: each for disk, each in self._repairs.items() if now < each[1]}
        self._repairs[own.disk] = own, now + TURN_S
        ahead = [repair.urgency for repair, _ in self._repairs.values() if repair < own]
        equals = ahead.count(own.urgency)
        has_room = len(ahead) < REPAIRS_AT_ONCE and (equals == len(ahead) or equals < _REPAIRS_BESIDE_IMPORTANT)
        return has_room or not own.is_waiting

    def withdraw(self, disk: str) -> None:
        self._repairs.pop(disk, None)


class MoveQueue:
    """The moves of one pool. A move that fails, or does not begin, goes to the back of the queue."""

    def __init__(self, pool: str) -> None:
        self._pool = pool
        self._turn_ends: dict[str, float] = {}
        self._passed_at: dict[str, float] = {}

    def turns(self, placement: Placement, now: float) -> set[str]:
        """Return the disks that may move now: one for each pair of servers, unless either is busy with a repair."""
        disks = placement.places.of(self._pool) if self._pool in placement.inventory.pools else {}
        misplaced = [copies for copies in disks.values() if placement.is_misplaced(copies)]
        turns = {it.disk for it in misplaced if it.joining or len(it.complete) > placement.wanted(it.vm)}
        passed = self._passed_at | {disk: now for disk, ends in self._turn_ends.items() if now >= ends}
        self._passed_at = {it.disk: passed.get(it.disk, 0.0) for it in misplaced}
        running = [it for it in disks.values() if it.joining and {it.server, it.joining} <= placement.machines.keys()]
        pairs, load = {(it.server, it.joining) for it in running}, Counter[str]()
        for each in running:
            load.update(dict.fromkeys((each.server, each.joining), 1 if each.disk in turns else _MOVES_AT_ONCE))
        turn_ends = dict.fromkeys(turns, now)
        targets = set()  # Placement counts a move's space only once it runs, so moves to one server begin in turn.
        for each in sorted(misplaced, key=lambda it: (self._passed_at[it.disk], -priority_of(placement, it), it.disk)):
            best = placement.order(each.vm)[: placement.wanted(each.vm)]
            target = next((name for name in best if name not in each.complete), best[0])
            pair = each.server, target
            is_free = target not in targets and pair not in pairs and all(load[it] < _MOVES_AT_ONCE for it in pair)
            if is_free and each.disk not in turns:
                ends = self._turn_ends.get(each.disk, now)
                turn_ends[each.disk] = ends if now < ends else now + TURN_S
                targets.add(target)
                load.update(pair)
        self._turn_ends = turn_ends
        return set(turn_ends)


def priority_of(placement: Placement, copies: Copies) -> int:
    vm = placement.inventory.vms.get(copies.vm)
    return vm.spec.priority if vm and vm.spec else 0


def repair_time_s(placement: Placement, disks: Iterable[Copies]) -> int | None:
    """Estimate when each of these disks will have gained a replica, or return None if a primary reports no rate yet.

    A waiting disk counts with all its data or, if an outdated replica is online, like the largest running resync.
    """
    places, by_primary, times = placement.places, defaultdict[str, list[Copies]](list), []
    space = SpaceLedger(places.servers)
    for copies in disks:
        by_primary[copies.server].append(copies)
    for own in by_primary.values():
        running = {it.disk: resync for it in own if (resync := places.resync(it)) and resync.left_s}
        left = [(it.total_bytes - it.done_bytes, it.left_s or 1) for it in running.values()]
        if not (rate := sum(size / seconds for size, seconds in left)):
            return None
        left_bytes, largest = sum(size for size, _ in left), max(it.total_bytes for it in running.values())
        for copies in own:
            if copies.disk not in running:
                has_outdated = any(name in places.servers and name not in copies.complete for name in copies.holders)
                left_bytes += min(space.size(copies), largest) if has_outdated else space.size(copies)
        times.append(max(round(left_bytes / rate), *(seconds for _, seconds in left)))
    return max(times, default=None)
