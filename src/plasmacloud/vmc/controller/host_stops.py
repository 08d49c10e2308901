"""Drain the hosts that are stopping. No I/O.

A stop is a drain that keeps the disks. It has the same plan as an operator's drain (`drain.departures`), but no VM may
stay, and the machine is waiting. So the guests that cannot migrate all shut down at once, even if no other host has
capacity for them. Each VM's `Owner.returns_to` names the host until `repair` has moved the VM back.

The drain begins at once, because it is harmless if its target stops too: the migration is then cancelled, and the guest
shuts down where it is. A stopping machine may also ask for the shutdown of guests on other hosts, which would lose
their disk or the store's quorum with it (`Inventory.shutdowns`).
"""

from collections.abc import Collection, Iterator
from typing import Final

from plasmacloud.vmc.controller.drain import departures, is_unsettled
from plasmacloud.vmc.controller.migration import MigrationSlots, can_migrate
from plasmacloud.vmc.controller.next_step import Change, Rules
from plasmacloud.vmc.controller.observed_times import FirstSeen, Moment
from plasmacloud.vmc.controller.ownership import OwnerEditor
from plasmacloud.vmc.model.inventory import Inventory, Vm
from plasmacloud.vmc.model.lifecycle import Cause, Event
from plasmacloud.vmc.model.migration_settings import HostStop
from plasmacloud.vmc.model.records import Phase
from plasmacloud.vmc.model.transactions import Edit

BOOT_GRACE_S: Final = 30.0
"""When the whole cluster starts, a VM waits this long for its own host."""
_TICK_S: Final = 1.0


class HostStops:
    """Decides the moves off stopping hosts. Call `observe` first in every round of the controller."""

    def __init__(self, rules: Rules) -> None:
        self._lapse_s = rules.lapse_s
        self._unmigratable: FirstSeen[str] = FirstSeen()

    def observe(self, inventory: Inventory, now: Moment) -> list[float]:
        """Return the delays after which to look again."""
        return [_TICK_S] if _stopping_hosts(inventory) else []

    def departures(
        self, inventory: Inventory, settled: Collection[str], policy: HostStop, editor: OwnerEditor, now: Moment
    ) -> list[Edit]:
        """Return the next moves off one stopping host, so that those off the next host account for them."""
        if edits := list(_requested_shutdowns(inventory, settled, editor, now)):
            return edits
        plans = {
            name: [it for it in departures(inventory, name).values() if _is_idle_on(name, it.vm, inventory, settled)]
            for name in _stopping_hosts(inventory)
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
            slots = MigrationSlots(inventory)
            live = [choice for choice in plan if choice.vm not in unmigratable and slots.take(host, choice.host)]
            edits = [editor.migrate(inventory.vms[choice.vm], choice, Cause.HOST_DRAINED) for choice in live]
            for choice in (choice for choice in plan if choice.vm in unmigratable):
                vm = inventory.vms[choice.vm]
                if not (migrates and is_unsettled(vm, inventory) and now.s < unmigratable[vm.name].s + self._lapse_s):
                    change = Change(event=Event.DRAINED, reason=f"{host} is stopping", next_host=choice.host or host)
                    edits.append(editor.change(vm, change, since=now, host_lost=False))
            if edits:
                return edits
        return []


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


def shutdown_reason(vm: Vm, inventory: Inventory) -> str:
    """Return why a stopping machine needs a VM to be down, or an empty string."""
    machine = inventory.shutdowns.get(vm.spec.uuid) if vm.spec is not None else None
    return f"{machine} is stopping, and the VM needs its storage or its vote" if machine else ""


def _requested_shutdowns(
    inventory: Inventory, settled: Collection[str], editor: OwnerEditor, now: Moment
) -> Iterator[Edit]:
    for vm in inventory.vms.values() if inventory.shutdowns else ():
        host = vm.owner.host if vm.owner is not None else ""
        if (reason := shutdown_reason(vm, inventory)) and _is_idle_on(host, vm.name, inventory, settled):
            change = Change(event=Event.DRAINED, reason=reason, next_host=host)
            yield editor.change(vm, change, since=now, host_lost=False)


def _stopping_hosts(inventory: Inventory) -> list[str]:
    return [host.name for host in inventory.hosts.values() if host.ready and host.stopping]


def _is_idle_on(host: str, name: str, inventory: Inventory, settled: Collection[str]) -> bool:
    vm = inventory.vms[name]
    return name in settled and not vm.illegible and _is_in(vm, host, Phase.RUNNING)


def _is_in(vm: Vm, host: str, phase: Phase) -> bool:
    return vm.owner is not None and (vm.owner.host, vm.owner.phase) == (host, phase)


def _count(inventory: Inventory, host: str, phase: Phase) -> int:
    return sum(_is_in(vm, host, phase) for vm in inventory.vms.values())
