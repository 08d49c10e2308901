"""Describes what a command would destroy. The text is empty if there is no such object, which the request reports."""

from typing import TYPE_CHECKING

from plasmacloud.base.units import format_size
from plasmacloud.cli.common.output import format_time

if TYPE_CHECKING:
    from plasmacloud.cli.common.cloud.interface import Cloud


async def of_vm(cloud: "Cloud", vm: str) -> str:
    disks, snapshots = await _disks(cloud, vm), [each.name for each in await cloud.snapshots(vm)]
    also = f", and the snapshots {', '.join(snapshots)}" if snapshots else ""
    return f"the VM {vm} with the disks {', '.join(disks.values())}{also}"


async def of_disk(cloud: "Cloud", vm: str, name: str) -> str:
    disks = await _disks(cloud, vm)
    return f"the disk {disks[name]} of {vm}" if name in disks else ""


async def of_snapshot(cloud: "Cloud", vm: str, name: str, prefix: str = "") -> str:
    times = [format_time(each.created_ns / 1e9) for each in await cloud.snapshots(vm) if each.name == name]
    return f"{prefix}the snapshot {name} of {vm}, taken at {times[0]}" if times else ""


async def is_snapshot_damaged(cloud: "Cloud", vm: str, name: str) -> bool:
    """Return whether a read or a scrub has found a block of the snapshot that it could not repair."""
    from plasmacloud.vmc.model.replica_status import replica_status_in

    servers = replica_status_in((await cloud.state("replicas")).view).servers.values()
    return any(each.label == f"{name} of {vm}" for server in servers if server.scrub for each in server.scrub.damage)


async def _disks(cloud: "Cloud", vm: str) -> dict[str, str]:
    disks = await cloud.disks(vm)
    return {it.name: f"{it.name} ({format_size(it.size_bytes)})" if it.size_bytes else it.name for it in disks}
