"""Judges the tasks of VMs and hosts from the store's records."""

from typing import Final

from plasmacloud.base.stored_json import decode_or_none
from plasmacloud.common.tasks.records import TaskState
from plasmacloud.vmc.controller.drain import progress
from plasmacloud.vmc.controller.migration import was_booted
from plasmacloud.vmc.model import records
from plasmacloud.vmc.model.inventory import Inventory, View
from plasmacloud.vmc.model.live_restores import parse_live_restore
from plasmacloud.vmc.model.records import Departure, Move, Owner, Phase, Report, VmSpec
from plasmacloud.vmc.model.replica_status import ReplicaStatus, replica_status_in
from plasmacloud.vmc.model.shutdowns import NOT_SHUT_DOWN, has_missed_shutdown
from plasmacloud.vmc.model.storage_records import Copies, Export
from plasmacloud.vmc.storage.shared.disks.placement import Placement
from plasmacloud.vmc.tasks.goals import DrainGoal, MoveGoal, VmGoal
from plasmacloud.vmc.tasks.observation import Observation
from plasmacloud.vmc.tasks.storage_progress import server_in

OF_DISKS: Final = ("rollback", "restore")
"""The kinds of request whose progress is in the records of the disk."""
_REPLACED: Final = Observation("a later request replaced it", TaskState.CANCELLED)
_GONE: Final = Observation("the VM was deleted or renamed", TaskState.CANCELLED)
_NOT_SHUT_DOWN: Final = Observation(NOT_SHUT_DOWN, TaskState.FAILED)
_POWERED_OFF: Final = "the guest did not shut down in time, and was powered off"


def observe_request(view: View, kind: str, vm: str, goal: VmGoal) -> Observation:
    """Judge a user's request for a VM."""
    spec = decode_or_none(view.get(records.VMS + vm), VmSpec)
    owner = decode_or_none(view.get(records.OWNERS + vm), Owner)
    owner = owner if owner is not None and owner.uuid == goal.uuid else None
    if kind == "create" and not goal.running:
        return Observation("created, and not started", TaskState.SUCCEEDED)
    if spec is None or spec.uuid != goal.uuid:
        return Observation("deleted", TaskState.SUCCEEDED) if kind == "delete" else _GONE
    if kind == "delete" and not spec.deleted and (spec.running or spec.deletion_protection):
        return _REPLACED  # A termination has lapsed.
    if kind == "delete":
        return _step(view, vm, owner) if owner and owner.host else Observation("removing its disks")
    if spec.deleted:
        return _GONE
    if kind in OF_DISKS:
        return _rollback(view, spec, goal)
    if spec.running != goal.running or (kind == "stop" and spec.force and goal.force is False):
        return _REPLACED
    if kind == "stop" and has_missed_shutdown(spec, owner, decode_or_none(view.get(records.REPORTS + vm), Report)):
        return _NOT_SHUT_DOWN
    if kind == "stop":
        return _stop_result(spec, owner) or _step(view, vm, owner)
    if owner is None:
        return Observation()
    result = _migration_result(spec, owner, goal) if kind == "migrate" else _start_result(kind, owner, goal)
    return result or _step(view, vm, owner)


def _stop_result(spec: VmSpec, owner: Owner | None) -> Observation | None:
    if owner is not None and owner.phase is not Phase.STOPPED:
        return None
    if owner is not None and owner.reason == records.POWER_CUT and not spec.force:
        return Observation(_POWERED_OFF, TaskState.WARNING)
    if owner is not None and owner.reason == records.POWER_CUT:
        return Observation("powered off without a guest shutdown", TaskState.SUCCEEDED)
    return Observation("stopped", TaskState.SUCCEEDED)


def _start_result(kind: str, owner: Owner, goal: VmGoal) -> Observation | None:
    if owner.starts < goal.starts or owner.restarts < goal.restarts:
        return None
    if kind == "restart" and owner.failed_restart >= goal.restarts > 0:
        return _NOT_SHUT_DOWN
    if owner.phase in (Phase.FAILED, Phase.STOPPED):
        return _not_running(owner)
    if owner.phase not in (Phase.RUNNING, Phase.MIGRATING):
        return None
    if kind == "restart" and owner.after_power_cut:
        return Observation(f"running on {owner.host}; {_POWERED_OFF}", TaskState.WARNING)
    return Observation(f"running on {owner.host}", TaskState.SUCCEEDED)


def _migration_result(spec: VmSpec, owner: Owner, goal: VmGoal) -> Observation | None:
    if owner.migrations > goal.migrations:
        return _REPLACED
    if owner.phase in (Phase.FAILED, Phase.STOPPED):
        return _not_running(owner)
    if owner.migrations < goal.migrations or owner.phase is not Phase.RUNNING:
        return None
    if owner.stayed and (spec.migrations, spec.migrate_to) == (goal.migrations, owner.host):
        return Observation(f"already running on {owner.host}", TaskState.SUCCEEDED)
    if owner.stayed:
        state = TaskState.CANCELLED if spec.migrations > goal.migrations else TaskState.FAILED
        return Observation(f"stays on {owner.host}: {owner.stayed}", state)
    if was_booted(owner):
        return Observation(f"not migrated, but restarted on {owner.host} ({owner.cause})", TaskState.FAILED)
    return Observation(f"migrated to {owner.host}", TaskState.SUCCEEDED)


def _not_running(owner: Owner) -> Observation:
    return Observation(f"the VM is not running: {owner.reason or owner.phase.value}", TaskState.FAILED)


def _rollback(view: View, spec: VmSpec, goal: VmGoal) -> Observation:
    copies = decode_or_none(view.get(records.COPIES + spec.disk), Copies)
    export = decode_or_none(view.get(records.EXPORTS + spec.name), Export)
    is_cleared = not spec.rollback and spec.last_rollback == goal.rollback  # Every pool clears a finished request.
    if copies.restored == goal.rollback if copies else is_cleared:
        source = parse_live_restore(goal.rollback)
        if source is None:
            return Observation("rolled back", TaskState.SUCCEEDED)
        return (copies and _live_restore(view, copies)) or Observation(
            f"restored from {source.backup_name}", TaskState.SUCCEEDED
        )
    if spec.rollback != goal.rollback:
        return _REPLACED
    problem = export.problem if export else ""
    return Observation(problem) if export and export.rollback_fails else Observation(progress=problem)


def _live_restore(view: View, copies: Copies) -> Observation | None:
    """Describe the arrival of a disk's data, or return None once it no longer depends on its backup."""
    primary = server_in(view, copies.pool, copies.server)
    status = ReplicaStatus({primary.name: primary} if primary else {}, {})
    if (restore := status.restore(copies)) is None:
        return None
    progress = status.describe_restore(copies)
    return Observation(progress=progress, done_bytes=restore.done_bytes, total_bytes=restore.total_bytes)


def _step(view: View, vm: str, owner: Owner | None) -> Observation:
    """Describe the phase that a VM is passing through."""
    if owner is None:
        return Observation()
    reason = f": {owner.reason}" if owner.reason else ""
    match owner.phase:
        case Phase.WAITING:
            return Observation(f"waiting{reason}")
        case Phase.FENCING:
            export = decode_or_none(view.get(records.EXPORTS + vm), Export)
            return Observation(
                f"preparing its disks for {owner.host}{reason}", progress=export.problem if export else ""
            )
        case Phase.STARTING:
            return Observation(f"starting on {owner.host}")
        case Phase.STOPPING:
            return Observation(f"stopping on {owner.host}")
        case Phase.MIGRATING:
            text = f"copying its memory from {owner.host} to {owner.next_host}"
            sent = decode_or_none(view.get(records.DEPARTURES + vm), Departure)
            if sent is None or sent.generation != owner.next_generation:
                return Observation(text)
            return Observation(
                text,
                progress=f"{text}: {sent.left_bytes >> 20} MiB left",
                done_bytes=sent.copied_bytes,
                total_bytes=sent.copied_bytes + sent.left_bytes,
            )
    return Observation()


def observe_move(view: View, vm: str, goal: MoveGoal) -> Observation:
    """Judge a failover, an evacuation or a restart after a crash."""
    move = decode_or_none(view.get(records.move_key(vm, goal.generation)), Move)
    owner = decode_or_none(view.get(records.OWNERS + vm), Owner)
    if move is None or owner is None or move.uuid != goal.uuid:
        return _GONE
    if move.problem:
        return Observation(f"stays on {move.from_host}: {move.problem}", TaskState.FAILED)
    if move.running_ns:
        return Observation(
            f"{'migrated to' if move.stopped_ns else 'restarted on'} {move.to_host}", TaskState.SUCCEEDED
        )
    if owner.phase in (Phase.STOPPING, Phase.STOPPED):
        return Observation("the VM was stopped", TaskState.CANCELLED)
    if owner.generation > goal.generation or owner.phase in (Phase.WAITING, Phase.FAILED):
        return Observation(f"did not start on {move.to_host}: {owner.reason or owner.cause}", TaskState.FAILED)
    if owner.generation == goal.generation and owner.phase is Phase.RUNNING:
        return Observation(f"running on {owner.host}", TaskState.SUCCEEDED)
    return _step(view, vm, owner)


def observe_drain(view: View, inventory: Inventory, host: str, goal: DrainGoal) -> Observation:
    """Judge the drain of a host by the same rules as `plasma host drain`."""
    drain = inventory.hosts[host].drain if host in inventory.hosts else None
    if drain is None or drain.since_ns != goal.since_ns:
        return Observation("the host was undrained", TaskState.CANCELLED)
    vms = progress(inventory, host, goal.vms)
    if vms.leaving:
        return Observation(f"VMs still to move: {', '.join(vms.leaving)}")
    problems = [f"{vm} keeps running on {host}: {reason}" for vm, reason in vms.staying.items()]
    problems += [f"{vm} is not running: {reason}" for vm, reason in vms.down.items()]
    if problems:
        text = "; ".join(problems)
        return Observation(text, is_stalled=True) if vms.unsettled else Observation(text, TaskState.FAILED)
    placement = Placement(inventory, replica_status_in(view))
    disks = placement.left_by_drain(host)
    if moving := sorted(copies.vm for copies in disks if placement.is_misplaced(copies)):
        return Observation(f"disks still to move: {', '.join(moving)}")
    if uncopied := placement.uncopied_snapshots(host):
        obstacles = filter(None, map(placement.snapshot_obstacle, uncopied))
        return Observation("; ".join([f"snapshots still to copy: {', '.join(uncopied)}", *obstacles]))
    only_here = [
        copies.vm
        for copies in disks
        if all(placement.machines[server.name] == host for server in placement.places.sources(copies))
    ]
    remarks = {"restarted instead of migrated": vms.restarted, "it has the only copy of the disks of": only_here}
    warnings = [f"{remark}: {', '.join(names)}" for remark, names in remarks.items() if names]
    warnings += filter(None, map(placement.lack_of_room, disks))
    return Observation("; ".join(["drained", *warnings]), TaskState.WARNING if warnings else TaskState.SUCCEEDED)
