"""What the users of the cluster do: they create and delete VMs, and take snapshots and backups."""

import asyncio
from typing import Final

from plasmacloud.base.tasks import run_all
from plasmacloud.lab.targets.cluster.storm.healing import heal
from plasmacloud.lab.targets.cluster.storm.inventory import IMAGE
from plasmacloud.lab.targets.cluster.storm.operations.backups import define_job, restore, run_job
from plasmacloud.lab.targets.cluster.storm.operations.copies import renew_snapshot
from plasmacloud.lab.targets.cluster.storm.operations.identities import create_project
from plasmacloud.lab.targets.cluster.storm.operations.requests import change, send
from plasmacloud.lab.targets.cluster.storm.operations.vms import create_vm, delete_vm
from plasmacloud.lab.targets.cluster.storm.schedule import PROJECT, Step
from plasmacloud.lab.targets.cluster.year import reference_vm
from plasmacloud.lab.targets.cluster.year.observations import BACKUP_RETENTION, VM_QUOTA
from plasmacloud.lab.targets.cluster.year.state import Year

_TAG: Final = "important"
_KEPT_BACKUPS: Final = 2
_MEMORY_MIB: Final = {1: 64, 4: 512, 7: 128, 11: 256, 14: 64}
"""The residents that are larger than the rest, by their number."""
_ONE_VOLUME, _TWO_VOLUMES, _THREE_REPLICAS = 200, 0, 210
"""Variants of `create_vm`."""
_FIRST_SNAPSHOT, _SECOND_SNAPSHOT = 0, 20
"""Variants of `snapshot`."""


async def populate(year: Year) -> None:
    """Create the VMs in anti-affinity groups, use up the second project's quota, and fill the drives."""
    storm = year.storm
    await create_project(storm)
    quota = len(year.visitors(0)) + (year.reference is not None)
    await change(storm, f"PATCH /v1/quotas/{PROJECT}", {"vms": quota}, {f"project/{PROJECT}/quota": quota})
    await run_all(_launch_residents(year), *([year.reference.launch(_TAG)] if year.reference else []))
    await _launch_visitors(year, 0)
    await heal(storm)
    if year.reference is not None:
        vm = reference_vm.NAME
        await change(storm, f"POST /v1/vms/{vm}/snapshots", {"name": "new"}, {f"vm/{vm}/snapshot/new": True})
        await heal(storm)
    for machine in year.deployment.hosts:
        await asyncio.to_thread(year.deployment.fill_drive, machine)


async def _launch_residents(year: Year) -> None:
    most_replicas = _THREE_REPLICAS if len(year.deployment.hosts) > 2 else _ONE_VOLUME
    for number, vm in enumerate(year.residents):
        is_important = vm in year.important
        variant = _TWO_VOLUMES if is_important else most_replicas if number % 5 == 2 else _ONE_VOLUME
        labels = {"spread": year.group_of(vm), "tags": [_TAG] if is_important else []}
        step = Step(1, "launch", vm, variant=variant)
        await create_vm(year.storm, step, labels=labels, memory_mib=_MEMORY_MIB.get(number % 20, 32))


async def _launch_visitors(year: Year, month: int) -> None:
    for vm in year.visitors(month):
        await create_vm(year.storm, Step(1, "launch", vm, variant=_ONE_VOLUME))


async def turn_over(year: Year) -> None:
    """Replace last month's short-lived VMs. The quota must admit exactly as many as were deleted."""
    storm = year.storm
    for vm in year.visitors(year.month - 1):
        await delete_vm(storm, vm)
    await _launch_visitors(year, year.month)
    response = await send(storm, "POST /v1/vms", {"name": f"surplus@{PROJECT}", "image": IMAGE, "memory_mib": 32})
    if is_enforced := response.is_refusal and b"quota" in response.body:
        year.observations.reach(VM_QUOTA)
    storm.journal.check("truth/quota", "" if is_enforced else f"a VM beyond the quota was answered with {response}")


async def rotate_snapshots(year: Year) -> None:
    """Replace the older of each important VM's two snapshots.

    The months pass within a day, so the trash would keep every deleted snapshot, which would look like a leak.
    """
    for vm in year.important:
        variant = _FIRST_SNAPSHOT if year.month % 2 else _SECOND_SNAPSHOT
        await renew_snapshot(year.storm, Step(year.month, "snapshot", vm, variant=variant), purge=True)


async def trim(year: Year) -> None:
    assert year.reference is not None
    await year.reference.trim()


async def back_up(year: Year) -> None:
    """Run the backup job, which must add a verified backup of each important VM and prune the oldest."""
    storm, vms = year.storm, [*year.important, *([reference_vm.NAME] if year.reference else [])]
    if year.month == 1:
        await define_job(storm, keep=_KEPT_BACKUPS, tags=[_TAG])
    known = len(storm.backups)
    problem = await run_job(storm, vms)
    missing = ", ".join(sorted(set(vms) - {backup.vm for backup in storm.backups[known:]}))
    storm.journal.check("healing/backup-job", problem or (missing and f"the job made no verified backup of {missing}"))
    listed = {(vm, backup["name"]) for vm in vms for backup in await storm.get(f"/v1/vms/{vm}/backups")}
    for vm in vms:
        newest = [(vm, backup.name) for backup in storm.backups if backup.vm == vm][-_KEPT_BACKUPS:]
        storm.journal.check("data/backup-pruned", "" if listed.issuperset(newest) else f"{vm} has lost a recent backup")
    kept = [backup for backup in storm.backups if (backup.vm, backup.name) in listed]
    if len(kept) < len(storm.backups):
        year.observations.reach(BACKUP_RETENTION)
    storm.backups = kept


async def restore_vm(year: Year) -> None:
    """Delete a VM, and restore it from its oldest backup."""
    await restore(year.storm, Step(year.month, "restore", year.important[0]))
