"""The manual's procedures for a lost replica, drive, machine or store."""

import os
import shutil
from functools import partial
from pathlib import Path
from typing import Any

from plasmacloud.guests.scribe import LOG_BYTES
from plasmacloud.lab.targets.cluster.storm.deployment import DEFAULT_POOL
from plasmacloud.lab.targets.cluster.storm.healing import BOOT_S, heal, machines_return
from plasmacloud.lab.targets.cluster.storm.inventory import (
    STOPPED,
    Replicas,
    read_facts,
    read_replicas,
    with_replaced_disks,
)
from plasmacloud.lab.targets.cluster.storm.model.causes import Harm
from plasmacloud.lab.targets.cluster.storm.model.disks import ROOT, Disk
from plasmacloud.lab.targets.cluster.storm.model.facts import Facts, unexplained_by_restore
from plasmacloud.lab.targets.cluster.storm.operations.machines import dead
from plasmacloud.lab.targets.cluster.storm.operations.registry import operation
from plasmacloud.lab.targets.cluster.storm.operations.requests import WAIT, change, follow_manual, insist, send
from plasmacloud.lab.targets.cluster.storm.operations.vms import (
    ensure_running,
)
from plasmacloud.lab.targets.cluster.storm.schedule import Step
from plasmacloud.lab.targets.cluster.storm.state import NotApplicable, Storm

BACK_UP_STORE, RESTORE_STORE = "back-up-store", "restore-store"


@operation("POST /v1/vms/{name}/promote-replica")
async def promote_needlessly(storm: Storm, step: Step) -> None:
    """Ask to continue from an outdated replica while a current one is online, which must lose nothing."""
    await heal(storm)
    await send(storm, f"POST /v1/vms/{step.vm}/promote-replica", {"accept_data_loss": True})


@operation("POST /v1/vms/{name}/bad-blocks")
async def zero_bad_blocks(storm: Storm, step: Step) -> None:
    """Ask to zero the bad blocks of a VM that has none, which must lose nothing."""
    await send(storm, f"POST /v1/vms/{step.vm}/bad-blocks", {"action": "zero"})


@operation("POST /v1/pools/{name}/scrub")
async def scrub(storm: Storm, step: Step) -> None:
    await change(storm, "POST /v1/pools/default/scrub")


@operation(slow=True)
async def repair_bit_rot(storm: Storm, step: Step) -> None:
    """Flip a bit in one replica between two scrubs. The next audit shows whether the right copy has won."""
    await ensure_running(storm, step.vm)
    await heal(storm)
    command = ("pool", "scrub", "--within", f"{storm.deadline_s:g}s")
    status, _ = await storm.plasma(*command)
    replicas = (await storm.read(lambda: read_replicas(storm.api)))[storm.disks[step.vm].uuid]
    if status or len(replicas.machines) < 2:
        raise NotApplicable("the first scrub has not confirmed two good copies")
    with (storm.deployment.pool(step.pick(*replicas.machines)) / replicas.file(ROOT)).open("r+b", buffering=0) as file:
        offset = LOG_BYTES + step.variant % 1000 * 1000
        os.pwrite(file.fileno(), bytes([os.pread(file.fileno(), 1, offset)[0] ^ 1]), offset)
    storm.journal.write(f"    flipped a bit at offset {offset} of {file.name}")
    await follow_manual(storm, *command)


@operation(slow=True)
async def replace_drive(storm: Storm, step: Step) -> None:
    machine = await storm.machine(step)
    await heal(storm)
    async with dead(storm, machine):
        await boot_with_new_drive(storm, machine)
    await heal(storm)


async def boot_with_new_drive(storm: Storm, machine: str) -> None:
    """Replace the pool's drive in a machine that is off."""
    deployment = storm.deployment
    deployment.erase(deployment.pool(machine))
    shutil.rmtree(deployment.pool(machine).with_name("saved-pool"), ignore_errors=True)
    await deployment.power_on(machine)
    await _confirm_new_disk(storm, machine, "pool")


@operation("DELETE /v1/hosts/{name}", slow=True)
async def replace_machine(storm: Storm, step: Step) -> None:
    machine = await storm.machine(step)
    await heal(storm)
    async with dead(storm, machine):
        await send(storm, f"DELETE /v1/hosts/{machine}")
        await boot_new_machine(storm, machine)
    await heal(storm)


async def boot_new_machine(storm: Storm, machine: str) -> None:
    """Remove a machine that is off from the cluster, and let an empty one join under its name."""
    deployment = storm.deployment
    await follow_manual(storm, "cluster", "leave", machine)
    deployment.erase(deployment.directory / machine)
    await _join(storm, machine)
    for role in ("objects", "metrics"):
        if machine in deployment.with_role(role):
            await _confirm_new_disk(storm, machine, role)
    await machines_return(storm)


async def _confirm_new_disk(storm: Storm, machine: str, role: str) -> None:
    async def booting() -> str:
        return "" if storm.deployment.servers[machine].roles() else f"`plasma server` does not start on {machine}"

    await storm.require("healing/role-down", booting, BOOT_S)
    await follow_manual(storm, "drive", "replaced", storm.deployment.directory / machine / role, on=machine)
    await follow_manual(storm, "server", "--reload", on=machine)


async def _join(storm: Storm, machine: str, inviter: str | None = None) -> None:
    token = (await follow_manual(storm, "cluster", "token", on=inviter)).split()[-1]
    await storm.deployment.power_on(machine, "cluster", "join", token)


def _store_backups(storm: Storm) -> tuple[Path, str, Path]:
    """Return the arguments that name the store's backups and their key."""
    return storm.deployment.directory / "store-backups", "--key-file", storm.deployment.directory / "store-backups.key"


@operation(slow=True)
async def back_up_store(storm: Storm, step: Step) -> None:
    await heal(storm)
    _store_backups(storm)[-1].write_text("5b" * 32)
    await follow_manual(storm, "backup", "run", *_store_backups(storm), "--store-only")
    storm.store_backup = storm.facts_by_uuid(storm.facts)


@operation("POST /v1/orphaned-disks/adopt", "DELETE /v1/backup-silence", slow=True)
async def restore_store(storm: Storm, step: Step) -> None:
    """Put the store back to its backup. The settings may go back in time with it, but the data of no VM may."""
    if storm.store_backup is None:
        await back_up_store(storm, step)
    await heal(storm)
    deployment, first = storm.deployment, step.pick("h1", "h2", "h3")
    storm.store_was_restored = storm.is_restoring_store = True
    replicas = await storm.read(lambda: read_replicas(storm.api))
    networks = await _read_networks(storm)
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

    await deployment.power_on(first, "cluster", "init", "--from-backup", *_store_backups(storm))
    await storm.require("healing/procedure", starting, BOOT_S)
    for machine in deployment.names:
        if machine != first:
            await _join(storm, machine, first)
    await follow_manual(storm, "iam", "review", "--accept")
    await machines_return(storm)
    if deployment.ceph is not None:
        await follow_manual(storm, *deployment.ceph.pool_add_command(DEFAULT_POOL), "--take-over")
    if deployment.with_role("objects"):
        await follow_manual(storm, "s3", "rebuild")
    if not (await storm.plasma("backup", "resume", "--yes")).status:
        is_silent = (await storm.api.send("GET", "/v1/backup-silence")).body == b'{"silent":true}'
        storm.journal.check("truth/backup-resume", "the cluster is still silent after its resumption" * is_silent)
    await _accept_restored_settings(storm, replicas, networks)


async def _read_networks(storm: Storm) -> dict[str, Any]:
    return dict((await storm.get("/v1/topology")).get("network", {}))


async def _accept_restored_settings(storm: Storm, latest: dict[str, Replicas], networks: dict[str, Any]) -> None:
    """Delete again what was deleted after the backup, and keep the disks' model for all that still exists.

    A VM whose disk is not among ``latest`` was moved or restored after the backup. It is deleted, and its new disk is
    adopted once the ``networks`` exist again.
    """
    restored = await storm.read(lambda: read_replicas(storm.api))
    moved = with_replaced_disks(restored, latest)
    for vm in storm.disks:
        storm.capture(vm)
    latest_facts = storm.facts_by_uuid(storm.facts)
    disks = {disk.uuid: disk for disk in storm.disks.values()}
    storm.disks, storm.backups = {}, []
    for vm in await storm.get("/v1/vms"):
        path = f"/v1/vms/{vm['name']}"
        if vm["uuid"] in moved or (disk := disks.pop(vm["uuid"], None)) is None:
            await insist(storm, f"DELETE {path}?force=true&{WAIT}")
            continue
        storm.disks[vm["name"]], disk.snapshots = disk, {}
        for snapshot in await storm.get(f"{path}/snapshots"):
            await insist(storm, f"DELETE {path}/snapshots/{snapshot['name']}?purge=true")
    await heal(storm)
    for name in sorted(networks.keys() - await _read_networks(storm)):
        await insist(storm, f"PUT /v1/networks/{name}?trial=0", networks[name])
    await _adopt_orphans(storm, list(disks.values()))
    observed = await storm.read(lambda: read_facts(storm.api))
    assert storm.store_backup is not None
    latest_facts |= {f"vm/{uuid}": STOPPED for uuid in disks}  # An adopted VM is stopped.
    problems = unexplained_by_restore(storm.facts_by_uuid(observed), storm.store_backup, latest_facts)
    storm.journal.check("truth/restored-settings", "; ".join(problems))
    storm.facts = Facts()
    storm.facts.apply(observed)
    storm.is_restoring_store = False


async def _adopt_orphans(storm: Storm, disks: list[Disk]) -> None:
    """Adopt the VMs that were created after the backup."""

    async def adopt(disk: Disk) -> str:
        for orphan in await storm.api.get("/v1/orphaned-disks"):
            if orphan["disk"].endswith(disk.uuid[:8]):
                body = {"disk": orphan["disk"], "name": f"adopted{len(storm.disks)}"}
                if (response := await send(storm, "POST /v1/orphaned-disks/adopt", body)).is_complete:
                    storm.disks[response.json["vm"]], disk.snapshots = disk, {}
                    return ""
        return f"the disk of the VM {disk.uuid} cannot be adopted"

    for disk in disks:
        await storm.require("healing/adoption", partial(adopt, disk))
    await heal(storm)
