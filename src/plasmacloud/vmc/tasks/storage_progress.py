"""Judges the tasks of storage servers from the store's records."""

from plasmacloud.base.stored_json import decode_or_none
from plasmacloud.common.tasks.records import TaskState
from plasmacloud.vmc.model.drives import drain_key
from plasmacloud.vmc.model.inventory import View
from plasmacloud.vmc.model.records import COPIES, SERVERS, VMS, VmSpec
from plasmacloud.vmc.model.replica_status import REBALANCES, format_progress, latest_version
from plasmacloud.vmc.model.scrubs import SCRUB_REQUESTS, ScrubRequest, describe_scrub
from plasmacloud.vmc.model.storage_records import Copies, DiskServer
from plasmacloud.vmc.storage.shared.disks.drive_classes import misplaced_volumes
from plasmacloud.vmc.tasks.goals import (
    DriveClassGoal,
    DriveDrainGoal,
    RebalanceGoal,
    ResyncGoal,
    ScrubGoal,
    VolumeMoveGoal,
)
from plasmacloud.vmc.tasks.observation import Observation


def server_in(view: View, pool: str, name: str) -> DiskServer | None:
    key = f"{SERVERS}{pool}/{name}"
    return decode_or_none(latest_version(view, key, view[key]), DiskServer) if key in view else None


def observe_resync(view: View, goal: ResyncGoal) -> Observation:
    """Judge the sync of one replica."""
    copies = decode_or_none(view.get(COPIES + goal.disk), Copies)
    if copies is None or copies.deleted:
        return Observation("the disk was deleted", TaskState.CANCELLED)
    if goal.target in copies.complete:
        return Observation(f"the replica on {goal.target} is in sync", TaskState.SUCCEEDED)
    if copies.joining != goal.target:
        return Observation(f"the pool abandoned the sync to {goal.target}", TaskState.CANCELLED)
    primary = server_in(view, copies.pool, copies.server)
    resync = primary.resyncs.get(goal.disk) if primary else None
    if resync is None:
        return Observation()
    progress = f"syncing a replica to {goal.target}{format_progress(resync)}"
    return Observation(progress=progress, done_bytes=resync.done_bytes, total_bytes=resync.total_bytes)


def observe_rebalance(view: View, pool: str, goal: RebalanceGoal) -> Observation:
    """Judge a rebalance, whose record is deleted both when it finishes and when it is cancelled."""
    disks = [copies for disk in goal.targets if (copies := decode_or_none(view.get(COPIES + disk), Copies))]
    moved = sum(goal.targets[copies.disk] in copies.complete for copies in disks)
    text = f"{moved} of {len(disks)} replicas have moved"
    if REBALANCES + pool in view:
        return Observation(text)
    return Observation(text, TaskState.SUCCEEDED if moved == len(disks) else TaskState.CANCELLED)


def _latest_scrub_request(view: View, pool: str) -> str:
    return request.id if (request := decode_or_none(view.get(SCRUB_REQUESTS + pool), ScrubRequest)) else ""


def observe_scrub(view: View, pool: str, goal: ScrubGoal) -> Observation:
    """Judge a scrub. It fails if damage remains."""
    reports = {name: server.scrub for name in goal.servers if (server := server_in(view, pool, name)) and server.scrub}
    text = "; ".join(
        f"{name}: {describe_scrub(reports[name]) if name in reports else 'offline'}" for name in goal.servers
    )
    latest = _latest_scrub_request(view, pool) if goal.request else ""
    if latest and any(report.request != latest for report in reports.values()):
        return Observation()
    if any(report.running for report in reports.values()):
        return Observation(progress=text)
    if any(report.damage for report in reports.values()):
        return Observation(text, TaskState.FAILED)
    if any(report.cancelled for report in reports.values()):
        return Observation("the scrub was cancelled", TaskState.CANCELLED)
    if len(reports) < len(goal.servers):
        return Observation(text, TaskState.INTERRUPTED)
    is_complete = all(report.last and not report.last.skipped for report in reports.values())
    return Observation(text, TaskState.SUCCEEDED if is_complete else TaskState.WARNING)


def observe_drive_drain(view: View, pool: str, goal: DriveDrainGoal) -> Observation:
    """Judge the drain of a drive."""
    if drain_key(goal.server, goal.path) not in view:
        return Observation("the drive was undrained", TaskState.CANCELLED)
    server = server_in(view, pool, goal.server)
    if server is None:
        return Observation(f"waiting for {goal.server}, which is offline")
    drive = next((drive for drive in server.drives if drive.path == goal.path), None)
    if drive is None:
        return Observation("the drive was removed", TaskState.CANCELLED)
    if drive.state == "drained":
        return Observation(f"{goal.path} on {goal.server} is empty", TaskState.SUCCEEDED)
    return Observation(drive.problem or f"volumes still to move: {drive.files}")


def observe_volume_move(view: View, goal: VolumeMoveGoal) -> Observation:
    """Judge the move of a volume between two drives."""
    server = server_in(view, goal.pool, goal.server)
    if server is None:
        return Observation(f"{goal.server} went offline", TaskState.INTERRUPTED)
    if (move := server.moving) and (move.disk, move.volume, move.target) == (goal.disk, goal.volume, goal.path):
        return Observation(progress=f"moving to {goal.path} on {goal.server} ({move.percent}%)")
    if (drive := server.drive_of(goal.disk, goal.volume)) and drive.path == goal.path:
        return Observation(f"moved to {goal.path} on {goal.server}", TaskState.SUCCEEDED)
    return Observation(server.stranded.get(goal.disk, "the volume was not moved"), TaskState.FAILED)


def observe_drive_class(view: View, vm: str, goal: DriveClassGoal) -> Observation:
    """Judge the move of all replicas of a volume to another class of drive. The pool retries until it succeeds."""
    copies = decode_or_none(view.get(COPIES + goal.disk), Copies)
    spec = decode_or_none(view.get(VMS + (copies.vm if copies else vm)), VmSpec)
    if spec is None or spec.uuid != goal.uuid or spec.deleted:
        return Observation("the VM was deleted or renamed", TaskState.CANCELLED)
    if spec.disk != goal.disk or spec.drive_classes.get(goal.volume, "") != goal.drive_class:
        return Observation("a later request replaced it", TaskState.CANCELLED)
    if copies is None or not goal.drive_class:
        return Observation("nothing had to move", TaskState.SUCCEEDED)
    for name in copies.complete:
        if (server := server_in(view, copies.pool, name)) is None:
            return Observation(f"waiting for {name}, which is offline")
        if (move := server.moving) and (move.disk, move.volume) == (goal.disk, goal.volume):
            text = f"moving to {move.target} on {name}"
            return Observation(text, progress=f"{text} ({move.percent}%)")
        if goal.volume in misplaced_volumes(server, spec, copies):
            reason = server.stranded.get(goal.disk)
            return Observation(f"waiting for {name}: {reason}" if reason else f"waiting for {name}")
    if copies.joining:
        return Observation(f"waiting for the replica on {copies.joining}")
    return Observation(f"all replicas are on the class {goal.drive_class}", TaskState.SUCCEEDED)
