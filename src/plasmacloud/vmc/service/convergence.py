"""Predicates for whether a request for a VM has taken effect, used by everything that waits for one."""

from plasmacloud.base.errors import ExitCode, PlasmaError
from plasmacloud.vmc.controller.migration import was_booted
from plasmacloud.vmc.model.devices import PlugProblem, hot_plugged
from plasmacloud.vmc.model.hardware import has_hot_plug
from plasmacloud.vmc.model.inventory import Vm
from plasmacloud.vmc.model.records import Owner, Phase, RunState, VmSpec
from plasmacloud.vmc.model.shutdowns import NOT_SHUT_DOWN
from plasmacloud.vmc.model.storage_records import ROOT


class NotConverging(PlasmaError):
    """The VM has settled in another state, and will not reach the requested one by itself."""

    exit_code = ExitCode.FAILED


def has_converged(vm: Vm | None, ordered: VmSpec) -> bool:
    """Return whether the VM matches ``ordered``, the spec that the request wrote. Raises `NotConverging`."""
    there = vm is not None and vm.spec is not None and vm.spec.uuid == ordered.uuid
    if vm is None or vm.spec is None or not there or ordered.deleted:
        return not there and not ordered.running
    if not ordered.running:
        if vm.has_missed_shutdown and _has_seen_stop(vm.spec, ordered):
            raise _not_shut_down(ordered.name, f"`plasma vm start {ordered.name}` withdraws the stop")
        return not vm.spec.running and (vm.owner is None or vm.owner.phase is Phase.STOPPED)
    return _runs(vm, ordered)


def _has_seen_stop(spec: VmSpec, ordered: VmSpec) -> bool:
    return not spec.running and spec.repeated_stops >= ordered.repeated_stops


def has_restarted(vm: Vm | None, ordered: VmSpec) -> bool:
    """Return whether the guest has booted again. Raises `NotConverging`, also if it has not shut down."""
    owner = vm.owner if vm is not None else None
    if owner is not None and owner.uuid == ordered.uuid and owner.failed_restart >= ordered.restarts:
        raise _not_shut_down(ordered.name, "it starts again if the guest still powers off")
    return has_converged(vm, ordered)


def _not_shut_down(name: str, outlook: str) -> NotConverging:
    hint = f"{outlook}; give it more time with --within, or cut its power with `plasma vm stop --force {name}`"
    return NotConverging(f"{name}: {NOT_SHUT_DOWN}", hint=hint)


def has_devices(vm: Vm | None, ordered: VmSpec) -> bool:
    """Return whether a running guest has the requested disk sizes and hot-pluggable devices. Raises `NotConverging`."""
    spec, owner = (vm.spec, vm.owner) if vm is not None else (None, None)
    if vm is None or spec is None or spec.uuid != ordered.uuid:
        return False
    if (spec.devices, spec.volumes, spec.disk_bytes) != (ordered.devices, ordered.volumes, ordered.disk_bytes):
        return False
    if owner is None or owner.phase in (Phase.STOPPED, Phase.STOPPING, Phase.WAITING, Phase.FAILED):
        return True
    report, export = vm.current_report, vm.current_export
    if report is None or export is None or owner.phase is not Phase.RUNNING:
        return False
    if report.plugged is None or not export.volumes:  # There is nothing to compare the request with.
        return True
    sizes = {ROOT: spec.disk_bytes} | {it.name: it.size_bytes for it in spec.volumes if not it.deleted}
    if any(export.volumes.get(name, -1) < size_bytes for name, size_bytes in sizes.items()):
        if export.volume_problem:
            raise NotConverging(f"{spec.name}: {export.volume_problem}")
        return False
    running, told = report.plugged.devices, report.plugged.sizes
    wanted = hot_plugged(running, spec.devices, export.volumes, report.hardware)
    if has_hot_plug(report.hardware) and (running != wanted or vm.closing_disks):
        if report.plugged.problem:
            raise NotConverging(f"{spec.name}: {report.plugged.problem}")
        return False
    return all(size_bytes >= export.volumes.get(name, 0) for name, size_bytes in told.items())


def has_grown(vm: Vm | None, ordered: VmSpec) -> bool:
    """Return whether it is known how much of the requested size the guest uses. Raises `NotConverging`."""
    if not (ordered.devices.max_cpus or ordered.devices.max_memory_mib or (vm and vm.board)):
        return True
    if vm is None or vm.spec is None or (vm.spec.uuid, vm.spec.size) != (ordered.uuid, ordered.size):
        return False
    owner, board, report = vm.owner, vm.board, vm.current_report
    if owner is None or owner.phase is not Phase.RUNNING:
        return owner is None or owner.phase not in (Phase.FENCING, Phase.STARTING, Phase.MIGRATING)
    if board is None or owner.denied_size == ordered.size:
        return True
    if board.reachable(ordered.size) != board.size:
        if report and report.plugged and report.plugged.has_problem(PlugProblem.GROWTH):
            raise NotConverging(f"{ordered.name}: {report.plugged.problem}")
        return False
    return board.size in (board.boot, vm.guest.uptake and vm.guest.uptake.size) or ordered.paused


def has_applied(vm: Vm | None, ordered: VmSpec) -> bool:
    """Return whether the VM has the requested state, devices and size. Raises `NotConverging`."""
    return has_converged(vm, ordered) and has_devices(vm, ordered) and has_grown(vm, ordered)


def was_reset(vm: Vm | None, ordered: VmSpec) -> bool:
    """Return whether the requested reset has happened. Raises `NotConverging` if its QEMU process has gone."""
    report, request = vm and vm.current_report, ordered.reset
    if report and request and report.guest.reset_serial >= request.serial:
        return True
    if not report or not request or report.started_ns != request.started_ns or report.state is RunState.ENDED:
        raise NotConverging(f"{ordered.name} has stopped or moved before its reset was confirmed")
    return False


def has_moved(vm: Vm | None, ordered: VmSpec) -> bool:
    """Return whether a requested migration has completed. Raises `NotConverging` if it has failed."""
    owner = vm.owner if vm is not None else None
    if vm is None or owner is None or owner.uuid != ordered.uuid or owner.migrations < ordered.migrations:
        return False
    if owner.phase is Phase.RUNNING and owner.stayed:
        raise NotConverging(f"{ordered.name} stays on {owner.host}: {owner.stayed}")
    _refuse_restarted(owner, ordered)
    return _runs(vm, ordered)


def has_stayed(vm: Vm | None, ordered: VmSpec) -> bool:
    """Return whether a cancelled migration has ended, even if it had completed. Raises `NotConverging`."""
    owner = vm.owner if vm is not None else None
    if owner is None or owner.migrations < ordered.migrations:
        return False
    _refuse_restarted(owner, ordered)
    return owner.phase is Phase.RUNNING


def _refuse_restarted(owner: Owner, ordered: VmSpec) -> None:
    """Raise `NotConverging` if a migration request was ended by a new boot of the guest."""
    if owner.phase is Phase.RUNNING and not owner.stayed and was_booted(owner):
        raise NotConverging(f"{ordered.name} was not migrated: it was restarted on {owner.host} ({owner.cause})")


def _runs(vm: Vm, ordered: VmSpec) -> bool:
    """Return whether the VM runs as a result of this request or a later one, and is paused exactly if requested."""
    owner = vm.owner
    if owner is None or owner.uuid != ordered.uuid:
        return False
    if owner.starts < ordered.starts or owner.restarts < ordered.restarts:
        return False
    if owner.phase in (Phase.FAILED, Phase.STOPPED):
        raise NotConverging(f"{ordered.name} is {owner.phase.value}: {owner.reason}")
    state = vm.run_state
    stands = state is RunState.PAUSED or (ordered.paused and state is RunState.BLOCKED)
    return owner.phase is Phase.RUNNING and stands == ordered.paused
