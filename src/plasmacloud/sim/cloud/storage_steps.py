"""The faults of drives, and the checks of replicas, for every profile that has storage servers."""

import asyncio
import random
from collections.abc import Iterator, Sequence

from plasmacloud.sim.cloud import disk_copies
from plasmacloud.sim.cloud.cloud import Action, Cloud
from plasmacloud.sim.cloud.oracle import AREAS, DiskOracle
from plasmacloud.sim.cloud.storage import StorageServer
from plasmacloud.sim.kernel.drive import Contents, Inode
from plasmacloud.vmc.model.records import COPIES, Copies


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


async def slow_drive(cloud: Cloud, rng: random.Random) -> str:
    server, lasts_s = choose_server(cloud, rng), duration_s(rng)
    server.machine.drive.latency_s = rng.choice((0.003, 0.03, 0.3))
    asyncio.get_running_loop().call_later(lasts_s, setattr, server.machine.drive, "latency_s", 0.0)
    return f"{server.name} for {lasts_s} s"


async def hang_drive(cloud: Cloud, rng: random.Random) -> str:
    """Let a whole drive hang, or only one kind of operation on the volumes, as throttled writeback does."""
    server, lasts_s = choose_server(cloud, rng), duration_s(rng)
    affected = rng.choice(("all", "all", "read", "write", "write", "sync"))
    stall(cloud, server, affected, lasts_s)
    return f"{affected} operations of {server.name} for {lasts_s} s"


def stall(cloud: Cloud, server: StorageServer, affected: str, lasts_s: float) -> None:
    world, drive = cloud.kernel.world, server.machine.drive
    until_s, earlier = world.now_s + lasts_s, drive.stall
    volumes = [server.volume(disk) for disk, _, _ in replicas(cloud)]

    def stall_s(operation: str, inode: Inode) -> float:
        if world.now_s < until_s and (affected == "all" or (operation == affected and inode in volumes)):
            return until_s - world.now_s
        return earlier(operation, inode) if earlier else 0.0

    drive.stall = stall_s


async def fill_drive(cloud: Cloud, rng: random.Random) -> str:
    """Fill a drive completely, or to about the floor or the reserve."""
    server, lasts_s = choose_server(cloud, rng), duration_s(rng)
    drive = server.machine.drive
    left_bytes = int(rng.choice((0, 0, 0.01, 0.02, 0.04)) * drive.capacity_bytes) + rng.choice((0, 16, 256)) * 1024
    drive.foreign_bytes += drive.free_bytes() - left_bytes
    asyncio.get_running_loop().call_later(lasts_s, setattr, drive, "foreign_bytes", 0)
    return f"{server.name} for {lasts_s} s, leaving {left_bytes} bytes"


STEPS: dict[str, tuple[float, Action]] = {
    "slow-drive": (1, slow_drive),
    "hang-drive": (2, hang_drive),
    "fill-drive": (1, fill_drive),
    "backup": (2, disk_copies.back_up),
    "snapshot": (1, disk_copies.take_snapshot),
}


def heal(cloud: Cloud) -> None:
    """End the faults of all drives."""
    for server in cloud.servers:
        server.machine.drive.heal()


def check_flushed_writes(cloud: Cloud, extents: Sequence[tuple[int, int]] = AREAS) -> None:
    """Check that a power cut would leave all flushed writes on every replica that may take over.

    The store must not have gone back in time.
    """
    for disk, oracle, servers in replicas(cloud):
        for server in servers:
            durable = file.durable if (file := server.volume(disk)) else Contents()
            data = {offset: durable.read(offset, length).ljust(length, b"\0") for offset, length in sorted(extents)}
            oracle.check_replica(f"the synced data of the in-sync replica on {server.name}", data)


def missing_redundancy(cloud: Cloud, wanted: int) -> str:
    """Describe a disk that lacks a replica, if there is one."""
    counts = dict.fromkeys(cloud.oracles.values(), 0) | {oracle: len(it) for _, oracle, it in replicas(cloud)}
    return next((f"{it.name} has {count} of {wanted} replicas" for it, count in counts.items() if count < wanted), "")


def differing_replicas(cloud: Cloud) -> str:
    """Describe a difference between in-sync replicas other than injected damage. The guests must be idle."""
    for disk, oracle, (primary, *secondaries) in replicas(cloud):
        for server in secondaries:
            if blocks := _differing_blocks(primary.volume(disk), server.volume(disk)) - oracle.damaged:
                return f"block {min(blocks)} of {oracle.name} differs between {primary.name} and {server.name}"
    return ""


def _differing_blocks(*files: Inode | None) -> set[int]:
    one, other = (file.cached.pages if file else {} for file in files)
    return {number for number, page in one.items() ^ other.items() if any(page)}
