"""Operations that move volumes between the drives of a machine. The moves continue during the following steps."""

import asyncio

from plasmacloud.lab.targets.cluster.storm.healing import machines_return
from plasmacloud.lab.targets.cluster.storm.operations.registry import operation
from plasmacloud.lab.targets.cluster.storm.operations.requests import change, insist
from plasmacloud.lab.targets.cluster.storm.schedule import Step
from plasmacloud.lab.targets.cluster.storm.state import NotApplicable, Storm


@operation()
async def change_drive_class(storm: Storm, step: Step) -> None:
    name, drive_class = step.pick(*storm.disks[step.vm].volumes), step.pick("ssd", "hdd", "any", digit=1)
    storm.following |= storm.uuids  # A replica may move to another machine.
    await change(storm, f"PATCH /v1/vms/{step.vm}/disks/{name}", {"drive_class": drive_class})


@operation("POST /v1/drives/drain")
async def drain_drive(storm: Storm, step: Step) -> None:
    machine = await storm.machine(step)
    drive = {"server": machine, "path": str(step.pick(storm.deployment.pool(machine), storm.deployment.hdd(machine)))}

    async def undrain() -> str:
        response = await insist(storm, "POST /v1/drives/drain", {**drive, "draining": False})
        return f"the drive cannot be undrained: {response}" if response.is_refusal else ""

    storm.following |= storm.uuids
    if (await insist(storm, "POST /v1/drives/drain", drive)).is_refusal:
        raise NotApplicable("the drain was refused")
    await asyncio.sleep(step.pick(2, 5, digit=1))
    await machines_return(storm)
    await storm.require("healing/drain", undrain)
