"""Plan and apply the changes that make VMs match their descriptions. Other VMs are left alone."""

from collections.abc import Iterator, Mapping
from enum import Enum
from typing import TYPE_CHECKING, Any, Final

import msgspec

from plasmacloud.vmc.model.inventory import Inventory, Vm
from plasmacloud.vmc.model.records import VmSpec
from plasmacloud.vmc.model.spec import WantedVm
from plasmacloud.vmc.service import vms
from plasmacloud.vmc.service.vms import VmError

if TYPE_CHECKING:
    from plasmacloud.client import Client

_IMMUTABLE: Final = ("image", "pool", "disk_bytes")
_FROM_NEXT_START: Final = ("cpus", "memory_mib", "network", "screen", "hardware")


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
        for first in wanted.after:
            if first not in described and first not in inventory.vms:
                raise vms.no_such_vm(first, [*described, *inventory.vms])
        yield _step(name, wanted, inventory.vms.get(name))


def _step(name: str, wanted: WantedVm, there: Vm | None) -> Step:
    spec = there.spec if there is not None else None
    if spec is None:
        return Step(vm=name, wanted=wanted, action=Action.LAUNCH)
    if spec.deleted:
        raise VmError(f"{name} is being deleted", hint="try again in a moment")
    changes = wanted.differences(spec)
    if "cloud_init" in changes:
        raise VmError(
            f"{name}: cloud-init data cannot be changed, because the guest reads it only at its first boot",
            hint=f"delete {name} with its disk, and recreate it; or omit cloud-init",
        )
    for field in _IMMUTABLE:
        if field in changes:
            before, after = changes[field]
            raise VmError(
                f"{name}: {field.removesuffix('_bytes')} cannot be changed from {before!r} to {after!r}",
                hint=f"delete {name} with its disk, and recreate it; or give the new VM another name",
            )
    resized = spec.running and any(field in changes for field in _FROM_NEXT_START)
    action = Action.CHANGE if changes else Action.NOTHING
    return Step(vm=name, wanted=wanted, action=action, changes=changes, restart=resized)


async def carry_out(client: "Client", step: Step) -> VmSpec | None:
    """Execute a step. Return the last spec written, or None if nothing changed. Raises `VmError`."""
    wanted = step.wanted
    if step.action is Action.LAUNCH:
        return await vms.launch(client, name=step.vm, **msgspec.structs.asdict(wanted))
    written = None
    fields = {field: after for field, (_, after) in step.changes.items() if field != "running"}
    if fields:
        written = await vms.change(client, step.vm, **fields)
    if "running" in step.changes:
        written = await (vms.start if wanted.running else vms.stop)(client, step.vm)
    return written
