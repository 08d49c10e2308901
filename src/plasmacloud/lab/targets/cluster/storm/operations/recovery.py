"""The manual's procedures for a lost replica, drive, machine or store."""

import shutil

from plasmacloud.lab.targets.cluster.storm.healing import heal, machines_return
from plasmacloud.lab.targets.cluster.storm.inventory import (
    read_facts,
)
from plasmacloud.lab.targets.cluster.storm.model.causes import Harm
from plasmacloud.lab.targets.cluster.storm.model.disks import DATA
from plasmacloud.lab.targets.cluster.storm.model.facts import Facts
from plasmacloud.lab.targets.cluster.storm.operations.machines import dead
from plasmacloud.lab.targets.cluster.storm.operations.registry import operation
from plasmacloud.lab.targets.cluster.storm.operations.requests import WAIT, follow_manual, insist, send
from plasmacloud.lab.targets.cluster.storm.schedule import Step
from plasmacloud.lab.targets.cluster.storm.state import Storm

BACK_UP_STORE, RESTORE_STORE = "back-up-store", "restore-store"


@operation("POST /v1/vms/{name}/promote-replica")
async def promote_needlessly(storm: Storm, step: Step) -> None:
    """Ask to continue from an outdated replica while a current one is online, which must lose nothing."""
    await heal(storm)
    await send(storm, f"POST /v1/vms/{step.vm}/promote-replica", {"accept_data_loss": True})


@operation(slow=True)
async def replace_drive(storm: Storm, step: Step) -> None:
    machine, deployment = await storm.machine(step), storm.deployment
    await heal(storm)
    async with dead(storm, machine):
        shutil.rmtree(deployment.pool(machine))
        shutil.rmtree(deployment.pool(machine).with_name("saved-pool"), ignore_errors=True)
        deployment.pool(machine).mkdir()
        await deployment.power_on(machine)
        await follow_manual(storm, "disk", "replaced", deployment.pool(machine), on=machine)
        await follow_manual(storm, "server", "--reload", on=machine)
    await heal(storm)


@operation("DELETE /v1/hosts/{name}", slow=True)
async def replace_machine(storm: Storm, step: Step) -> None:
    machine, deployment = await storm.machine(step), storm.deployment
    await heal(storm)
    async with dead(storm, machine):
        await send(storm, f"DELETE /v1/hosts/{machine}")
        await follow_manual(storm, "cluster", "leave", machine)
        shutil.rmtree(deployment.directory / machine)
        await _join(storm, machine)
        await machines_return(storm)
    await heal(storm)


async def _join(storm: Storm, machine: str, inviter: str | None = None) -> None:
    token = (await follow_manual(storm, "cluster", "token", on=inviter)).split()[-1]
    await storm.deployment.power_on(machine, "cluster", "join", token)


@operation(slow=True)
async def back_up_store(storm: Storm, step: Step) -> None:
    await heal(storm)
    await follow_manual(storm, "backup", "run", storm.deployment.directory / "store-backups", "--store-only")
    storm.store_is_backed_up = True


@operation(slow=True)
async def restore_store(storm: Storm, step: Step) -> None:
    """Put the store back to its backup. The settings may go back in time with it, but the data of no VM may."""
    if not storm.store_is_backed_up:
        await back_up_store(storm, step)
    await heal(storm)
    deployment, first = storm.deployment, step.pick("h1", "h2", "h3")
    storm.store_was_restored = True
    storm.causes.faults.append((Harm.POWER_CUT, deployment.names, storm.deadline_s))
    await deployment.power_off(deployment.names)
    for server in deployment.servers.values():
        server.plan.config.unlink()
        (server.plan.run_dir / "endpoints").unlink()
        for directory in (server.plan.pki, server.plan.directory / "store"):
            shutil.rmtree(directory, ignore_errors=True)
    log = deployment.servers[first].process.log_path
    offset = log.stat().st_size

    async def starting() -> str:
        output = log.read_bytes()[offset:].decode(errors="replace")
        return "" if "nothing is protected" in output else f"`plasma cluster init` does not finish: {output[-300:]}"

    await deployment.power_on(first, "cluster", "init", "--from-backup", deployment.directory / "store-backups")
    await storm.require("healing/procedure", starting, 3 * storm.deadline_s)
    for machine in deployment.names:
        if machine != first:
            await _join(storm, machine, first)
    await machines_return(storm)
    if deployment.with_role("objects"):
        await follow_manual(storm, "s3", "rebuild")
    await storm.plasma("backup", "resume", "--yes")
    await _accept_restored_settings(storm)


async def _accept_restored_settings(storm: Storm) -> None:
    """Delete again what was deleted after the backup, and keep the disks' model for all that still exists."""
    for vm in storm.disks:
        storm.capture(vm)
    disks = {disk.uuid: disk for disk in storm.disks.values()}
    storm.disks, storm.backups = {}, []
    for vm in await storm.get("/v1/vms"):
        path = f"/v1/vms/{vm['name']}"
        if (disk := disks.get(vm["uuid"])) is None:
            await insist(storm, f"DELETE {path}?force=true&{WAIT}")
            continue
        storm.disks[vm["name"]], disk.snapshots = disk, {}
        if DATA not in vm["spec"]["disks"]:
            disk.volumes.pop(DATA, None)
        for snapshot in await storm.get(f"{path}/snapshots"):
            await insist(storm, f"DELETE {path}/snapshots/{snapshot['name']}")
    await heal(storm)
    storm.facts = Facts()
    storm.facts.apply(await storm.read(lambda: read_facts(storm.api)))
