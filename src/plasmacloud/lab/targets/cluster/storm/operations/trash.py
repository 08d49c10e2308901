"""Operations that delete a VM or a disk by mistake, and bring it back from the trash."""

import asyncio
from typing import Any

from plasmacloud.lab.targets.cluster.storm.healing import heal
from plasmacloud.lab.targets.cluster.storm.inventory import STOPPED
from plasmacloud.lab.targets.cluster.storm.model.disks import DATA
from plasmacloud.lab.targets.cluster.storm.operations.devices import set_attached
from plasmacloud.lab.targets.cluster.storm.operations.registry import operation
from plasmacloud.lab.targets.cluster.storm.operations.requests import WAIT, change, eventually, insist, send
from plasmacloud.lab.targets.cluster.storm.operations.vms import ensure_running, leave_ovn
from plasmacloud.lab.targets.cluster.storm.schedule import Step
from plasmacloud.lab.targets.cluster.storm.state import NotApplicable, Storm


@operation("POST /v1/trash/{entry}/restore")
async def undelete_vm(storm: Storm, step: Step) -> None:
    """The next audit requires every acknowledged write, every setting and every snapshot."""
    if storm.is_replicated:
        raise NotApplicable("a replicated VM returns fenced, as the operation `restore` already shows")
    await leave_ovn(storm, step.vm)
    await move_to_trash(storm, step.vm)
    await asyncio.sleep(step.pick(0, 1, 3))
    await restore_from_trash(storm, step.vm)
    await ensure_running(storm, step.vm)


async def move_to_trash(storm: Storm, vm: str) -> None:
    """Delete a VM. The model keeps it as a stopped VM, so the caller must restore it before the next audit."""
    storm.causes.started.add(storm.disks[vm].uuid)
    storm.causes.moved.add(storm.disks[vm].uuid)
    if (response := await send(storm, f"DELETE /v1/vms/{vm}?force=true&{WAIT}")).is_refusal:
        raise NotApplicable(f"refused with {response}")
    storm.facts.apply({f"vm/{vm}": STOPPED})

    async def still_there() -> str:
        status = (await send(storm, f"DELETE /v1/vms/{vm}?force=true&{WAIT}")).status
        return "" if status in (204, 404) else f"{vm} has not moved to the trash"

    if response.status != 204:
        await storm.faults_end()
        await eventually(storm, "healing/trash", still_there)


async def restore_from_trash(storm: Storm, vm: str, disk: str | None = None) -> None:
    """Restore a VM or a disk, and repeat the request until it has left the trash. Raises `RoundFailed`."""
    entry = await find_in_trash(storm, vm, disk)
    storm.journal.check("data/trash", "" if entry else f"the trash lacks {vm} {disk or ''}")

    async def still_in_trash() -> str:
        response = await send(storm, f"POST /v1/trash/{entry['id']}/restore")
        return "" if response.status in (200, 404) else f"{vm} {disk or ''} cannot be restored: {response}"

    if entry:
        await eventually(storm, "healing/trash", still_in_trash)


async def find_in_trash(storm: Storm, vm: str, disk: str | None) -> Any:
    entries = await storm.get("/v1/trash")
    return next((it for it in reversed(entries) if (it["uuid"], it["disk"]) == (storm.disks[vm].uuid, disk)), None)


@operation("DELETE /v1/trash/{entry}")
async def undelete_disk(storm: Storm, step: Step) -> None:
    """Delete the data disk, and then either restore it or purge it."""
    key, disk = f"vm/{step.vm}/disk/{DATA}", storm.disks[step.vm]
    if DATA not in disk.volumes or not disk.volumes[DATA].boots or storm.is_replicated:
        raise NotApplicable("the VM has no data disk that only this site has written")
    await set_attached(storm, step, attached=False)
    storm.capture(step.vm)
    storm.causes.moved.add(disk.uuid)
    facts = {key + rest: value for rest, value in storm.facts.below(key).items()}
    await change(storm, f"DELETE /v1/vms/{step.vm}/disks/{DATA}", None, storm.facts.removal(key))
    if step.pick(False, False, True):
        disk.delete_volume(DATA)
        if entry := await find_in_trash(storm, step.vm, DATA):
            await insist(storm, f"DELETE /v1/trash/{entry['id']}")
        return
    await restore_from_trash(storm, step.vm, DATA)
    storm.facts.apply(facts)
    disk.volumes[DATA].sizes.add(0)  # It is created again from its snapshot.
    await set_attached(storm, step, attached=True)
    await ensure_running(storm, step.vm)
    await heal(storm)
