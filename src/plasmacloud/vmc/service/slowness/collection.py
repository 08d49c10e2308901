"""Asks a VM's host and the servers of its replicas for their measurements, and no other machine."""

import asyncio
from collections.abc import Mapping
from typing import TYPE_CHECKING

import msgspec

from plasmacloud.base.tls import TlsFiles
from plasmacloud.identity.actor import Actor
from plasmacloud.vmc.host.usage.samples import HOST, UsageReport
from plasmacloud.vmc.host.usage.wait_meter import Limits
from plasmacloud.vmc.model.drive_load import DriveUse, LoadReport
from plasmacloud.vmc.model.inventory import Inventory, Vm
from plasmacloud.vmc.model.replica_status import ReplicaStatus
from plasmacloud.vmc.model.storage_records import Copies, DiskServer
from plasmacloud.vmc.service.slowness.diagnosis import diagnose
from plasmacloud.vmc.service.slowness.evidence import Diagnosis, Drive, Evidence
from plasmacloud.vmc.service.slowness.rates import PERIOD_S, VmUsage, usage_in, usual_latency_s
from plasmacloud.vmc.service.usage_reports import ask_hosts, ask_servers
from plasmacloud.vmc.service.visibility import sees_vm, visible_inventory
from plasmacloud.vmc.service.vm_state import state_of
from plasmacloud.vmc.service.vms.errors import no_such_vm
from plasmacloud.vmc.service.vms.live_inventory import read_cluster

if TYPE_CHECKING:
    from plasmacloud.client import Client


async def why_slow(client: "Client", name: str, period_s: float, tls: TlsFiles | None, actor: Actor) -> Diagnosis:
    """Return the diagnosis of about the last ``period_s``. Raises `NoSuchVm` and `ClientError`."""
    inventory, replicas, _ = await read_cluster(client)
    if (vm := inventory.vms.get(name)) is None or vm.spec is None:
        raise no_such_vm(name, visible_inventory(inventory, actor).vms)
    host, copies = vm.owner.host if vm.owner else "", replicas.copies.get(vm.spec.disk)
    servers = [replicas.servers[it] for it in _holders(copies) if it in replicas.servers] if host else []
    reports, loads = await asyncio.gather(
        ask_hosts(inventory, [host], tls, vm.spec.uuid, period_s), ask_servers(servers, tls, period_s)
    )
    return diagnose(evidence_of(vm, inventory, replicas, reports.get(host), loads, period_s), actor)


async def usage_of_vms(client: "Client", tls: TlsFiles | None, actor: Actor) -> dict[str, VmUsage]:
    """Return the recent usage of each VM that has a host and that ``actor`` may see. Raises `ClientError`."""
    inventory, _, _ = await read_cluster(client)
    places = {
        name: (vm.owner.host, vm.spec.uuid)
        for name, vm in inventory.vms.items()
        if vm.spec and vm.owner and vm.owner.host and sees_vm(actor, name)
    }
    reports = await ask_hosts(inventory, {host for host, _ in places.values()}, tls, period_s=PERIOD_S)
    return {
        name: usage_in(reports[host].samples.get(uuid, ()) if host in reports else (), PERIOD_S)
        for name, (host, uuid) in places.items()
    }


def evidence_of(
    vm: Vm,
    inventory: Inventory,
    replicas: ReplicaStatus,
    report: UsageReport | None,
    loads: Mapping[str, LoadReport],
    period_s: float,
) -> Evidence:
    """Combine the answer of a VM's host with those of its storage servers, which ``loads`` has by name. Pure."""
    assert vm.spec is not None
    copies, samples, names = replicas.copies.get(vm.spec.disk), report.samples if report else {}, report and report.vms
    own = [each for each in samples.get(vm.spec.uuid, ()) if vm.owner and each.run <= vm.owner.generation]
    drives: list[Drive] = []
    for name in _holders(copies):
        server = replicas.servers.get(name) or DiskServer(name=name, pool="", address="")
        drives += _drives(vm.name, vm.spec.disk, server, loads.get(name), replicas)
    return Evidence(
        vm=vm.name,
        state=state_of(vm, inventory),
        host=vm.owner.host if vm.owner else "",
        may_move=_may_move(vm, inventory),
        pool=vm.spec.pool,
        backend=copies.backend if copies else "",
        limits=Limits.of(vm.running_devices or vm.spec.devices),
        usage=usage_in(own, period_s),
        usual_latency_s=usual_latency_s(own, period_s),
        host_usage=usage_in(samples.get(HOST, ()), period_s),
        neighbours={
            name: usage_in(samples.get(uuid, ()), period_s)
            for uuid, name in (names or {}).items()
            if uuid != vm.spec.uuid
        },
        drives=tuple(drives),
    )


def _may_move(vm: Vm, inventory: Inventory) -> bool:
    if vm.spec is None or vm.owner is None or vm.spec.devices.host_devices:
        return False
    others = (name for name, host in inventory.hosts.items() if name != vm.owner.host and host.ready)
    return any(not vm.spec.hosts or inventory.is_among(name, vm.spec.hosts) for name in others)


def _holders(copies: Copies | None) -> list[str]:
    """Return the built-in servers for which a guest's writes wait."""
    return [] if copies is None or copies.backend else [*copies.complete, *filter(None, [copies.joining])]


def _drives(vm: str, disk: str, server: DiskServer, report: LoadReport | None, replicas: ReplicaStatus) -> list[Drive]:
    """Return those drives of a server that hold a disk, each with all its users."""
    paths = {(name, it): drive.path for drive in server.drives for name, each in drive.volumes.items() for it in each}
    users: dict[str, dict[str, DriveUse]] = {}
    stalls: dict[str, float] = {}
    for load in report.volumes if report and report.took_s else ():
        path, copies = paths.get((load.disk, load.volume), ""), replicas.copies.get(load.disk)
        if load.disk == disk:
            stalls[path] = load.stalled_s
        if name := vm if load.disk == disk else copies and copies.vm:
            on_drive = users.setdefault(path, {})
            pairs = zip(*map(msgspec.structs.astuple, (on_drive.get(name, DriveUse()), load.use)), strict=True)
            on_drive[name] = DriveUse(*(one + other for one, other in pairs))
    if report is None or not stalls:
        return [Drive(server=server.name, host=server.host)]
    is_alone = len(server.drives) < 2
    return [
        Drive(
            server=server.name,
            host=server.host,
            path="" if is_alone else path,
            seconds=report.took_s,
            stalled_s=stalled_s,
            users=users[path],
        )
        for path, stalled_s in stalls.items()
    ]
