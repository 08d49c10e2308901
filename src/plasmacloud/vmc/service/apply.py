"""Plan and apply the changes that make VMs match their descriptions. Other VMs are left alone."""

from collections.abc import Iterable, Iterator, Mapping
from enum import Enum
from typing import TYPE_CHECKING, Any

import msgspec

from plasmacloud.base.errors import ConfigError
from plasmacloud.identity.projects import project_of, qualify
from plasmacloud.vmc.model.board import Size
from plasmacloud.vmc.model.inventory import Inventory, Vm
from plasmacloud.vmc.model.records import VmSpec
from plasmacloud.vmc.model.settings import BASIC_SETTINGS, SETTINGS
from plasmacloud.vmc.model.spec import WantedVm
from plasmacloud.vmc.service import vms
from plasmacloud.vmc.service.pool_capacity import judge_capacity
from plasmacloud.vmc.service.vms import VmError, Warn
from plasmacloud.vmc.service.vms.live_inventory import read_records
from plasmacloud.vmc.storage.shared.disks.placement import PREFIXES
from plasmacloud.vmc.storage.shared.disks.placement_rebalance import placement_in

if TYPE_CHECKING:
    from plasmacloud.client import Client


class Action(Enum):
    """The action that `apply` takes for a VM."""

    NOTHING = "is as described"
    LAUNCH = "launched"
    CHANGE = "changed"


class Step(msgspec.Struct, frozen=True, kw_only=True):
    """The planned action for one VM.

    ``changes`` maps each differing field to its (stored, desired) values. ``restart`` means that some take effect only
    after a restart.
    """

    vm: str
    wanted: WantedVm
    action: Action
    changes: Mapping[str, tuple[Any, Any]] = {}
    restart: bool = False


def plan(described: Mapping[str, WantedVm], inventory: Inventory) -> Iterator[Step]:
    """Yield one step per described VM, in order. Raises `VmError` if an immutable field would change."""
    for name, wanted in described.items():
        for first in (qualify(each, project_of(name)) for each in wanted.after):
            if project_of(first) != project_of(name):
                raise vms.NotAllowedInProject(f"{name} cannot be started after {first}, which is not in its project")
            if first not in described and first not in inventory.vms:
                raise vms.no_such_vm(first, [*described, *inventory.vms])
        yield _step(name, wanted, inventory.vms.get(name))


def _step(name: str, wanted: WantedVm, there: Vm | None) -> Step:
    spec = there.spec if there is not None else None
    if spec is None:
        return Step(vm=name, wanted=wanted, action=Action.LAUNCH)
    if spec.deleted:
        raise VmError(f"{name} is being deleted", hint="try again in a moment")
    try:
        changes = wanted.differences(spec)
    except ConfigError as error:
        raise ConfigError(f"{name}: {error}", hint=error.hint) from error
    for field, (before, after) in changes.items():
        if SETTINGS[field].about.immutable:
            raise VmError(
                f"{name}: {field} cannot be changed from {before!r} to {after!r}",
                hint=f"name the pool {before!r} in the description, or move the VM first"
                if field == "pool"
                else f"delete {name} with its disk, and recreate it; or give the new VM another name",
            )
    grows = there and there.board and not there.board.obstacles(Size(wanted.cpus, wanted.memory_mib))
    later = changes.keys() - (Size._fields if grows else ())
    restart = spec.running and any(SETTINGS[field].about.restart for field in later)
    if spec.running and "disks" in changes:  # SATA has no hot-plug.
        before, after = (
            {name for name, it in disks.items() if it.attached and it.bus == "sata"} for disks in changes["disks"]
        )
        restart |= before != after
    action = Action.CHANGE if changes else Action.NOTHING
    return Step(vm=name, wanted=wanted, action=action, changes=changes, restart=restart)


async def check(client: "Client", steps: Iterable[Step], warn: Warn = None) -> None:
    """Refuse all steps if the cluster would refuse one of them, or lacks capacity for all. Raises `PlasmaError`."""
    specs, warnings = [], list[str]()
    for step in steps:
        try:
            specs.append(await _write(client, step, warnings.append, dry_run=True))
        except (VmError, ConfigError) as error:
            named = str(error) if step.vm in str(error).split() else f"{step.vm}: {error}"
            raise type(error)(named, hint=error.hint) from error
    for project in sorted({spec.project for spec in specs if spec is not None}):
        for refusal in (await vms.read_allocator(client, project)).quota_refusals([*filter(None, specs)]):
            raise vms.QuotaExceeded(refusal.problem, hint=refusal.hint)
    warnings += judge_capacity(placement_in(await read_records(client, *PREFIXES)), filter(None, specs))
    for warning in dict.fromkeys(warnings):
        if warn is not None:
            warn(warning)


async def carry_out(client: "Client", step: Step) -> VmSpec | None:
    """Execute a step. Return the last spec written, or None if nothing changed. Raises `VmError`."""
    written = await _write(client, step, dry_run=False)
    if "running" in step.changes:
        written = await (vms.start if step.wanted.running else vms.stop)(client, step.vm)
    return written


async def _write(client: "Client", step: Step, warn: Warn = None, *, dry_run: bool) -> VmSpec | None:
    wanted, launches = step.wanted, step.action is Action.LAUNCH
    fields = {
        name: getattr(wanted, name) for name in BASIC_SETTINGS if launches or name in step.changes.keys() - {"running"}
    }
    if dry_run:
        fields.pop("after", None)  # `plan` has checked it, and may name VMs that do not exist yet.
    fields |= {"configuration": wanted.configuration, "warn": warn, "dry_run": dry_run}
    if launches:
        return await vms.launch(client, name=step.vm, inherit_references=True, **fields)  # The file declares the name.
    if step.changes.keys() - {"running"}:
        return await vms.change(client, step.vm, **fields)
    return None
