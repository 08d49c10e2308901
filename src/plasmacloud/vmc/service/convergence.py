"""Whether a VM is as its user wanted it: what everybody waits for who has given an order."""

from plasmacloud.base.errors import ExitCode, PlasmaError
from plasmacloud.vmc.model.inventory import Vm
from plasmacloud.vmc.model.records import Phase, RunState, VmSpec


class NeverArrives(PlasmaError):
    """The VM has come to a stop elsewhere, and will not go on by itself."""

    exit_code = ExitCode.FAILED


def has_arrived(vm: Vm | None, ordered: VmSpec) -> bool:
    """``ordered``: the specification that was written with the order. Raises `NeverArrives`."""
    there = vm is not None and vm.spec is not None and vm.spec.uuid == ordered.uuid
    if vm is None or vm.spec is None or not there or ordered.deleted:
        return not there and not ordered.running
    if not ordered.running:
        return not vm.spec.running and (vm.owner is None or vm.owner.phase is Phase.STOPPED)
    return _runs(vm, ordered)


def has_moved(vm: Vm | None, ordered: VmSpec) -> bool:
    """The same for a VM that was to migrate. Raises `NeverArrives` when it stays where it is."""
    owner = vm.owner if vm is not None else None
    if vm is None or owner is None or owner.uuid != ordered.uuid or owner.migrations < ordered.migrations:
        return False
    if owner.phase is Phase.RUNNING and owner.stayed:
        raise NeverArrives(f"{ordered.name} stays on {owner.host}: {owner.stayed}")
    return _runs(vm, ordered)


def has_stayed(vm: Vm | None, ordered: VmSpec) -> bool:
    """The same for one whose move was to be broken off; it may have been too late for that."""
    owner = vm.owner if vm is not None else None
    return owner is not None and owner.migrations >= ordered.migrations and owner.phase is Phase.RUNNING


def _runs(vm: Vm, ordered: VmSpec) -> bool:
    """For this order, not an earlier one; and whether it is paused as ordered."""
    owner = vm.owner
    if owner is None or owner.uuid != ordered.uuid:
        return False
    if owner.starts < ordered.starts or owner.restarts < ordered.restarts:
        return False
    if owner.phase in (Phase.FAILED, Phase.STOPPED):
        raise NeverArrives(f"{ordered.name} is {owner.phase.value}: {owner.reason}")
    state = vm.current_report.state if vm.current_report is not None else None
    stands = state is RunState.PAUSED or (ordered.paused and state is RunState.BLOCKED)
    return owner.phase is Phase.RUNNING and stands == ordered.paused
