"""Prepares the cluster for a case, and empties it afterwards."""

import asyncio

from plasmacloud.lab.targets.cluster.partial_failures.cases import FaultCase
from plasmacloud.lab.targets.cluster.partial_failures.expectations import PLAIN_VM
from plasmacloud.lab.targets.cluster.partial_failures.scene import UEFI_VM, Scene
from plasmacloud.lab.targets.cluster.storm.deployment import Equipment
from plasmacloud.lab.targets.cluster.storm.faults import FAULTS
from plasmacloud.lab.targets.cluster.storm.faults.hosts import firmware_descriptors
from plasmacloud.lab.targets.cluster.storm.healing import heal
from plasmacloud.lab.targets.cluster.storm.inventory import IMAGE, RUNNING, read_replicas
from plasmacloud.lab.targets.cluster.storm.operations.requests import WAIT, follow_manual, insist, send
from plasmacloud.lab.targets.cluster.storm.operations.vms import create_vm
from plasmacloud.lab.targets.cluster.storm.schedule import Step
from plasmacloud.lab.targets.cluster.storm.state import NotApplicable, Storm


async def set_scene(storm: Storm, case: FaultCase, turn: int) -> Scene:
    """Launch a VM for each machine, and put the one whose ``turn`` it is where the case needs it.

    Raises `NotApplicable` or `RoundFailed`.
    """
    fault, names = FAULTS[case.fault], storm.deployment.names
    fault.check_equipment()
    if case.uefi:
        if not firmware_descriptors():
            raise NotApplicable("OVMF is not installed")
        storm.equipment &= ~Equipment.TPM
    if case.lease:
        await follow_manual(storm, "cluster", "failover", "set", "--lease", case.lease)
    vms = [f"vm{number}" for number, _ in enumerate(names, 1)]
    launches = (create_vm(storm, Step(1, "launch", vm, variant=PLAIN_VM)) for vm in vms)
    for error in filter(None, await asyncio.gather(*launches, return_exceptions=True)):
        raise error
    await heal(storm)
    by_uuid = await storm.read(lambda: read_replicas(storm.api))
    preferred = fault.machine or names[turn % len(names)]
    vm = max(vms, key=lambda name: by_uuid[storm.disks[name].uuid].machines[0] == preferred)
    replicas = by_uuid[storm.disks[vm].uuid]
    primary, secondary = replicas.machines[:2]
    (third,) = set(names) - {primary, secondary}
    host = fault.machine or (third if case.remote else primary)
    if await _move(storm, vm, host):
        await heal(storm)
    if case.uefi:
        await _launch_uefi_vm(storm, host)
    machine = {"primary": primary, "secondary": secondary}.get(case.strikes, host)
    versions = {it.disk: len(await storm.api.versions("copies", it.disk)) for it in by_uuid.values()}
    pool_pid = storm.deployment.servers[machine].role_pid("pool")
    storm.journal.write(f"  {vm} runs on {host}, with its primary on {primary} and its secondary on {secondary}")
    return Scene(storm, machine, vm, host, primary, versions, pool_pid)


async def _move(storm: Storm, vm: str, host: str) -> bool:
    """Migrate a VM to a host, and return whether that was necessary."""
    requests = []

    async def elsewhere() -> str:
        status = (await storm.api.get(f"/v1/vms/{vm}"))["status"]
        if status["state"] == RUNNING:
            if status["host"] == host:
                return ""
            requests.append(await send(storm, f"POST /v1/vms/{vm}/migrate?to={host}&{WAIT}"))
        return f"{vm} cannot be migrated to {host}: {requests[-1] if requests else status['reason']}"

    await storm.require("healing/migration", elsewhere)
    return bool(requests)


async def _launch_uefi_vm(storm: Storm, host: str) -> None:
    """Launch a VM that is no part of the model, because UEFI does not boot the scribe."""

    async def unprotected() -> str:
        status = await storm.api.get("/v1/status")
        return "" if status["may_die"] else str(status["sentence"])

    body = {"image": IMAGE, "memory_mib": 128, "network": "none", "firmware": "uefi"}
    if (response := await insist(storm, f"PUT /v1/vms/{UEFI_VM}?{WAIT}", body)).is_refusal:
        raise NotApplicable(f"a VM with UEFI was refused: {response}")
    await _move(storm, UEFI_VM, host)
    await storm.require("healing/unprotected", unprotected)


async def delete_vms(storm: Storm, *names: str) -> None:
    """Delete these VMs, or all. Raises `RoundFailed`."""

    async def remaining() -> str:
        vms = [vm for vm in await storm.api.get("/v1/vms") if not names or vm["name"] in names]
        for vm in vms:
            if vm["status"]["state"] != "deleting":
                await send(storm, f"DELETE /v1/vms/{vm['name']}?force=true&purge=true")
        return "; ".join(f"{vm['name']} is {vm['status']['state']} ({vm['status']['reason']})" for vm in vms)

    await storm.require("leftovers/undeletable-vm", remaining)


async def clear_scene(storm: Storm, case: FaultCase) -> None:
    """Leave the cluster without VMs, changed settings or hosts on probation. Raises `RoundFailed`."""
    await delete_vms(storm)
    if case.lease:
        await follow_manual(storm, "cluster", "failover", "reset")
    for machine in storm.deployment.names:
        await insist(storm, f"POST /v1/hosts/{machine}/undrain")
