"""Decides which VMs must wait before they start. The rule is the same for requests, failovers and cold boots.

A VM waits for its dependencies (`VmSpec.after`), but only while they are coming up: they are about to get a host, are
on a host that may still return, are restarting or booting, or have not yet passed their health check. Ordering is no
reason to stay down, so that wait ends after `DEPENDENCY_WAIT_S`, and a dependency that is stopped, paused, failed,
unplaceable or missing its disk blocks nothing. Circular dependencies are ignored. Each host starts a limited number of
VMs at once, highest priority first.
"""

from collections import Counter
from collections.abc import Collection, Mapping
from enum import Enum

from plasmacloud.vmc.controller.host_stops import shutdown_reason
from plasmacloud.vmc.controller.observed_times import FirstSeen, Moment
from plasmacloud.vmc.controller.placement import Choice
from plasmacloud.vmc.model.inventory import Inventory, Vm
from plasmacloud.vmc.model.records import Phase
from plasmacloud.vmc.model.start_order import DEPENDENCY_WAIT_S

_STARTING = (Phase.FENCING, Phase.STARTING)


class _Progress(Enum):
    """How far a dependency has come. The value completes the reason of a VM that waits for it."""

    ABSENT = "must start first, and its host does not respond"
    RESTARTING = "must restart first"
    STARTING = "must start first"
    UNCHECKED = "must pass its health check first"


class StartGate:
    """Holds back starts. Call `observe` first in every round of the controller."""

    def __init__(self, starts_at_once: int) -> None:
        self._starts_at_once = starts_at_once
        self._since: FirstSeen[tuple[str, bool]] = FirstSeen()
        self._coming_up: dict[str, _Progress] = {}

    def observe(self, inventory: Inventory, awaited: Collection[str], now: Moment) -> list[float]:
        """Note the dependencies that are coming up, and return the delays after which they stop blocking.

        ``awaited`` are the hosts without a lease whose VMs may not restart yet.
        """
        needed = {first for vm in inventory.vms.values() if vm.spec is not None for first in vm.spec.after}
        progress, attempts = {}, {}
        for name in sorted(needed & inventory.vms.keys()):
            vm = inventory.vms[name]
            if vm.owner is not None and (stage := _progress(vm, inventory, awaited)):
                # A slow shutdown does not use up the time for the boot.
                progress[name], attempts[name] = stage, (vm.owner.uuid, stage is _Progress.RESTARTING)
        since = self._since.look(attempts.values(), now)
        left_s = {name: since[attempt].s + DEPENDENCY_WAIT_S - now.s for name, attempt in attempts.items()}
        self._coming_up = {name: stage for name, stage in progress.items() if left_s[name] > 0}
        return [left_s[name] for name in self._coming_up]

    def held_back(self, inventory: Inventory, choices: Mapping[str, Choice]) -> Mapping[str, str]:
        """Return the VMs that must not start yet, each with the reason."""
        vms = inventory.vms.values() if inventory.shutdowns else ()
        held = {vm.name: reason for vm in vms if (reason := shutdown_reason(vm, inventory))}
        placed = {name: choice.host for name, choice in choices.items() if choice.host and name not in held}
        coming_up = self._coming_up | dict.fromkeys(placed, _Progress.STARTING)
        busy = (vm for vm in inventory.vms.values() if _is_starting(vm, inventory) and not vm.awaits_backup)
        starting = Counter(vm.owner.host for vm in busy if vm.owner)
        for name in sorted(placed, key=lambda name: (-_priority(inventory.vms[name]), name)):
            if first := _waits_for(name, inventory, coming_up):
                held[name] = f"{first} {coming_up[first].value}"
            elif starting[placed[name]] >= self._starts_at_once:
                held[name] = f"{placed[name]} is busy starting other VMs"
            else:
                starting[placed[name]] += 1
        return held


def _progress(vm: Vm, inventory: Inventory, awaited: Collection[str]) -> _Progress | None:
    """Return how far a VM has come, or None if it is up or will not come up."""
    spec, owner = vm.spec, vm.owner
    if spec is None or owner is None or not spec.running or spec.paused or spec.deleted:
        return None
    if owner.host in awaited:  # Its last report is stale. After a power cut, its host may just boot more slowly.
        return _Progress.ABSENT
    if _is_starting(vm, inventory):
        return _Progress.STARTING
    if owner.phase is Phase.STOPPING:
        return _Progress.RESTARTING
    is_unchecked = spec.health_check and vm.guest.health in ("", "starting")
    return _Progress.UNCHECKED if is_unchecked and owner.phase in (Phase.RUNNING, Phase.MIGRATING) else None


def _priority(vm: Vm) -> int:
    return vm.spec.priority if vm.spec is not None else 0


def _waits_for(name: str, inventory: Inventory, coming_up: Mapping[str, _Progress]) -> str:
    """Return the first dependency that is coming up, or ""."""
    for first in _after(name, inventory):
        if first in coming_up and not _leads_to(first, name, inventory):
            return first
    return ""


def _after(name: str, inventory: Inventory) -> tuple[str, ...]:
    vm = inventory.vms.get(name)
    return vm.spec.after if vm is not None and vm.spec is not None else ()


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
