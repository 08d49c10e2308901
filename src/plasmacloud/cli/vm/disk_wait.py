"""Wait for disks to move after a migration or a drain, and print their progress."""

import asyncio
from collections.abc import Callable, Iterable

from plasmacloud.cli.common.cloud.interface import Cloud
from plasmacloud.cli.common.errors import Incomplete, say
from plasmacloud.cli.common.output import safe
from plasmacloud.cli.vm.progress import WaitTimeout
from plasmacloud.operations.maintenance.machine import ResyncWatch
from plasmacloud.vmc.model.inventory import InventoryReader
from plasmacloud.vmc.model.replica_status import replica_status_in
from plasmacloud.vmc.storage.shared.disks.placement import Placement


async def wait_for_disks(
    cloud: Cloud,
    which: Callable[[Placement], Iterable[str]],
    within_s: float,
    drained: str = "",
    *,
    by_progress: bool = False,
) -> Placement:
    """Wait until the selected disks have moved and are replicated again. Raises `WaitTimeout` on timeout.

    With ``by_progress``, the time counts from the last progress of a resync.
    """
    reader, said, resyncs = InventoryReader(with_trash=True), dict[str, str](), ResyncWatch()
    deadline_s = asyncio.get_running_loop().time() + within_s
    async with cloud.mirror("inventory", "replicas") as mirror:
        while True:
            moves, left = Placement(reader.read(mirror.view), replica_status_in(mirror.view, with_trash=True)), []
            for disk in sorted({*which(moves), *said} & moves.places.copies.keys()):
                copies = moves.places.copies[disk]
                if said.setdefault(disk, now := moves.places.say(copies)) != now:
                    said[disk] = now
                    say(safe(f"the disk of {copies.vm}: {now}"))
                vm = moves.inventory.vms.get(copies.vm)
                handing_over = vm is not None and vm.export is not None and vm.export.moving
                if handing_over or moves.is_misplaced(copies) or (moves.is_short(copies) and copies.size_bytes):
                    left.append(safe(copies.vm))
            left += [
                safe(f"{vm} ({moves.snapshot_obstacle(vm) or 'snapshots'})") for vm in moves.uncopied_snapshots(drained)
            ]
            if not left:
                return moves
            if by_progress and resyncs.has_advanced(moves.places.servers.values()):
                deadline_s = asyncio.get_running_loop().time() + within_s
            if not await mirror.changed(mirror.revision, deadline_s - asyncio.get_running_loop().time()):
                raise WaitTimeout(
                    f"the disks of {', '.join(left)} are still being moved", hint="see `plasma pool list`"
                )


async def follow_disk(cloud: Cloud, vm: str, within_s: float, *, by_progress: bool = False) -> None:
    """Wait until a VM's disk is on the VM's host. Raises `WaitTimeout` or `Incomplete`."""

    def own(moves: Placement) -> list[str]:
        return [disk for disk, copies in moves.places.copies.items() if copies.vm == vm]

    moves = await wait_for_disks(cloud, own, within_s, by_progress=by_progress)
    for copies in (moves.places.copies[disk] for disk in own(moves)):
        owner = moves.inventory.vms[vm].owner if vm in moves.inventory.vms else None
        if owner is not None and moves.machines.get(copies.server) != owner.host:
            if owner.host in map(moves.machines.get, moves.places.active(copies.pool)):
                problem = "the new host's storage server is full, failing or drained"
                raise Incomplete(f"{vm} has moved, but its disk has not: {problem}", hint="see `plasma pool list`")
            hint = "run a storage server on that host with `plasma pool serve --host NAME`"
            raise Incomplete(
                f"{vm} has moved, but its disk has not: the new host has no server for its pool", hint=hint
            )


async def wait_for_drained_disks(cloud: Cloud, host: str, within_s: float, *, by_progress: bool = False) -> list[str]:
    """Wait until the disks have left a drained host. Return the VMs whose disks only that host can serve.

    Raises `WaitTimeout` on timeout.
    """
    moves = await wait_for_disks(cloud, lambda moves: moves.on_host(host), within_s, host, by_progress=by_progress)
    for lack in filter(None, map(moves.lack_of_room, moves.left_by_drain(host))):
        say(safe(f"a replica stays on {host}: {lack}"))
    return sorted(
        copies.vm
        for copies in moves.on_host(host).values()
        if {moves.machines[server.name] for server in moves.places.sources(copies)} == {host}
    )
