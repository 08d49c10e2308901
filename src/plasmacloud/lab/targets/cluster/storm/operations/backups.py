"""Operations on the backups of VMs. Each verified backup is restored, at the latest when the round ends."""

import asyncio
import time

import msgspec
import zstandard

from plasmacloud.lab.targets.cluster.storm.healing import machines_return
from plasmacloud.lab.targets.cluster.storm.inventory import (
    RUNNING,
)
from plasmacloud.lab.targets.cluster.storm.model.disks import Capture, between
from plasmacloud.lab.targets.cluster.storm.operations.registry import operation
from plasmacloud.lab.targets.cluster.storm.operations.requests import change, insist
from plasmacloud.lab.targets.cluster.storm.operations.vms import (
    adopt_vm,
    copy_effects,
    delete_vm,
    ensure_running,
    ensure_stopped,
    leave_ovn,
)
from plasmacloud.lab.targets.cluster.storm.schedule import Step
from plasmacloud.lab.targets.cluster.storm.state import Backup, NotApplicable, Storm


@operation("POST /v1/vms/{name}/backups")
async def back_up(storm: Storm, step: Step) -> None:
    await leave_ovn(storm, step.vm)
    before = storm.capture(step.vm)
    response = await change(storm, f"POST /v1/vms/{step.vm}/backups")
    if not response.is_complete or not response.json["verified"]:
        raise NotApplicable("the backup is not known to be verified")
    _remember(storm, step.vm, response.json["name"], before)


def _remember(storm: Storm, vm: str, name: str, before: Capture) -> None:
    storm.backups.append(Backup(vm, name, between(before, storm.capture(vm)), storm.facts.below(f"vm/{vm}")))


async def _choose(storm: Storm, step: Step) -> Backup:
    if not any(backup.vm == step.vm for backup in storm.backups):
        await back_up(storm, step)
    return step.pick(*(backup for backup in storm.backups if backup.vm == step.vm), digit=1)


async def restore_backup(storm: Storm, backup: Backup, vm: str) -> None:
    """Replace ``vm`` by a new VM from a backup."""
    await delete_vm(storm, vm)
    request = f"POST /v1/vms/{backup.vm}/backups/{backup.name}/restore"
    await change(storm, request, {"name": vm, "start": True}, copy_effects(backup.facts, vm, RUNNING))
    backup.was_restored = True
    await adopt_vm(storm, vm, backup.capture)


@operation("POST /v1/vms/{name}/backups/{backup}/restore")
async def restore(storm: Storm, step: Step) -> None:
    await restore_backup(storm, await _choose(storm, step), step.pick(step.vm, step.other_vm))


@operation()
async def restore_in_place(storm: Storm, step: Step) -> None:
    await back_up(storm, step)
    backup, disk = storm.backups[-1], storm.disks[step.vm]
    await asyncio.sleep(2)  # The guest writes something that the restore must undo.
    await ensure_stopped(storm, step)
    storm.capture(step.vm)
    storm.causes.moved.add(disk.uuid)
    status, _ = await storm.plasma(
        "backup", "restore-vm", storm.deployment.backups, step.vm, backup.name, "--in-place", "--yes"
    )
    disk.roll_back(backup.capture, acknowledged=not status)
    backup.was_restored = not status
    await ensure_running(storm, step.vm)


@operation()
async def repair_backup(storm: Storm, step: Step) -> None:
    """Damage one of the VM's backups, let a verification find that, and take a new backup, which must be good."""
    await back_up(storm, step)
    backup, place = await _choose(storm, step), storm.deployment.backups
    await storm.faults_end()
    storm.backups = [each for each in storm.backups if each.vm != step.vm]
    folder = place / "vms" / step.vm
    names = msgspec.json.decode(zstandard.decompress((folder / "refs" / backup.name).read_bytes()), type=list[str])
    chunk = max((folder / "chunks" / name for name in names), key=lambda each: each.stat().st_size)
    chunk.write_bytes(bytes(chunk.stat().st_size))
    storm.journal.write(f"    overwrote {chunk.relative_to(place)}")
    status, _ = await storm.plasma("backup", "verify", place, backup.name, "--of", f"vms/{step.vm}")
    storm.journal.check("truth/backup-verify", "" if status else f"a damaged backup of {step.vm} passed verification")
    await back_up(storm, step)


@operation("PUT /v1/backup-jobs/{job}", "POST /v1/backup-jobs/{job}/run", "DELETE /v1/backup-jobs/{job}", slow=True)
async def run_backup_job(storm: Storm, step: Step) -> None:
    await leave_ovn(storm, step.vm)
    job, listing = "/v1/backup-jobs/nightly", f"/v1/vms/{step.vm}/backups"
    earlier, before = {it["name"] for it in await storm.get(listing)}, storm.capture(step.vm)
    in_twelve_hours = time.strftime("%H:%M", time.gmtime(time.time() + 12 * 3600))
    if (await insist(storm, f"PUT {job}", {"at": in_twelve_hours, "keep": 100})).is_refusal:
        raise NotApplicable("the job was refused")
    await insist(storm, f"POST {job}/run")

    async def unfinished() -> str:
        jobs = await storm.api.get("/v1/backup-jobs")
        return "" if any(each["finished_ns"] for each in jobs) else "a requested run of a backup job does not end"

    await machines_return(storm)
    storm.journal.check("healing/backup-job", await storm.persisting(unfinished, 3 * storm.deadline_s))
    await insist(storm, f"DELETE {job}")
    for backup in await storm.get(listing):
        if backup["verified"] and backup["name"] not in earlier:
            _remember(storm, step.vm, backup["name"], before)
