"""Hosts that are to be empty, and hosts that may die: where their VMs go, by the placement of every failover.

A drained host's VMs leave one after the other, while they run if that is possible. Each begins only when another host
has room for it, and that host keeps the room until the VM runs there. So a VM that fits nowhere else stays, and runs
on.
"""

from collections.abc import Collection, Mapping
from typing import Final

import msgspec

from plasmacloud.vmc.controller.capacity import demands, rooms
from plasmacloud.vmc.controller.placement import Choice, place
from plasmacloud.vmc.model.inventory import Inventory, Vm
from plasmacloud.vmc.model.lifecycle import Cause
from plasmacloud.vmc.model.records import Phase, RunState

_ON_THE_WAY: Final = (Phase.FENCING, Phase.STARTING)


def elsewhere(inventory: Inventory, host: str) -> Mapping[str, Choice]:
    """Where each VM of a host would go if there were only the other hosts. By name, the first to go first."""
    return _place_elsewhere(inventory, host, stuck={})


def departures(inventory: Inventory, host: str) -> Mapping[str, Choice]:
    """As `elsewhere`, for a host that is drained: a VM that cannot shut down stays, too."""
    blocked = [vm.name for vm in inventory.vms.values() if _state(vm) is RunState.BLOCKED]
    stuck = dict.fromkeys(blocked, "its disk cannot be reached, so its guest cannot shut down")
    return _place_elsewhere(inventory, host, stuck)


def next_departure(inventory: Inventory, settled: Collection[str]) -> Choice | None:
    """The next VM that is to leave its host, and where it goes. ``settled``: VMs with which nothing else happens."""
    if any(map(_leaves, inventory.vms.values())):
        return None
    for host in inventory.hosts.values():
        if host.drain is None or host.lease is None:
            continue
        for name, choice in departures(inventory, host.name).items():
            if choice.host and name in settled and _runs(inventory.vms[name], host.lease.incarnation):
                return choice
    return None


class Progress(msgspec.Struct, frozen=True, kw_only=True):
    """How far a drain is. VMs by name; those that stay, and those that left and do not run, with the reason."""

    leaving: tuple[str, ...]
    staying: dict[str, str]
    down: dict[str, str]
    moved: dict[str, str]  # and the host that each runs on


def progress(inventory: Inventory, host: str, began_with: Collection[str]) -> Progress:
    """``began_with``: VMs that have belonged to the host since the drain began; those that still do count anyway."""
    stuck = {name: choice.why for name, choice in departures(inventory, host).items() if not choice.host}
    leaving, staying, down, moved = [], {}, {}, {}
    for vm in inventory.vms.values():
        owner = vm.owner
        if owner is None or (owner.host != host and vm.name not in began_with):
            continue
        if _leaves(vm) or (owner.host == host and vm.name not in stuck):
            leaving.append(vm.name)
        elif owner.host == host:
            staying[vm.name] = stuck[vm.name]
        elif owner.phase in (Phase.WAITING, Phase.FAILED):
            down[vm.name] = owner.reason
        elif owner.host:
            moved[vm.name] = owner.host
    return Progress(leaving=tuple(leaving), staying=staying, down=down, moved=moved)


def _should_run_on(vm: Vm, host: str) -> bool:
    """Whether it belongs there, or is about to, and is not to end."""
    spec, owner = vm.spec, vm.owner
    if owner is None or (owner.next_host or owner.host) != host:
        return False
    return bool(vm.illegible) or (spec is not None and spec.uuid == owner.uuid and spec.running and not spec.deleted)


def _place_elsewhere(inventory: Inventory, host: str, stuck: Mapping[str, str]) -> Mapping[str, Choice]:
    """``stuck``: VMs that do not leave, and why."""
    there = [vm for vm in inventory.vms.values() if _should_run_on(vm, host)]
    going = {vm.name: "" for vm in there if not vm.illegible and vm.name not in stuck}
    others = [room for room in rooms(inventory, without=going) if room.host != host]
    choices = dict(place(demands(inventory, going), others)) if others else {}
    for vm in there:
        if vm.name not in choices:
            why = stuck.get(vm.name) or _why_not_placed(vm, inventory)
            choices[vm.name] = Choice(vm=vm.name, why=why)
    return choices


def _why_not_placed(vm: Vm, inventory: Inventory) -> str:
    if vm.illegible or vm.spec is None:
        return f"these records cannot be read: {', '.join(vm.illegible)}"
    return "no other host is alive" if vm.spec.pool in inventory.pools else f"the pool {vm.spec.pool!r} is not there"


def _state(vm: Vm) -> RunState | None:
    return vm.current_report.state if vm.current_report else None


def _runs(vm: Vm, incarnation: str) -> bool:
    """In this life of its host."""
    assert vm.owner is not None
    return vm.owner.phase is Phase.RUNNING and vm.owner.incarnation == incarnation and vm.runs_as_wanted


def _leaves(vm: Vm) -> bool:
    """It has left a drained host, or is about to, and does not run elsewhere yet."""
    owner = vm.owner
    if owner is None:
        return False
    moved = (Cause.HOST_DRAINED.value, Cause.MIGRATED.value)
    return bool(owner.next_host) or (owner.phase in _ON_THE_WAY and owner.cause in moved)
