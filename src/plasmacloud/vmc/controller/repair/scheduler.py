"""Decides when the controller carries out the planner's moves. No I/O.

The moves are live migrations, so a failure before the handover leaves the guest running where it was. Each is planned
for the layout after those in progress, and begins beside them if its hosts have a free slot. A sequence for failover
capacity, whose moves depend on each other, runs alone, and so does the first move after a failure.

The search advances in short slices, and only in rounds that have nothing else to do. It is not repeated until its
inputs change.
"""

import math
from collections.abc import Mapping
from typing import Final, NamedTuple

from msgspec.structs import replace

from plasmacloud.control.reconciler import View
from plasmacloud.vmc.controller.drain import is_moving
from plasmacloud.vmc.controller.migration import MigrationSlots
from plasmacloud.vmc.controller.observed_times import FirstSeen, Moment
from plasmacloud.vmc.controller.ownership import OwnerEditor
from plasmacloud.vmc.controller.placement import Choice, fits
from plasmacloud.vmc.controller.repair.layout import Layout, Moves, Steps, after_arrival
from plasmacloud.vmc.controller.repair.planner import Goal, PlannedMove, Scope, search
from plasmacloud.vmc.model.inventory import Inventory, Vm
from plasmacloud.vmc.model.lifecycle import Cause
from plasmacloud.vmc.model.migration_settings import AutoRepair, HostStop, auto_repair_in, host_stop_in
from plasmacloud.vmc.model.records import Phase
from plasmacloud.vmc.model.transactions import Edit

RETURN_AFTER_S: Final = 5.0
"""How long a host is back before its VMs return. Its health checks report meanwhile."""
RETURN_WITHIN_S: Final = 600.0
"""A VM that cannot return this long after its host is back stays where it is."""
STABLE_S: Final = 30.0
"""How long repairs wait after maintenance, and after a host has come or gone."""
ABSENCE_S: Final = 600.0
"""The same while a host is out of service, because its return would make the moves pointless."""
MANUAL_REST_S: Final = 3600.0
"""How long a VM stays where a user has migrated it, or has kept it by cancelling a migration."""
RETRY_S: Final = (0.0, 10.0, 60.0, 3600.0, 6 * 3600.0, 24 * 3600.0)
"""How long a VM is left alone, by the number of its failed moves."""
AVOID_S: Final = 24 * 3600.0
"""How long a host is not a target after a guest has crashed on its way there, unless the host restarts."""
SLICE_WORK: Final = 1500
"""The work after which a round suspends the search, in the units of `Steps`."""
_PAUSE_S: Final = (0.0, 0.0, 10.0, 60.0, 300.0)
"""The pause by the number of consecutive failures, so that a broken target is not tried with every VM at once."""
_GAP_S: Final = 5.0
"""A command that migrates several VMs begins its next migration within this time."""
_START_S: Final = 120.0
"""A start that takes longer is stuck, and no longer delays repairs."""
_SLICE_GAP_S: Final = 0.1
_TICK_S: Final = 5.0
_CRASHES: Final = (Cause.ENDED.value, Cause.NOT_STARTED.value)
_GOALS: Final = {
    AutoRepair.OFF: frozenset[Goal](),
    AutoRepair.RULES: frozenset(Goal) - {Goal.RETURN, Goal.BALANCE},
    AutoRepair.FULL: frozenset(Goal) - {Goal.RETURN},
}


class _Attempt(NamedTuple):
    """A move that has begun, with the VM's generation before it, and the target's name and incarnation."""

    generation: int
    target: tuple[str, str]
    requests: int  # `Owner.migrations`, which tells this move from a later one that a user has requested

    def is_copying(self, vm: Vm | None) -> bool:
        if vm is None or vm.owner is None or not (_is_copying(vm) and vm.owner.repair_attempts):
            return False
        return (vm.owner.next_host, vm.owner.migrations) == (self.target[0], self.requests)


class RepairScheduler:
    """Call `observe` in every round of the controller, and `next_edits` in those that change nothing."""

    def __init__(self) -> None:
        self._in_service: FirstSeen[tuple[str, str]] = FirstSeen()
        self._service_s: dict[str, float] = {}  # by host: how long it has been in service
        self._stable: FirstSeen[frozenset[tuple[str, str]]] = FirstSeen()
        self._goals = frozenset[Goal]()
        self._returns = False
        self._others_moved_s = -math.inf
        self._attempts: dict[str, _Attempt] = {}  # by VM
        self._avoided_until_s: dict[tuple[str, str], float] = {}
        self.pending: Moves = ()  # the sequence in progress, from its latest move on
        self._failures = 0
        self._paused_until_s = -math.inf
        self._inputs: object = None
        self._search: Steps[tuple[PlannedMove | None, list[str]]] | None = None

    @property
    def is_searching(self) -> bool:
        return self._search is not None

    def observe(self, view: View, inventory: Inventory, now: Moment, *, disturbed: bool) -> list[float]:
        """Decide which goals may be pursued now, and return the delays after which to look again."""
        hosts = frozenset(
            (name, it.lease.incarnation)
            for name, it in inventory.hosts.items()
            if it.lease and it.ready and not it.closed
        )
        self._service_s = {name: now.s - since.s for (name, _), since in self._in_service.look(hosts, now).items()}
        self._avoided_until_s = {it: at_s for it, at_s in self._avoided_until_s.items() if now.s < at_s}
        self._returns, self._goals = host_stop_in(view) is HostStop.MIGRATE, frozenset()
        if not (goals := _GOALS[auto_repair_in(view)]):
            self._stable.look((), now)
            return []
        if disturbed or _is_draining(inventory):
            self._stable.look((), now)
            return [_TICK_S]
        if any(_is_migrating(vm) for vm in inventory.vms.values() if vm.name not in self._attempts):
            self._others_moved_s = now.s
        stable_s = STABLE_S if len(hosts) == len(inventory.hosts) else ABSENCE_S
        due_s = max(self._stable.look([hosts], now)[hosts].s + stable_s, self._others_moved_s + _GAP_S)
        if now.s < due_s:
            return [due_s - now.s]
        self._goals = goals
        return []

    def next_edits(
        self, inventory: Inventory, settled: Mapping[str, float], editor: OwnerEditor, now: Moment
    ) -> tuple[list[Edit], list[float]]:
        """Return the next edits, and when to look again. ``settled`` has each idle VM's time in its phase."""
        homes = _homes(inventory, settled)
        if void := [name for name in homes if not (self._returns and _may_return(inventory.vms[name], inventory))]:
            return [editor.forget_return(inventory.vms[name]) for name in void], []
        back_s = {name: self._service_s[home] for name, home in homes.items() if home in self._service_s}
        goals = self._goals | {Goal.RETURN} if back_s else self._goals
        if not goals:
            return [], []
        copying = {name for name, attempt in self._attempts.items() if attempt.is_copying(inventory.vms.get(name))}
        if any(
            _is_migrating(vm) or _is_starting(vm, settled) for vm in inventory.vms.values() if vm.name not in copying
        ):
            return [], [_TICK_S]
        for name in sorted(self._attempts.keys() - copying):
            self._end_attempt(name, inventory, now)
        if copying and (self.pending or self._failures):
            return [], [_TICK_S]
        if now.s < self._paused_until_s:
            return [], [self._paused_until_s - now.s]
        left_s = {name: _rest_s(inventory.vms[name], inventory) - age_s for name, age_s in settled.items()}
        left_s |= {name: max(left_s[name], RETURN_AFTER_S - age_s) for name, age_s in back_s.items()}
        excluded = frozenset(name for name in inventory.vms if name in copying or left_s.get(name, math.inf) > 0)
        avoided_s = self._avoided_s(inventory, now)
        scope = Scope(
            goals=goals, excluded=excluded, avoided=frozenset(avoided_s), unattended=True, pending=self.pending
        )
        move, staying = self._advance(inventory, scope)
        if move is not None:
            self.pending = ((move.vm, move.target), *move.then) if move.then else ()
            vm, target = inventory.vms[move.vm], (move.target, _incarnation(inventory, move.target))
            assert vm.spec is not None
            self._attempts[move.vm] = _Attempt(vm.highest_generation, target, vm.spec.migrations)
            cause = Cause.HOST_RETURNED if homes.get(move.vm) == move.target else Cause.REPAIRED
            choice = Choice(vm=move.vm, host=move.target, why=move.why)
            return [editor.migrate(vm, choice, cause, throttle=move.throttle)], []
        if self._search is not None:
            return [], [_SLICE_GAP_S]
        if copying:
            return [], [_TICK_S]
        ended = [name for name, age_s in back_s.items() if name in staying or age_s >= RETURN_WITHIN_S]
        delays = (*left_s.values(), *avoided_s.values(), *(RETURN_WITHIN_S - age_s for age_s in back_s.values()))
        return [editor.forget_return(inventory.vms[name]) for name in ended], [each for each in delays if each > 0]

    def _avoided_s(self, inventory: Inventory, now: Moment) -> dict[str, float]:
        """Return the hosts that are not targets, each with the remaining time."""
        return {
            host: until_s - now.s
            for (host, incarnation), until_s in self._avoided_until_s.items()
            if incarnation == _incarnation(inventory, host)
        }

    def _end_attempt(self, name: str, inventory: Inventory, now: Moment) -> None:
        attempt = self._attempts.pop(name)
        owner = inventory.vms[name].owner if name in inventory.vms else None
        if owner and owner.generation > attempt.generation and owner.cause in _CRASHES:
            self._avoided_until_s[attempt.target] = now.s + AVOID_S
        self._failures = self._failures + 1 if owner and owner.repair_attempts else 0
        self._paused_until_s = now.s + _PAUSE_S[min(self._failures, len(_PAUSE_S) - 1)]

    def _advance(self, inventory: Inventory, scope: Scope) -> tuple[PlannedMove | None, list[str]]:
        """Run one slice of `_plan`, and return its result if it has ended in this slice."""
        if (inputs := (scope, planner_inputs(inventory))) != self._inputs:
            self._inputs, self._search = inputs, _plan(inventory, scope)
        steps, self._search, work = self._search, None, 0
        try:
            while steps is not None and work < SLICE_WORK:
                work += next(steps)
        except StopIteration as end:
            move, staying = end.value
            if move or staying:  # The write may be lost, and must then be decided again.
                self._inputs = None
            return move, staying
        self._search = steps
        return None, []


def _plan(inventory: Inventory, scope: Scope) -> Steps[tuple[PlannedMove | None, list[str]]]:
    """Return the next move, and the displaced VMs that a more important rule keeps from returning.

    Their current host must become their home, or else its next stop would send them back in spite of that rule.
    """
    layout = Layout(inventory)
    yield len(inventory.vms)
    if any(map(_is_copying, inventory.vms.values())):
        return (yield from _overlapping_move(layout, scope)), []
    move = yield from search(layout, scope)
    away = (it for it in layout.guests.values() if it.demand.home in layout.hosts and it.name not in scope.excluded)
    staying = (it for it in away if layout.penalty(it, it.demand.home) > layout.penalty(it, it.host))
    return move, [it.name for it in staying if not layout.hosts[it.demand.home].closed]


def _overlapping_move(layout: Layout, scope: Scope) -> Steps[PlannedMove | None]:
    """Return the move that follows the migrations in progress, if it need not wait for their end."""
    inventory = layout.inventory
    future = Layout(replace(inventory, vms={name: after_arrival(vm) for name, vm in inventory.vms.items()}))
    yield len(inventory.vms)
    move = yield from search(future, scope)
    if move is None or move.then or not MigrationSlots(inventory).take(move.source, move.target):
        return None
    if (guest := layout.guests.get(move.vm)) is None or not fits(guest.reserved, layout.hosts[move.target]):
        return None
    # Each migration reserves capacity at both ends, which must not cost another VM its protection.
    exposed = yield from layout.unprotected_during(guest, move.target)
    return move if not exposed or exposed.keys() <= (yield from future.unprotected()).keys() else None


def planner_inputs(inventory: Inventory) -> object:
    """Return what a `Layout` depends on, without the figures that change constantly."""
    vms = [
        (vm.spec, vm.owner, vm.illegible, vm.matches_spec, vm.report and vm.report.plugged)
        for vm in inventory.vms.values()
    ]
    pools = {name: (pool.tls, pool.hosts) for name, pool in inventory.pools.items()}
    return inventory.hosts, inventory.zones, inventory.disk_hosts, pools, vms


def _homes(inventory: Inventory, settled: Mapping[str, float]) -> dict[str, str]:
    """Return the host to which each idle, displaced VM is to return."""
    return {
        name: vm.owner.returns_to
        for name, vm in inventory.vms.items()
        if vm.owner is not None and vm.owner.returns_to and name in settled and not vm.illegible
        if vm.owner.phase in (Phase.RUNNING, Phase.STOPPED, Phase.FAILED)
    }


def _incarnation(inventory: Inventory, name: str) -> str:
    host = inventory.hosts.get(name)
    return host.lease.incarnation if host and host.lease else ""


def _may_return(vm: Vm, inventory: Inventory) -> bool:
    return vm.owner is not None and bool(vm.owner.host) and vm.owner.returns_to in inventory.hosts


def _rest_s(vm: Vm, inventory: Inventory) -> float:
    """Return how long a VM must have been running undisturbed before it is moved."""
    spec, owner = vm.spec, vm.owner
    if spec is None or owner is None or owner.host not in inventory.hosts:
        return 0.0
    was_cancelled = bool(owner.stayed) and spec.migrate_to == owner.host
    was_chosen = owner.cause == Cause.MIGRATED.value and inventory.is_among(owner.host, spec.hosts)
    retry_s = RETRY_S[min(owner.repair_attempts, len(RETRY_S) - 1)]
    return max(retry_s, MANUAL_REST_S) if was_cancelled or was_chosen else retry_s


def _is_draining(inventory: Inventory) -> bool:
    closed = {name for name, host in inventory.hosts.items() if host.closed and host.lease is not None}
    return bool(closed) and any(vm.owner is not None and vm.owner.host in closed for vm in inventory.vms.values())


def _is_copying(vm: Vm) -> bool:
    return vm.owner is not None and vm.owner.phase is Phase.MIGRATING


def _is_migrating(vm: Vm) -> bool:
    return vm.owner is not None and vm.owner.phase not in (Phase.RUNNING, Phase.STOPPING) and is_moving(vm)


def _is_starting(vm: Vm, settled: Mapping[str, float]) -> bool:
    is_starting = vm.owner is not None and vm.owner.phase in (Phase.FENCING, Phase.STARTING)
    return is_starting and settled.get(vm.name, 0.0) < _START_S
