"""All conditions of a cluster: those that machines report, and those that follow from other records."""

from collections.abc import Callable, Iterable, Iterator
from typing import Final

from plasmacloud.control.conditions import SPACE, Condition, Effect
from plasmacloud.operations.health.drive_conditions import drive_conditions
from plasmacloud.operations.health.links import find_link_conditions
from plasmacloud.operations.health.sites import site_conditions
from plasmacloud.operations.health.snapshot import Snapshot
from plasmacloud.operations.health.storage_links import storage_link_conditions
from plasmacloud.vmc.model.devices import PlugProblem
from plasmacloud.vmc.model.records import RunState

VM_DEVICE: Final = "vm-device"


def _reported(snapshot: Snapshot) -> Iterator[Condition]:
    for conditions in snapshot.inventory.conditions.values():
        yield from (each for each in conditions if each.kind != SPACE)  # See `space_conditions`.


def _failed_devices(snapshot: Snapshot) -> Iterator[Condition]:
    for name, vm in snapshot.inventory.vms.items():
        report = vm.current_report
        if report is None or report.plugged is None or report.state is RunState.ENDED:
            continue
        if report.plugged.has_problem(PlugProblem.STATE_PROCESS):
            yield Condition(
                machine=report.host,
                kind=VM_DEVICE,
                subject=name,
                message=f"runs {name} with a failed device: {report.plugged.problem}",
                command=f"plasma vm restart {name}",
            )


_FINDERS: Final[tuple[Callable[[Snapshot], Iterable[Condition]], ...]] = (
    # Only reported conditions affect placement. The others appear in the status alone.
    _reported,
    _failed_devices,
    storage_link_conditions,
    find_link_conditions,
    drive_conditions,
    site_conditions,
)


def find_conditions(snapshot: Snapshot) -> list[Condition]:
    """Return all conditions, the most severe first."""
    effects = list(Effect)
    return sorted(
        (condition for finder in _FINDERS for condition in finder(snapshot)),
        key=lambda each: (not each.down, -effects.index(each.effect), each.machine, each.kind, each.subject),
    )
