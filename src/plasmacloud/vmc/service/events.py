"""Describe the differences between two inventories as human-readable events."""

from collections.abc import Iterator

import msgspec

from plasmacloud.control.tracked_dict import changed_keys
from plasmacloud.vmc.model.inventory import Host, Inventory, Vm
from plasmacloud.vmc.model.records import POWER_CUT, Owner, Phase, RunState, VmSpec
from plasmacloud.vmc.service.vm_state import describe_reason, last_failure


class InventoryEvent(msgspec.Struct, frozen=True, kw_only=True):
    """An event. ``kind`` is host, pool or vm."""

    kind: str
    name: str
    what: str


def events_between(before: Inventory, after: Inventory) -> Iterator[InventoryEvent]:
    """Yield the events between two inventories, missing any state that came and went in between.

    Host and pool events come first, because they cause the VM events.
    """
    for name in sorted({*before.hosts, *after.hosts}):
        if what := _host(before.hosts.get(name), after.hosts.get(name)):
            yield InventoryEvent(kind="host", name=name, what=what)
    for name in sorted(before.pools.keys() ^ after.pools.keys()):
        yield InventoryEvent(kind="pool", name=name, what="is online" if name in after.pools else "is offline")
    changed = sorted(changed_keys(before.vms, after.vms))
    earlier, later = ({name: each.vms[name] for name in changed if name in each.vms} for each in (before, after))
    new_names = {
        vm.spec.uuid: name for name, vm in later.items() if name not in earlier and vm.spec and not vm.spec.staging
    }
    gone = (
        vm.spec
        for name, vm in earlier.items()
        if name not in later and vm.spec and not (vm.spec.deleted or vm.spec.staging)
    )
    renamed = {spec.name: new_names[spec.uuid] for spec in gone if spec.uuid in new_names}
    for old, new in renamed.items():  # Neither event has the other name, which its reader may not be allowed to see.
        yield InventoryEvent(kind="vm", name=old, what="is renamed")
        yield InventoryEvent(kind="vm", name=new, what="is the new name of a renamed VM")
    for name in sorted({*earlier, *later} - {*renamed, *renamed.values()}):
        if name in earlier and name in later and _has_lost_power(earlier[name], later[name]):
            yield InventoryEvent(kind="vm", name=name, what="was powered off, because the guest did not shut down")
        if what := _vm(earlier.get(name), later.get(name)):
            yield InventoryEvent(kind="vm", name=name, what=what)


def _host(before: Host | None, after: Host | None) -> str:
    if after is not None and after.death is not None and (before is None or before.death != after.death):
        return f"was confirmed dead by {after.death.operator}: {after.death.reason}"
    old = before.lease if before else None
    new = after.lease if after else None
    if old is not None and new is None:
        return "has lost its lease"
    if old is None and new is not None:
        return "is alive"
    if old is not None and new is not None and old.incarnation != new.incarnation:
        return "has restarted"
    if after is not None and (before.drain if before else None) != after.drain:
        reason = f": {after.drain.reason}" if after.drain and after.drain.reason else ""
        return f"is drained{reason}" if after.drain else "accepts VMs again"
    return ""


def _vm(before: Vm | None, after: Vm | None) -> str:
    if after is None or after.spec is None:
        return "is deleted"
    if before is None or before.spec is None or before.spec.uuid != after.spec.uuid:
        return (
            f"is launched from {after.spec.declared_image}"
            if after.owner is None
            else _phase(after, after.owner, after.spec)
        )
    if after.owner is not None and _step(after.owner) != _step(before.owner):
        return _phase(after, after.owner, after.spec)
    if after.run_state != before.run_state and after.owner is not None and after.owner.phase is Phase.RUNNING:
        is_moving = not after.spec.paused and any(vm.export and vm.export.moving for vm in (before, after))
        return {
            RunState.PAUSED: "is paused: its primary replica is moving" if is_moving else "is paused",
            RunState.BLOCKED: "is stalled: its disk is unreachable",
            RunState.RUNNING: "has resumed",
        }.get(after.run_state, "")  # type: ignore[arg-type]
    if after.pool_says and after.pool_says != before.pool_says:
        return f"pool {after.spec.pool}: {after.pool_says}"
    if after.spec.deleted and not before.spec.deleted:
        return "is being deleted"
    return ""


def _has_lost_power(before: Vm, after: Vm) -> bool:
    """Return whether a host has just powered off a guest that was asked to shut down."""
    report, is_forced = after.report, after.spec is None or after.spec.force
    if (
        after.owner
        and before.owner
        and after.owner.after_power_cut
        and after.owner.generation > before.owner.generation
    ):
        return before.report is None or before.report.status != POWER_CUT  # The report may have come and gone.
    return report is not None and report.status == POWER_CUT and report != before.report and not is_forced


def _step(owner: Owner | None) -> tuple[object, ...]:
    return () if owner is None else (owner.generation, owner.phase, owner.reason, owner.stayed)


def _phase(vm: Vm, owner: Owner, spec: VmSpec) -> str:
    """Describe the phase that a VM has entered."""
    because = f": {describe_reason(owner.reason)}" if owner.reason else ""
    match owner.phase:
        case Phase.FENCING:
            failure = f" ({said})" if (said := last_failure(vm)) else ""
            return f"{owner.cause}{failure}: generation {owner.generation} goes to {owner.host}"
        case Phase.STARTING:
            disk = "its disk is ready" if owner.generation == 1 else "older generations are fenced from its disk"
            return f"{disk}; starting on {owner.host}"
        case Phase.RUNNING if owner.stayed:
            return f"stays on {owner.host}: {owner.stayed}"
        case Phase.RUNNING:
            return f"runs on {owner.host}"
        case Phase.MIGRATING:
            return f"is migrating from {owner.host} to {owner.next_host}"
        case Phase.STOPPING if owner.next_host:
            return f"is shutting down on {owner.host} to restart on {owner.next_host}"
        case Phase.STOPPING:
            return f"is {'powering off' if spec.force else 'shutting down'} on {owner.host}"
        case Phase.WAITING:
            return f"is waiting{because}"
        case Phase.STOPPED:
            return f"is stopped{because}"
        case Phase.FAILED:
            return f"has failed{because}"
