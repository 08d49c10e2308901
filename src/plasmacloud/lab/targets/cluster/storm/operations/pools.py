"""The operation that moves a VM's disks between the pool in Ceph and the built-in pool."""

from typing import Final

from plasmacloud.lab.targets.cluster.storm.deployment import BUILT_IN_POOL, DEFAULT_POOL
from plasmacloud.lab.targets.cluster.storm.healing import machines_return
from plasmacloud.lab.targets.cluster.storm.operations.registry import operation
from plasmacloud.lab.targets.cluster.storm.operations.requests import change, send
from plasmacloud.lab.targets.cluster.storm.operations.vms import ensure_running, ensure_stopped
from plasmacloud.lab.targets.cluster.storm.schedule import Step
from plasmacloud.lab.targets.cluster.storm.state import NotApplicable, Storm

MOVE_DISKS: Final = "move-disks"


@operation("POST /v1/vms/{name}/move")
async def move_disks(storm: Storm, step: Step) -> None:
    """Move the disks to the built-in pool and back, because the other operations use the default pool's images."""
    if storm.deployment.ceph is None:
        raise NotApplicable("only cluster-storm-rbd has two pools")
    disk = storm.disks[step.vm]
    for name in storm.facts.names(f"vm/{step.vm}/snapshot"):
        await change(storm, f"DELETE /v1/vms/{step.vm}/snapshots/{name}", None, {f"vm/{step.vm}/snapshot/{name}": None})
        disk.snapshots.pop(name, None)
    for expiring in await storm.get(f"/v1/vms/{step.vm}/snapshots?undo=true"):
        await change(storm, f"DELETE /v1/vms/{step.vm}/snapshots/{expiring['name']}")
    await ensure_stopped(storm, step)
    storm.causes.moved.add(disk.uuid)
    await _move(storm, step, BUILT_IN_POOL)
    await _move(storm, step, DEFAULT_POOL, runs_first=step.pick(True, False))
    await ensure_running(storm, step.vm)


async def _move(storm: Storm, step: Step, pool: str, *, runs_first: bool = False) -> None:
    """Request a move, and repeat it after the faults if it fails, as the manual advises."""

    async def attempt() -> str:
        try:
            if runs_first:
                await ensure_running(storm, step.vm)
            await ensure_stopped(storm, step)
        except NotApplicable as error:
            return str(error)
        response = await send(storm, f"POST /v1/vms/{step.vm}/move?pool={pool}")
        return "" if response.is_complete else f"{step.vm} cannot move to the pool {pool}: {response}"

    async def undeleted() -> str:
        vms = await storm.api.get("/v1/vms")
        return ", ".join(vm["name"] for vm in vms if vm["uuid"] == storm.disks[step.vm].uuid and vm["name"] != step.vm)

    if await attempt():
        runs_first = False
        await machines_return(storm)
        await storm.require("healing/move", attempt)
    actual = (await storm.get(f"/v1/vms/{step.vm}"))["spec"]["pool"]
    storm.journal.check("truth/move", "" if actual == pool else f"{step.vm} was moved to {pool}, but is in {actual}")
    if await storm.persisting(undeleted):
        await machines_return(storm)
        await storm.require("leftovers/staging-vm", undeleted)
