"""Follows volumes that move to other drives, and prints their progress."""

import asyncio
from collections.abc import Callable

from plasmacloud.cli.common.cloud.interface import Cloud
from plasmacloud.cli.common.errors import Incomplete, say
from plasmacloud.cli.common.output import safe
from plasmacloud.cli.vm.progress import WaitTimeout
from plasmacloud.vmc.model.devices import ROOT_DISK
from plasmacloud.vmc.model.inventory import InventoryReader
from plasmacloud.vmc.model.replica_status import ReplicaStatus, replica_status_in
from plasmacloud.vmc.model.storage_records import DiskServer
from plasmacloud.vmc.storage.shared.disks.drive_classes import misplaced_volumes
from plasmacloud.vmc.storage.shared.disks.placement import Placement

_HINT = "the request stays in effect; see `plasma pool drive list`"


def describe_moves(places: ReplicaStatus, server: DiskServer) -> dict[str, str]:
    """Describe, by disk, the move that a server is carrying out and those that it cannot carry out."""
    vms = {disk: copies.vm for disk, copies in places.copies.items()}
    lines = {
        disk: f"{server.name} cannot move {f'a disk of {vms[disk]}' if disk in vms else disk} between its drives: {why}"
        for disk, why in server.stranded.items()
    }
    if move := server.moving:
        subject = f"the disk {move.volume or ROOT_DISK} of {vms.get(move.disk, move.disk)}"
        lines[move.disk] = f"{server.name} is moving {subject} to {move.target} ({move.percent}%)"
    return lines


async def wait_for_classes(cloud: Cloud, disk: str, within_s: float) -> None:
    """Wait until all replicas of a disk are on the classes that it asks for. Raises `WaitTimeout`."""

    def remaining(placement: Placement) -> list[str]:
        places = placement.places
        copies = places.copies.get(disk)
        vm = placement.inventory.vms.get(copies.vm) if copies else None
        if copies is None or vm is None or vm.spec is None:
            return []
        if copies.joining or not places.servers.keys() >= set(copies.complete):
            return [f"the disk of {copies.vm}: {places.say(copies)}"]
        servers = [places.servers[name] for name in copies.complete]
        return [
            describe_moves(places, server).get(disk, f"waiting for {server.name}")
            for server in servers
            if misplaced_volumes(server, vm.spec, copies)
        ]

    await _follow(cloud, remaining, within_s)


async def wait_for_drain(cloud: Cloud, server_name: str, path: str, within_s: float) -> None:
    """Wait until a drive is empty. Raises `WaitTimeout` or `Incomplete`."""

    def remaining(placement: Placement) -> list[str]:
        server = placement.places.servers.get(server_name)
        drive = next((each for each in server.drives if each.path == path), None) if server else None
        if server is None or drive is None or not drive.draining:
            return [f"waiting for {server_name}"]
        if not drive.files:
            return []
        if drive.problem:
            raise Incomplete(safe(f"{path} cannot be drained, because it has failed: {drive.problem}"), hint=_HINT)
        moves = (line for disk, line in describe_moves(placement.places, server).items() if disk in drive.volumes)
        return [f"volumes left on {path}: {drive.files}", *moves]

    await _follow(cloud, remaining, within_s)


async def _follow(cloud: Cloud, remaining: Callable[[Placement], list[str]], within_s: float) -> None:
    loop, reader, printed = asyncio.get_running_loop(), InventoryReader(with_trash=True), list[str]()
    deadline_s = loop.time() + within_s
    async with cloud.mirror("inventory", "replicas") as mirror:
        while lines := remaining(Placement(reader.read(mirror.view), replica_status_in(mirror.view, with_trash=True))):
            for line in lines:
                if line not in printed:
                    say(safe(line))
            printed = lines
            if not await mirror.changed(mirror.revision, deadline_s - loop.time()):
                raise WaitTimeout(safe(f"the move has not finished: {'; '.join(lines)}"), hint=_HINT)
