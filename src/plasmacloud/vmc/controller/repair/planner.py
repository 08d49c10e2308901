"""Finds the next live migration that improves the layout of the VMs. No I/O.

Automatic repair, the return of VMs after a reboot, `plasma host balance` and the advice of `plasma status` all ask this
planner. Layouts are ordered by the measures of `Goal`, compared in that order. Every move lowers one measure and raises
none before it, whichever goals its caller pursues. There are finitely many layouts, so moves cease when nothing else
changes, and no caller undoes the moves of another.

Failover capacity may take several moves (`sequences`), which lower its measure only as a whole. The caller therefore
passes `PlannedMove.then` to its next search. For the other goals, the search tries single moves.
"""

import functools
from collections.abc import Iterator
from enum import Enum, auto
from typing import Final

import msgspec
from msgspec.structs import replace

from plasmacloud.vmc.controller.placement import fullness
from plasmacloud.vmc.controller.repair.layout import Guest, Layout, Moves, Steps, complete
from plasmacloud.vmc.controller.repair.sequences import Rearrangement
from plasmacloud.vmc.model.inventory import Inventory

TOLERANCE: Final = 0.1
"""Hosts whose loads differ by no more than this are considered balanced."""
_QUICK_LAYOUTS: Final = 100
"""A search for failover capacity that needs more layouts comes after the other goals, because it may be hopeless."""


class Goal(Enum):
    """What a move reduces, the most important first."""

    REQUIREMENT = auto()  # the VMs outside their required hosts
    FAILOVER = auto()  # the VMs without failover capacity, from the highest priority down
    SPREAD = auto()  # the pairs of an anti-affinity group that share a host, and then those that share a zone
    PREFERENCE = auto()  # the VMs outside their preferred hosts
    RETURN = auto()  # the VMs that a host's stop has displaced
    BALANCE = auto()  # the hosts' loads, from the highest down


class Scope(msgspec.Struct, frozen=True, kw_only=True):
    """The moves that a caller wants."""

    goals: frozenset[Goal] = frozenset(Goal)
    excluded: frozenset[str] = frozenset()
    """The VMs that do not move."""
    avoided: frozenset[str] = frozenset()
    """The hosts that are not targets."""
    unattended: bool = False
    """If set, balancing makes no disk follow its VM, and a doubtful host gets only its own VMs back.

    A host is doubtful if it is on probation, or if its next drain would have to restart the guest.
    """
    pending: Moves = ()
    """The rest of a sequence that has begun. It is continued if it still helps."""
    work_limit: int = 400_000
    """A goal is given up after this much simulation, in the units of `Steps`."""


class PlannedMove(msgspec.Struct, frozen=True, kw_only=True):
    """A migration, with the load of both hosts before it. ``why`` names no other VM, because the VM's users see it."""

    vm: str
    source: str
    target: str
    source_full: float
    target_full: float
    goal: Goal = Goal.BALANCE
    why: str = ""
    then: Moves = ()

    @property
    def throttle(self) -> bool:
        """Whether the move is important enough to slow a busy guest down."""
        return self.goal in (Goal.REQUIREMENT, Goal.FAILOVER)


def search(layout: Layout, scope: Scope) -> Steps[PlannedMove | None]:
    """Return a move for the most important goal that has one."""
    unprotected: dict[str, int] | None = None
    quick_limit = min(scope.work_limit, _QUICK_LAYOUTS * len(layout.guests))
    for goal in (each for each in Goal if each in scope.goals):
        if goal is Goal.FAILOVER:
            unprotected = yield from layout.unprotected()
            if move := (yield from _restore_failover(layout, scope, unprotected, quick_limit)):
                return move
            continue
        work, rejected = 0, set[bytes]()
        for guest, target in _candidates(layout, goal, scope):
            yield 1
            if not (_is_useful(layout, goal, guest, target) and _has_capacity(layout, guest, target)):
                continue
            if not _is_allowed(layout, goal, scope, guest, guest.host, target):
                continue
            if (shape := _shape(guest, target)) in rejected:
                continue
            if unprotected is None:
                unprotected = yield from layout.unprotected()
            is_safe, spent = yield from _metered(_protects(layout, goal, guest, target, unprotected))
            if is_safe:
                return _describe(layout, goal, guest, target)
            rejected.add(shape)
            if (work := work + spent) > scope.work_limit:
                break
    if Goal.FAILOVER in scope.goals and unprotected and quick_limit < scope.work_limit:
        return (yield from _restore_failover(layout, scope, unprotected, scope.work_limit))
    return None


def find_move(inventory: Inventory, scope: Scope) -> PlannedMove | None:
    """Run `search` to its end."""
    return complete(search(Layout(inventory), scope))


def _restore_failover(
    layout: Layout, scope: Scope, before: dict[str, int], work_limit: int
) -> Steps[PlannedMove | None]:
    """Return a sequence after which more VMs are protected, as judged by the placement that a real failover uses."""

    def helps(moves: Moves) -> Steps[bool]:
        after = yield from layout.after(moves).unprotected()
        return sorted(after.values(), reverse=True) < sorted(before.values(), reverse=True)

    if not before:
        return None
    movable = {name: guest for name, guest in layout.guests.items() if name not in scope.excluded}
    options = Rearrangement(layout, movable, functools.partial(_is_allowed, layout, Goal.FAILOVER, scope))
    if not ((moves := options.remainder(scope.pending)) and (yield from helps(moves))):
        moves = yield from options.protect(work_limit, helps)
    if not moves:
        return None
    return replace(_describe(layout, Goal.FAILOVER, layout.guests[moves[0][0]], moves[0][1]), then=moves[1:])


def after_move(inventory: Inventory, move: PlannedMove) -> Inventory:
    """Return the inventory as it will be when the VM runs on its target."""
    vm, lease = inventory.vms[move.vm], inventory.hosts[move.target].lease
    assert vm.owner is not None
    assert lease is not None, "a host with capacity has a lease"
    home = "" if vm.owner.returns_to == move.target else vm.owner.returns_to
    owner = replace(vm.owner, host=move.target, incarnation=lease.incarnation, returns_to=home)
    return replace(inventory, vms=inventory.vms | {move.vm: replace(vm, owner=owner)})


def _candidates(layout: Layout, goal: Goal, scope: Scope) -> Iterator[tuple[Guest, str]]:
    """Yield guests and targets, the most desirable first."""
    load = {name: fullness(host) for name, host in layout.hosts.items() if not host.closed}
    targets = sorted(load, key=lambda name: (load[name], name))
    guests = [it for it in layout.guests.values() if it.name not in scope.excluded and _may_help(layout, goal, it)]
    if goal is Goal.BALANCE:  # A migration costs as much as the guest has memory.
        for guest in sorted(
            guests, key=lambda it: (-load[it.host], it.reserved.memory_mib, it.demand.priority, -it.reserved.cpus)
        ):
            yield from ((guest, target) for target in targets if load[guest.host] - load[target] > TOLERANCE)
    elif goal is Goal.RETURN:
        yield from ((guest, guest.demand.home) for guest in sorted(guests, key=lambda it: -it.demand.priority))
    else:  # A displaced VM has to move anyway, and a small one is the cheapest to move.
        for guest in sorted(guests, key=lambda it: (not it.demand.home, it.reserved.memory_mib)):
            penalties = {target: layout.penalty(guest, target) for target in targets}
            yield from ((guest, target) for target in sorted(targets, key=penalties.__getitem__))


def _may_help(layout: Layout, goal: Goal, guest: Guest) -> bool:
    match goal:
        case Goal.REQUIREMENT:
            return not layout.hosts[guest.host].is_among(guest.demand.hosts)
        case Goal.SPREAD:
            return any(layout.penalty(guest, guest.host)[:2])
        case Goal.PREFERENCE:
            return not layout.hosts[guest.host].is_among(guest.demand.prefer_hosts)
        case Goal.RETURN:
            return guest.demand.home in layout.hosts
    return guest.balance


def _is_useful(layout: Layout, goal: Goal, guest: Guest, target: str) -> bool:
    """Return whether a move serves its goal without breaking a more important soft rule."""
    before, after = layout.penalty(guest, guest.host), layout.penalty(guest, target)
    match goal:
        case Goal.SPREAD:
            return after[:2] < before[:2]
        case Goal.PREFERENCE:
            return after < before and not after.is_unpreferred
        case Goal.RETURN:
            return after < before
        case Goal.BALANCE:
            source_load, target_load = map(fullness, layout.hosts_after(guest, target))
            return after <= before and target_load <= source_load < fullness(layout.hosts[guest.host])
    return True


def _has_capacity(layout: Layout, guest: Guest, target: str) -> bool:
    size, there = guest.reserved, layout.hosts[target]
    return target != guest.host and size.memory_mib <= there.free_mib and size.cpus <= there.free_cpus


def _is_allowed(layout: Layout, goal: Goal, scope: Scope, guest: Guest, source: str, target: str) -> bool:
    spec = layout.inventory.vms[guest.name].spec
    copies_disk = goal is Goal.BALANCE and spec is not None and spec.local_disk
    if target in scope.avoided or (scope.unattended and copies_disk) or not layout.may_migrate(guest, source, target):
        return False
    if not scope.unattended or target == guest.demand.home:
        return True
    return not layout.hosts[target].on_probation and layout.could_leave(guest, target)


def _shape(guest: Guest, target: str) -> bytes:
    """Return a key that is equal for the moves of interchangeable VMs, of which only one is simulated."""
    return msgspec.json.encode((guest.host, target, replace(guest.demand, vm="", disk_hosts=())))


def _protects(layout: Layout, goal: Goal, guest: Guest, target: str, before: dict[str, int]) -> Steps[bool]:
    """Return whether a move leaves as much failover capacity as its goal demands."""
    if goal is Goal.REQUIREMENT:
        return True
    after = yield from layout.after(((guest.name, target),)).unprotected()
    if goal in (Goal.SPREAD, Goal.RETURN):  # The stricter test below would keep a full cluster from ever recovering.
        return sorted(after.values(), reverse=True) <= sorted(before.values(), reverse=True)
    if not after.keys() <= before.keys():
        return False
    during = yield from layout.unprotected_during(guest, target)
    return during.keys() <= before.keys()


def _metered(steps: Steps[bool]) -> Steps[tuple[bool, int]]:
    """Return the result of a computation together with its total work."""
    total = 0
    try:
        while True:
            total += (work := next(steps))
            yield work
    except StopIteration as end:
        return end.value, total


def _describe(layout: Layout, goal: Goal, guest: Guest, target: str) -> PlannedMove:
    source, spec = layout.hosts[guest.host], layout.inventory.vms[guest.name].spec
    assert spec is not None
    source_full, target_full = fullness(source), fullness(layout.hosts[target])
    shared = guest.host if layout.penalty(guest, guest.host).group_on_host else f"zone {source.zone}"
    why = {
        Goal.REQUIREMENT: f"it requires the hosts {','.join(spec.hosts)}",
        Goal.FAILOVER: "the move restores failover capacity",
        Goal.SPREAD: f"it shares {shared} with another VM of spread group {spec.spread!r}",
        Goal.PREFERENCE: f"it prefers the hosts {','.join(spec.prefer_hosts)}",
        Goal.RETURN: f"it ran on {target} until that host stopped",
        Goal.BALANCE: f"{guest.host} is {source_full:.0%} full, {target} {target_full:.0%}",
    }[goal]
    return PlannedMove(
        vm=guest.name,
        source=guest.host,
        target=target,
        source_full=source_full,
        target_full=target_full,
        goal=goal,
        why=why,
    )
