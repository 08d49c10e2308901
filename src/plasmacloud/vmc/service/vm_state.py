"""The user-facing state of a VM, and the reason for it."""

from typing import Final

from plasmacloud.control.silence import RESUME_COMMAND
from plasmacloud.vmc.controller.capacity import reasons_to_leave
from plasmacloud.vmc.controller.migration import transfer
from plasmacloud.vmc.controller.placement import format_cpus
from plasmacloud.vmc.model.admission import host_refusals
from plasmacloud.vmc.model.inventory import Inventory, Vm
from plasmacloud.vmc.model.lifecycle import Cause
from plasmacloud.vmc.model.live_restores import AWAITS_BACKUP
from plasmacloud.vmc.model.records import DISK_STALL, GUEST_SHUTDOWN, POWER_CUT, QEMU_STALL, Phase, RunState
from plasmacloud.vmc.model.shutdowns import NOT_SHUT_DOWN

VM_STATES: Final = (
    *(phase.value for phase in Phase),
    *("new", "deleting", "paused", "io-error", "unreachable", "unreadable", "unresponsive"),
)
"""All values that `state_of` can return."""
_STALLS: Final = {DISK_STALL: "its disk requests get no reply", QEMU_STALL: "its QEMU process does not respond"}
_STORED_REASONS: Final = {
    POWER_CUT: "powered off without a guest shutdown",
    GUEST_SHUTDOWN: "shut down",
    f"the guest exited: {GUEST_SHUTDOWN}": "the guest has shut itself down",
}
_NEEDS_DISK = (Phase.FENCING, Phase.STARTING, Phase.RUNNING, Phase.MIGRATING)


def state_of(vm: Vm, inventory: Inventory) -> str:
    """Return a VM's state: a `Phase` value, or another of `VM_STATES`.

    A VM is unreachable if its host has no lease or has just restarted. It is waiting if its host is lost and no other
    host can take it.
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
        if host.agent_is_silent:  # The VM's report expires with the heartbeat of the agent that wrote it.
            return "unreachable"
        report = vm.current_report
        if vm.owner.phase is Phase.RUNNING and report is not None and report.stall == QEMU_STALL:
            return "unresponsive"
        if (
            vm.owner.phase is Phase.RUNNING
            and report is not None
            and report.state in (RunState.PAUSED, RunState.BLOCKED)
        ):
            return str(report.state.value)
    return vm.owner.phase.value


def is_too_large(vm: Vm, inventory: Inventory) -> bool:
    """Return whether a user has asked to start a VM that fits no host. That is a mistake, and not an outage."""
    if vm.spec is None or vm.owner is None or vm.owner.phase is not Phase.WAITING:
        return False
    return vm.owner.cause in (Cause.LAUNCHED.value, Cause.STARTED.value) and any(
        host_refusals(None, vm.spec, inventory)
    )


def reason_of(vm: Vm, inventory: Inventory) -> str:
    """Return what a VM is waiting for or why it stopped, or "" if there is nothing to report."""
    if vm.illegible:
        return f"these records cannot be read: {', '.join(vm.illegible)}"
    if vm.spec is None:
        return "its record was deleted, so it is being stopped"
    if vm.has_missed_shutdown:
        return f"{NOT_SHUT_DOWN}; to cut its power, run `plasma vm stop --force {vm.name}`"
    if vm.spec.site is not None and not vm.spec.site.is_writable and not (vm.spec.deleted or vm.pool_says):
        return f"its role at this site is {vm.spec.site.role}; see `plasma site status`"
    if vm.owner is None:
        if not vm.spec.running:
            return ""
        alive = any(host.lease is not None for host in inventory.hosts.values())
        return "no controller has seen it yet" if alive else "no host is alive"
    needs_disk = vm.spec.deleted or vm.owner.phase in _NEEDS_DISK
    if needs_disk and vm.spec.pool not in inventory.pools:
        return f"the pool {vm.spec.pool!r} is offline"
    if needs_disk and (problem := inventory.pools[vm.spec.pool].problem):
        return f"pool {vm.spec.pool}: {problem}"
    if needs_disk and vm.pool_says:
        return f"pool {vm.spec.pool}: {vm.pool_says}"
    if needs_disk and vm.awaits_backup:
        return f"{AWAITS_BACKUP}; see `plasma status`"
    if vm.owner.phase is Phase.RUNNING and not vm.owner.reason and (stall := _stall(vm)):
        return stall
    host = inventory.hosts.get(vm.owner.host)
    if vm.owner.phase is Phase.RUNNING and not vm.owner.reason and host is not None and host.drain is not None:
        if vm.owner.outlasted_drain:
            return f"{host.name} is drained, but {NOT_SHUT_DOWN}"
        condition = "it can migrate live" if vm.spec.require_live_migration else "another host has capacity"
        return f"{host.name} is drained; the VM moves when {condition}"
    if vm.owner.phase is Phase.RUNNING and not vm.owner.reason and vm.owner.failed_restart == vm.spec.restarts > 0:
        return f"its restart has failed: {NOT_SHUT_DOWN}"
    if (report := vm.current_report) and report.plugged and report.plugged.silenced and not vm.owner.reason:
        return f"it is disconnected from outside networks until `{RESUME_COMMAND}`"
    if vm.spec.paused and state_of(vm, inventory) == RunState.PAUSED.value:
        return "paused by the user"
    if vm.owner.phase is Phase.RUNNING and not vm.owner.reason and (conditions := reasons_to_leave(vm, inventory)):
        return f"{vm.owner.host} {conditions[0].summary}"
    if vm.owner.phase is Phase.MIGRATING and not vm.owner.reason:
        return f"migrating to {vm.owner.next_host}{_how_far(vm)}"
    if not vm.owner.reason and vm.owner.phase in (Phase.FENCING, Phase.STARTING) and (failure := last_failure(vm)):
        return f"retrying after a failure: {failure}"
    return describe_reason(vm.owner.reason) or device_problem(vm)


def describe_reason(reason: str) -> str:
    """Return an owner's reason for people, with a stored code put into words."""
    return _STORED_REASONS.get(reason, reason)


def _stall(vm: Vm) -> str:
    return _STALLS.get(vm.current_report.stall, "") if vm.current_report is not None else ""


def was_powered_off(vm: Vm) -> bool:
    """Return whether the stop or restart that led to the VM's state has cut its power, although nobody forced it."""
    if vm.spec is None or vm.owner is None or vm.spec.force or vm.owner.phase is Phase.STOPPING:
        return False
    return vm.owner.reason == POWER_CUT if vm.owner.phase is Phase.STOPPED else vm.owner.after_power_cut


def health_of(vm: Vm, inventory: Inventory) -> str:
    """Return starting, healthy or unhealthy, or "" if nothing is known about the guest's operating system."""
    if vm.guest.health and _stall(vm):
        return "unhealthy"
    return vm.guest.health if state_of(vm, inventory) in (Phase.RUNNING.value, Phase.MIGRATING.value) else ""


def describe_growth(vm: Vm) -> str:
    """Say what a guest that can grow has got of its VM's size. Return "" if that has not changed since its start."""
    spec, owner, board, uptake = vm.spec, vm.owner, vm.board, vm.guest.uptake
    if spec is None or owner is None or board is None:
        return ""
    parts = list(board.obstacles(spec.size).values())
    size = f"{format_cpus(board.size.cpus)} and {board.size.memory_mib} MiB"
    if owner.denied_size == spec.size:
        parts.append(f"the guest keeps {size} until {owner.host} has the capacity, or until the VM moves")
    elif board.reachable(spec.size) != board.size:
        parts.append("the new size is not plugged in yet")
    elif board.size != board.boot:
        doubt = uptake.doubt if uptake and uptake.size == board.size else "the guest has not responded yet"
        parts.insert(0, f"{size} are plugged in; {doubt}" if doubt else f"the guest uses {size}")
    return "; ".join(parts)


def device_problem(vm: Vm) -> str:
    """Return why a change to the VM's disks or NICs has not taken effect, or ""."""
    export, report = vm.current_export, vm.current_report
    on_host = report.plugged.problem if report and report.plugged and report.state is not RunState.ENDED else ""
    return (export.volume_problem if export is not None else "") or on_host


def last_failure(vm: Vm) -> str:
    """Return how the previous generation crashed, or "" if it did not or the current one has been reported."""
    owner, report = vm.owner, vm.report
    if owner is None or report is None or report.uuid != owner.uuid or report.generation >= owner.generation:
        return ""
    return report.status if owner.failures and report.state is RunState.ENDED and not report.clean else ""


def _how_far(vm: Vm) -> str:
    """Describe the progress of a migration's memory copy."""
    assert vm.owner is not None
    departure = transfer(vm.owner, vm.arrival, vm.departure).departure
    if departure is None or not departure.copied_bytes:
        return ""
    slowed = f", guest slowed by {departure.throttle_percent} %" if departure.throttle_percent else ""
    return f": {departure.copied_bytes >> 20} MiB copied, {departure.left_bytes >> 20} MiB left{slowed}"
