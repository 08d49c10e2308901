"""The faults of drives, and the checks of replicas, for every profile that has storage servers."""

import asyncio
import itertools
import random
from collections.abc import Iterator, Sequence

from plasmacloud.sim.cloud import disk_copies
from plasmacloud.sim.cloud.cloud import Action, Cloud
from plasmacloud.sim.cloud.oracle import AREAS, BLOCK_BYTES, VOLUMES, DiskOracle, locate
from plasmacloud.sim.cloud.storage import StorageServer
from plasmacloud.sim.kernel import Machine
from plasmacloud.sim.kernel.drive import Drive, Inode
from plasmacloud.sim.violation import Violation
from plasmacloud.vmc.model.live_restores import parse_live_restore
from plasmacloud.vmc.model.records import COPIES, VMS, VmSpec
from plasmacloud.vmc.model.storage_records import Copies


def duration_s(rng: random.Random) -> float:
    """Return how long a fault lasts: less than any timeout, about as long as a lease, or longer than all."""
    return round(rng.uniform(0.1, 1.0) * rng.choice((0.5, 4.0, 8.0, 25.0)), 2)


def replicas(cloud: Cloud) -> Iterator[tuple[str, DiskOracle, list[StorageServer]]]:
    """Yield each disk with the servers that the store allows to serve it, beginning with the primary."""
    servers = {server.name: server for server in cloud.servers}
    for disk, copies in cloud.records(COPIES, Copies).items():
        if copies.size_bytes and not copies.deleted and copies.vm in cloud.oracles:
            yield disk, cloud.oracles[copies.vm], [servers[name] for name in copies.complete]


def choose_server(cloud: Cloud, rng: random.Random) -> StorageServer:
    """Choose a server by its role, so that a step keeps its meaning in a reduced plan."""
    by_role = [server for _, _, servers in replicas(cloud) for server in servers]
    ordered = list(dict.fromkeys([*by_role, *cloud.servers]))
    return ordered[int(rng.random() ** 1.3 * len(ordered))]


def choose_drive(server: StorageServer, rng: random.Random) -> tuple[str, Drive]:
    """Return the name of one of a server's drives, and the drive."""
    path, drive = rng.choice(list(server.machine.drives.items()))
    return f"{server.name}:{path}", drive


def volume_files(cloud: Cloud, server: StorageServer) -> list[Inode | None]:
    return [server.volume(disk, volume) for disk, _, _ in replicas(cloud) for volume in VOLUMES]


async def slow_drive(cloud: Cloud, rng: random.Random) -> str:
    server, lasts_s, latency_s = choose_server(cloud, rng), duration_s(rng), rng.choice((0.003, 0.03, 0.3))
    name, drive = choose_drive(server, rng)
    drive.latency_s = latency_s
    asyncio.get_running_loop().call_later(lasts_s, setattr, drive, "latency_s", 0.0)
    return f"{name} for {lasts_s} s"


async def hang_drive(cloud: Cloud, rng: random.Random) -> str:
    """Let a whole drive hang, or only one kind of operation on the volumes, as throttled writeback does."""
    server, lasts_s = choose_server(cloud, rng), duration_s(rng)
    affected = rng.choice(("all", "all", "read", "write", "write", "sync"))
    return f"{affected} operations of {stall(cloud, server, affected, lasts_s, rng)} for {lasts_s} s"


def stall(cloud: Cloud, server: StorageServer, affected: str, lasts_s: float, rng: random.Random) -> str:
    world, (name, drive) = cloud.kernel.world, choose_drive(server, rng)
    until_s, earlier, volumes = world.now_s + lasts_s, drive.stall, volume_files(cloud, server)

    def stall_s(operation: str, inode: Inode) -> float:
        if world.now_s < until_s and (affected == "all" or (operation == affected and inode in volumes)):
            return until_s - world.now_s
        return earlier(operation, inode) if earlier else 0.0

    drive.stall = stall_s
    return name


async def hang_in_sync(machines: Sequence[Machine], count: int, lasts_s: float) -> None:
    """Return in the middle of the ``count``-th sync from now on these machines, which then hangs for a while."""
    loop, reached = asyncio.get_running_loop(), asyncio.Event()
    earlier = {drive: drive.stall for machine in machines for drive in machine.drives.values()}

    def stall_s(operation: str, inode: Inode) -> float:
        nonlocal count
        if count > 0 and operation == "sync" and not (count := count - 1):
            loop.call_soon_threadsafe(reached.set)
            return lasts_s
        return other(operation, inode) if (other := earlier[inode.drive]) else 0.0

    for drive in earlier:
        drive.stall = stall_s
    try:
        await reached.wait()
    finally:
        count = 0


async def fail_drive(cloud: Cloud, rng: random.Random) -> str:
    return inject_errors(cloud, choose_server(cloud, rng), duration_s(rng), rng)


def inject_errors(cloud: Cloud, server: StorageServer, lasts_s: float, rng: random.Random) -> str:
    """Let all or some operations of one kind or of every kind end with I/O errors, on the volumes or on any file."""
    affected, share = rng.choice(("all", "all", "read", "write", "sync")), rng.choice((1.0, 1.0, 0.3, 0.05))
    return fail_operations(cloud, server, lasts_s, rng, affected=affected, share=share, only_volumes=rng.random() < 0.4)


def fail_operations(
    cloud: Cloud,
    server: StorageServer,
    lasts_s: float,
    rng: random.Random,
    *,
    affected: str,
    share: float,
    only_volumes: bool,
) -> str:
    volumes = volume_files(cloud, server) if only_volumes else None
    name, drive = choose_drive(server, rng)

    def fails(operation: str, inode: Inode) -> bool:
        if affected not in ("all", operation) or (volumes and inode not in volumes) or rng.random() >= share:
            return False
        cloud.note(f"{operation}-error")
        server.crashed_s = cloud.kernel.world.now_s
        return True

    drive.fails = fails
    asyncio.get_running_loop().call_later(lasts_s, setattr, drive, "fails", None)
    return f"{share:.0%} of {affected} operations on {'the volumes of ' * bool(volumes)}{name} for {lasts_s} s"


async def fill_drive(cloud: Cloud, rng: random.Random) -> str:
    return fill(choose_server(cloud, rng), duration_s(rng), rng)


def fill(server: StorageServer, lasts_s: float, rng: random.Random) -> str:
    """Fill a drive completely, or to about the floor or the reserve."""
    left_share, left_kib = rng.choice((0, 0, 0.01, 0.02, 0.04)), rng.choice((0, 16, 256))
    name, drive = choose_drive(server, rng)
    left_bytes = int(left_share * drive.capacity_bytes) + left_kib * 1024
    drive.foreign_bytes += drive.free_bytes() - left_bytes
    asyncio.get_running_loop().call_later(lasts_s, setattr, drive, "foreign_bytes", 0)
    return f"{name} for {lasts_s} s, leaving {left_bytes} bytes"


async def lose_store_packets(cloud: Cloud, rng: random.Random) -> str:
    """Delay some messages of all processes, or most of one, which then acts on older records than the others."""
    machine, lasts_s = choose_server(cloud, rng).machine, 2 + duration_s(rng)
    name = rng.choice(("", *(str(it) for it in machine.processes if it.name in ("pool", "agent"))))
    cloud.store_losses[name] = 0.8 if name else 0.2
    asyncio.get_running_loop().call_later(lasts_s, cloud.store_losses.pop, name, None)
    return f"of {name or 'all processes'} for {lasts_s} s"


STEPS: dict[str, tuple[float, Action]] = {
    "slow-drive": (1, slow_drive),
    "hang-drive": (2, hang_drive),
    "fill-drive": (1, fill_drive),
    "fail-drive": (2, fail_drive),
    "lose-store-packets": (2, lose_store_packets),
    "backup": (2, disk_copies.back_up),
    "snapshot": (1, disk_copies.take_snapshot),
}


def heal(cloud: Cloud) -> None:
    """End the faults of all drives, and the loss of packets."""
    cloud.store_losses.clear()
    while cloud.link_faults:
        cloud.link_faults.pop().cancel()
    for server in cloud.servers:
        for drive in server.machine.drives.values():
            drive.heal()


def check_flushed_writes(cloud: Cloud, extents: Sequence[tuple[int, int]] = ()) -> None:
    """Check that a power cut would leave all flushed writes on every replica that may take over.

    Only these ``extents`` are checked, if any are given. The store must not have gone back in time.
    """
    records, specs = cloud.records(COPIES, Copies), cloud.records(VMS, VmSpec)
    for disk, oracle, servers in replicas(cloud):
        copies = records[disk]
        if parse_live_restore(copies.restoring) or (
            not copies.restored and parse_live_restore(specs[copies.vm].rollback)
        ):
            continue  # No guest can start before the map has been written.
        areas = sorted(area for area in extents or oracle.areas if locate(area[0])[0] in oracle.volumes)
        for server in servers:
            what = f"the synced data of the in-sync replica on {server.name}"
            oracle.check_replica(what, server.contents(disk, areas))


def check_volumes(cloud: Cloud) -> None:
    """Check that every replica which may take over has the volumes that the store offers to guests."""
    for disk, copies in cloud.records(COPIES, Copies).items():
        for server, (volume, size_bytes) in itertools.product(cloud.servers, copies.volumes.items()):
            file = server.volume(disk, volume)
            if (
                server.name in copies.complete
                and not copies.deleted
                and (not file or file.cached.size_bytes < size_bytes)
            ):
                raise Violation("replicas-equal", f"the in-sync replica on {server.name} lacks {disk}/{volume}")


def missing_redundancy(cloud: Cloud, wanted: int) -> str:
    """Describe a disk that lacks a replica, if there is one."""
    counts = dict.fromkeys(cloud.oracles.values(), 0) | {oracle: len(it) for _, oracle, it in replicas(cloud)}
    return next((f"{it.name} has {count} of {wanted} replicas" for it, count in counts.items() if count < wanted), "")


def differing_replicas(cloud: Cloud) -> str:
    """Describe a difference between in-sync replicas other than injected damage. The guests must be idle."""
    for disk, oracle, (primary, *secondaries) in replicas(cloud):
        for server, volume in itertools.product(secondaries, oracle.volumes):
            first = AREAS[volume][0][0] // BLOCK_BYTES
            differing = _differing_blocks(primary.volume(disk, volume), server.volume(disk, volume))
            if blocks := {first + block for block in differing} - oracle.damaged:
                return f"block {min(blocks)} of {oracle.name} differs between {primary.name} and {server.name}"
    return ""


def _differing_blocks(*files: Inode | None) -> set[int]:
    one, other = (file.cached.pages if file else {} for file in files)
    return {number for number, page in one.items() ^ other.items() if any(page)}
