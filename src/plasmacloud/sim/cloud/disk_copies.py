"""Takes snapshots and reads backups through the service layer while guests write, and has the oracle judge them.

Any of these requests may fail during a fault, but none may return wrong data.
"""

import asyncio
import contextlib
import random
from collections.abc import Awaitable, Callable, Mapping

from plasmacloud.base.errors import PlasmaError
from plasmacloud.client import Client, ClientError
from plasmacloud.sim.cloud.cloud import Cloud
from plasmacloud.sim.cloud.oracle import AREAS, DiskOracle, locate
from plasmacloud.vmc.model.records import VMS, VmSpec
from plasmacloud.vmc.service.disk_reader import open_disk
from plasmacloud.vmc.service.images import image_servers
from plasmacloud.vmc.service.snapshots import operations
from plasmacloud.vmc.storage.shared.images.connection import RemoteVolumes, open_volumes
from plasmacloud.vmc.storage.shared.images.protocol import ReadSnapshot

_ROUNDS = 4
_Job = Callable[[Cloud, Client, VmSpec, DiskOracle, random.Random], Awaitable[None]]


async def back_up(cloud: Cloud, rng: random.Random) -> str:
    """Start a full backup, which incremental ones follow."""
    return _start(cloud, rng, _back_up)


async def take_snapshot(cloud: Cloud, rng: random.Random) -> str:
    """Start a snapshot, which is read several times from each server that has it, and then deleted."""
    return _start(cloud, rng, _keep_snapshot)


def _start(cloud: Cloud, rng: random.Random, job: _Job) -> str:
    specs = [spec for spec in cloud.records(VMS, VmSpec).values() if spec.name in cloud.oracles]
    if not specs:
        return "there is no VM"
    spec = rng.choice(specs)

    async def run(oracle: DiskOracle) -> None:
        with contextlib.suppress(PlasmaError, ClientError):
            async with cloud.connect_command() as client:
                await job(cloud, client, spec, oracle, rng)

    cloud.in_background(run(cloud.oracles[spec.name]))
    return spec.name


async def _back_up(cloud: Cloud, client: Client, spec: VmSpec, oracle: DiskOracle, rng: random.Random) -> None:
    world, checkpoint, areas = cloud.kernel.world, "", dict[int, bytes]()
    for _ in range(_ROUNDS):
        with contextlib.suppress(PlasmaError, ClientError):
            began_s = world.now_s
            async with open_disk(client, spec, None, since=checkpoint) as disk:
                opened_s, is_incremental = world.now_s, bool(disk.incremental)
                for volume in disk.sizes:
                    await disk.narrow(volume, changed=volume in disk.incremental)
                await asyncio.sleep(rng.choice((0.0, 0.5, 4.0)))
                areas, checkpoint = await read_areas(disk, areas), disk.checkpoint
            kind = "incremental" if is_incremental else "full"
            oracle.check_copy(f"the {kind} backup from {opened_s:.3f} s", areas, began_s, opened_s)
            cloud.note(f"{kind}-backup")
        await asyncio.sleep(rng.uniform(0, 15))


async def _keep_snapshot(cloud: Cloud, client: Client, spec: VmSpec, oracle: DiskOracle, rng: random.Random) -> None:
    name, began_s = f"s{rng.getrandbits(24)}", cloud.kernel.world.now_s
    await operations.create_snapshot(client, spec.name, name, None)
    taken_s = cloud.kernel.world.now_s
    for _ in range(_ROUNDS):
        with contextlib.suppress(PlasmaError, ClientError):
            snapshot = await operations.find_snapshot(client, spec, name)
            for place in (await image_servers(client, spec.pool, None))[spec.pool]:
                if place.server in snapshot.holders:
                    async with open_volumes(place, ReadSnapshot(id=snapshot.id)) as volumes:
                        areas = await read_areas(volumes, {})
                    oracle.check_copy(f"the snapshot {name} on {place.server}", areas, began_s, taken_s)
                    cloud.note("snapshot-read")
        await asyncio.sleep(rng.uniform(0, 20))
    await operations.delete_snapshot(client, spec.name, name)


async def read_areas(volumes: RemoteVolumes, base: Mapping[int, bytes]) -> dict[int, bytes]:
    """Read the extents that the server lists: those that have changed since ``base`` if it knows them, or else all."""
    areas = {}
    for volume in (each for each in AREAS if each in volumes.sizes):
        is_incremental = bool(base) and volume in volumes.incremental
        extents = await volumes.extents(volume, changed=is_incremental)
        for address, size_bytes in AREAS[volume]:
            start, data = locate(address)[1], bytearray((is_incremental and base.get(address)) or size_bytes)
            for offset, length in extents:
                if (first := max(start, offset)) < (end := min(start + size_bytes, offset + length)):
                    data[first - start : end - start] = await volumes.read(volume, first, end - first)
            areas[address] = bytes(data)
    return areas
