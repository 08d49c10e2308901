"""The start order when many VMs need starting, as after a power cut or the loss of a host.

A VM waits for its dependencies (`VmSpec.after`), but only while they are starting. A dependency that is stopped,
failed, unplaceable or missing its disk blocks nothing, because ordering is no reason to stay down. Circular
dependencies are ignored. Each host starts a limited number of VMs at once, highest priority first.
"""

from collections import Counter
from collections.abc import Mapping

from plasmacloud.vmc.controller.host_stops import shutdown_reason
from plasmacloud.vmc.controller.placement import Choice
from plasmacloud.vmc.model.inventory import Inventory, Vm
from plasmacloud.vmc.model.records import Phase

_STARTING = (Phase.FENCING, Phase.STARTING)


def held_back(inventory: Inventory, choices: Mapping[str, Choice], starts_at_once: int) -> Mapping[str, str]:
    """Return the VMs that must not start yet, each with the reason."""
    vms = inventory.vms.values() if inventory.shutdowns else ()
    held = {vm.name: reason for vm in vms if (reason := shutdown_reason(vm, inventory))}
    placed = {name: choice.host for name, choice in choices.items() if choice.host and name not in held}
    starting = Counter(vm.owner.host for vm in inventory.vms.values() if vm.owner and _is_starting(vm, inventory))
    for name in sorted(placed, key=lambda name: (-_priority(inventory.vms[name]), name)):
        first = _waits_for(name, inventory, placed)
        if first:
            held[name] = f"{first} must start first"
        elif starting[placed[name]] >= starts_at_once:
            held[name] = f"{placed[name]} is busy starting other VMs"
        else:
            starting[placed[name]] += 1
    return held


def _priority(vm: Vm) -> int:
    return vm.spec.priority if vm.spec is not None else 0


def _waits_for(name: str, inventory: Inventory, placed: Mapping[str, str]) -> str:
    """Return the first dependency that is still starting, or ""."""
    for first in _after(name, inventory):
        if _is_on_its_way(first, inventory, placed) and not _leads_to(first, name, inventory):
            return first
    return ""


def _after(name: str, inventory: Inventory) -> tuple[str, ...]:
    vm = inventory.vms.get(name)
    return vm.spec.after if vm is not None and vm.spec is not None else ()


def _is_on_its_way(name: str, inventory: Inventory, placed: Mapping[str, str]) -> bool:
    return name in placed or (name in inventory.vms and _is_starting(inventory.vms[name], inventory))


def _is_starting(vm: Vm, inventory: Inventory) -> bool:
    """Return whether a VM is starting and nothing is known to block it."""
    starting = vm.owner is not None and vm.owner.phase in _STARTING
    return starting and vm.spec is not None and vm.spec.pool in inventory.pools and not vm.pool_says


def _leads_to(name: str, target: str, inventory: Inventory) -> bool:
    """Return whether ``name`` depends on ``target``, directly or indirectly."""
    seen: set[str] = set()
    ahead = [name]
    while ahead:
        here = ahead.pop()
        if here == target:
            return True
        if here not in seen:
            seen.add(here)
            ahead += _after(here, inventory)
    return False
