"""Drain the hosts that are stopping, and return their VMs when they are back. No I/O.

A stop is a drain that keeps the disks. It has the same plan as an operator's drain (`drain.departures`), but no VM may
stay, and the machine is waiting. So the guests that cannot migrate all shut down at once, even if no other host has
capacity for them. Each VM's `Owner.returns_to` names the host until the VM runs there again.
"""

from collections.abc import Collection, Iterator
from typing import Final

from plasmacloud.control.conditions import Effect
from plasmacloud.vmc.controller.capacity import demand_of_running, host_capacities
from plasmacloud.vmc.controller.drain import departures, is_moving, is_unsettled
from plasmacloud.vmc.controller.evacuation import MIGRATIONS_PER_HOST
from plasmacloud.vmc.controller.migration import ATTEMPTS, can_migrate
from plasmacloud.vmc.controller.next_step import Change, Rules
from plasmacloud.vmc.controller.observed_times import FirstSeen, Moment
from plasmacloud.vmc.controller.ownership import OwnerEditor
from plasmacloud.vmc.controller.placement import Choice, conditions_for, fits
from plasmacloud.vmc.model.inventory import Host, Inventory, Vm
from plasmacloud.vmc.model.lifecycle import Cause, Event
from plasmacloud.vmc.model.migration_settings import HostStop
from plasmacloud.vmc.model.records import Phase
from plasmacloud.vmc.model.transactions import Edit

TOGETHER_S: Final = 2.0
"""How long a stop waits for other hosts to announce theirs, so that no VM moves to a host that is about to stop."""
RETURN_AFTER_S: Final = 5.0
"""How long a host is back before its VMs return. Its health checks report meanwhile."""
RETURN_WITHIN_S: Final = 600.0
"""A VM that cannot return this long after its host is back stays where it is."""
BOOT_GRACE_S: Final = 30.0
"""When the whole cluster starts, a VM waits this long for its own host."""
_TICK_S: Final = 1.0


class HostStops:
    """Decides the moves off stopping hosts and back. Call `observe` first in every round of the controller."""

    def __init__(self, rules: Rules) -> None:
        self._lapse_s = rules.lapse_s
        self._seen: FirstSeen[tuple[str, str, bool]] = FirstSeen()
        self._ages_s: dict[str, float] = {}  # by host: how long it has been stopping, or back
        self._unmigratable: FirstSeen[str] = FirstSeen()

    def observe(self, inventory: Inventory, now: Moment) -> list[float]:
        """Note which hosts are stopping or back, and return the delays after which to look again."""
        awaited = {vm.owner.returns_to for vm in inventory.vms.values() if vm.owner is not None}
        present = [
            (host.name, host.lease.incarnation, host.stopping)
            for host in inventory.hosts.values()
            if host.lease is not None and host.ready and (host.stopping or (host.name in awaited and not host.closed))
        ]
        self._ages_s = {name: now.s - since.s for (name, _, _), since in self._seen.look(present, now).items()}
        return [_TICK_S] if present else []

    def departures(
        self, inventory: Inventory, settled: Collection[str], policy: HostStop, editor: OwnerEditor, now: Moment
    ) -> list[Edit]:
        """Return the next moves off one stopping host, so that those off the next host account for them."""
        has_target = any(host.ready and not host.closed for host in inventory.hosts.values())
        plans = {
            name: [it for it in departures(inventory, name).values() if _is_idle_on(name, it.vm, inventory, settled)]
            for name, age_s in self._ages_s.items()
            if inventory.hosts[name].stopping and (age_s >= TOGETHER_S or not has_target)
        }
        migrates = policy is HostStop.MIGRATE
        unmigratable = self._unmigratable.look(
            (
                choice.vm
                for plan in plans.values()
                for choice in plan
                if not (migrates and can_migrate(inventory.vms[choice.vm], inventory, choice.host))
            ),
            now,
        )
        for host, plan in plans.items():
            slots = max(0, MIGRATIONS_PER_HOST - _count(inventory, host, Phase.MIGRATING))
            live = [choice for choice in plan if choice.vm not in unmigratable][:slots]
            edits = [editor.migrate(inventory.vms[choice.vm], choice, Cause.HOST_DRAINED) for choice in live]
            for choice in (choice for choice in plan if choice.vm in unmigratable):
                vm = inventory.vms[choice.vm]
                if not (migrates and is_unsettled(vm, inventory) and now.s < unmigratable[vm.name].s + self._lapse_s):
                    change = Change(event=Event.DRAINED, reason=f"{host} is stopping", next_host=choice.host or host)
                    edits.append(editor.change(vm, change, since=now, host_lost=False))
            if edits:
                return edits
        return []

    def returns(
        self, inventory: Inventory, settled: Collection[str], policy: HostStop, editor: OwnerEditor
    ) -> Iterator[Edit]:
        """Begin the next return if no other VM is moving, and give up those that have become impossible."""
        away = [vm for vm in inventory.vms.values() if vm.owner is not None and vm.owner.returns_to]
        is_quiet = bool(away) and not any(is_moving(vm) and not _is_stopping(vm) for vm in inventory.vms.values())
        for vm in sorted(away, key=lambda vm: -vm.spec.priority if vm.spec else 0):
            owner = vm.owner
            assert owner is not None
            if (
                vm.name not in settled
                or vm.illegible
                or owner.phase not in (Phase.RUNNING, Phase.STOPPED, Phase.FAILED)
            ):
                continue
            home = inventory.hosts.get(owner.returns_to)
            if home is None or not owner.host or policy is not HostStop.MIGRATE or owner.return_attempts >= ATTEMPTS:
                yield editor.forget_return(vm)
            elif is_quiet and not home.closed and (age_s := self._ages_s.get(home.name, 0.0)) >= RETURN_AFTER_S:
                if _can_return(vm, home, inventory):
                    choice = Choice(vm=vm.name, host=home.name, why=f"it ran on {home.name} until that host stopped")
                    yield editor.migrate(vm, choice, Cause.HOST_RETURNED)
                    return
                if age_s >= RETURN_WITHIN_S or _is_better_spread(vm, inventory):
                    yield editor.forget_return(vm)


def placement_delay_s(vm: Vm, inventory: Inventory, here_s: float) -> float:
    """Return how long a VM that has shut down with its host waits before it asks for another one.

    It must not take the capacity that was planned for the guests which still run there. After a stop of all hosts,
    the first one to return must not get every VM. ``here_s`` is the uptime of the controller's host.
    """
    owner = vm.owner
    home = inventory.hosts.get(owner.host or owner.returns_to) if owner is not None else None
    if owner is None or home is None or not home.stopping:
        return 0.0
    if owner.phase is Phase.STOPPING and owner.next_host == owner.host:
        return _TICK_S if home.ready and _count(inventory, home.name, Phase.RUNNING) else 0.0
    is_awaited = owner.phase is Phase.WAITING and not (home.ready or home.drained or home.confirmed_dead)
    return max(0.0, BOOT_GRACE_S - here_s) if is_awaited else 0.0


def _is_idle_on(host: str, name: str, inventory: Inventory, settled: Collection[str]) -> bool:
    vm = inventory.vms[name]
    return name in settled and not vm.illegible and _is_in(vm, host, Phase.RUNNING)


def _is_in(vm: Vm, host: str, phase: Phase) -> bool:
    return vm.owner is not None and (vm.owner.host, vm.owner.phase) == (host, phase)


def _is_stopping(vm: Vm) -> bool:
    return vm.owner is not None and vm.owner.phase is Phase.STOPPING


def _count(inventory: Inventory, host: str, phase: Phase) -> int:
    return sum(_is_in(vm, host, phase) for vm in inventory.vms.values())


def _is_better_spread(vm: Vm, inventory: Inventory) -> bool:
    """Return whether a VM's former host will have more members of its spread group than its current host.

    The current host must then become its home at once. Otherwise, a stop of that host would reunite the group.
    """
    if vm.spec is None or vm.owner is None or not vm.spec.spread_group:
        return False
    homes = [
        other.owner.returns_to or other.owner.host
        for other in inventory.vms.values()
        if other is not vm and other.spec and other.owner and other.spec.spread_group == vm.spec.spread_group
    ]
    return homes.count(vm.owner.returns_to) > homes.count(vm.owner.host)


def _can_return(vm: Vm, home: Host, inventory: Inventory) -> bool:
    """Return whether a VM can migrate to its former host, and is no worse off there."""
    assert vm.owner is not None
    if not can_migrate(vm, inventory, home.name) or inventory.hosts[vm.owner.host].agent_is_silent:
        return False
    capacities = {each.host: each for each in host_capacities(inventory, without=(vm.name,))}
    demand, here, there = demand_of_running(inventory, vm), capacities.get(vm.owner.host), capacities[home.name]
    if here is None or not fits(demand, there) or conditions_for(demand, there, Effect.AVOID):
        return False
    return there.spread.get(demand.spread, 0) <= here.spread.get(demand.spread, 0)
