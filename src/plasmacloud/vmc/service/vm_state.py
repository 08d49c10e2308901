"""The state of a VM as people see it: one word, and why it is no further."""

from typing import Final

from plasmacloud.vmc.controller.migration import transfer
from plasmacloud.vmc.model.inventory import Inventory, Vm
from plasmacloud.vmc.model.records import Phase, RunState

VM_STATES: Final = (
    *(phase.value for phase in Phase),
    *("new", "deleting", "paused", "io-error", "unreachable", "unreadable"),
)
"""All words of `state_of`."""
_NEEDS_DISK = (Phase.FENCING, Phase.STARTING, Phase.RUNNING, Phase.MIGRATING)


def state_of(vm: Vm, inventory: Inventory) -> str:
    """A `Phase`, or: new, deleting, paused, io-error, unreachable (its host has no lease, or has just started anew),
    unreadable.

    A VM whose host is lost, and that no other one can take, is waiting, too.
    """
    if vm.illegible:
        return "unreadable"
    if vm.spec is None or vm.spec.deleted:
        return "deleting"
    if vm.owner is None:
        return "new" if vm.spec.running else Phase.STOPPED.value
    if vm.owner.phase in (Phase.RUNNING, Phase.MIGRATING):
        host = inventory.hosts.get(vm.owner.host)
        if host is None or host.lease is None or host.lease.incarnation != vm.owner.incarnation:
            return Phase.WAITING.value if vm.owner.reason else "unreachable"
        report = vm.current_report
        if (
            vm.owner.phase is Phase.RUNNING
            and report is not None
            and report.state in (RunState.PAUSED, RunState.BLOCKED)
        ):
            return str(report.state.value)
    return vm.owner.phase.value


def reason_of(vm: Vm, inventory: Inventory) -> str:
    """What it waits for, or how it ended; nothing: all is as it should be."""
    if vm.illegible:
        return f"these records cannot be read: {', '.join(vm.illegible)}"
    if vm.spec is None:
        return "its record is gone: it is being ended"
    if vm.owner is None:
        if not vm.spec.running:
            return ""
        alive = any(host.lease is not None for host in inventory.hosts.values())
        return "no controller has seen it yet" if alive else "no host is alive"
    needs_disk = vm.spec.deleted or vm.owner.phase in _NEEDS_DISK
    if needs_disk and vm.spec.pool not in inventory.pools:
        return f"the pool {vm.spec.pool!r} is not there"
    if needs_disk and vm.pool_says:
        return f"pool {vm.spec.pool}: {vm.pool_says}"
    host = inventory.hosts.get(vm.owner.host)
    if vm.owner.phase is Phase.RUNNING and not vm.owner.reason and host is not None and host.drain is not None:
        return f"{host.name} is drained; it leaves when another host has room"
    if vm.spec.paused and state_of(vm, inventory) == RunState.PAUSED.value:
        return "its user has paused it"
    if vm.owner.phase is Phase.MIGRATING and not vm.owner.reason:
        return f"it is copied to {vm.owner.next_host}{_how_far(vm)}"
    if not vm.owner.reason and vm.owner.phase in (Phase.FENCING, Phase.STARTING) and (failure := last_failure(vm)):
        return f"it is tried again: {failure}"
    return vm.owner.reason


def last_failure(vm: Vm) -> str:
    """How the generation before this one ended by itself, until the host says something of this one; else nothing."""
    owner, report = vm.owner, vm.report
    if owner is None or report is None or report.uuid != owner.uuid or report.generation >= owner.generation:
        return ""
    return report.status if owner.failures and report.state is RunState.ENDED and not report.clean else ""


def _how_far(vm: Vm) -> str:
    """Of its memory."""
    assert vm.owner is not None
    departure = transfer(vm.owner, vm.arrival, vm.departure).departure
    if departure is None or not departure.copied_bytes:
        return ""
    return f": {departure.copied_bytes >> 20} MiB are there, {departure.left_bytes >> 20} are left"
