"""Takes a snapshot and a clone of a disk whose only in-sync replica has a bad block, and follows their repair."""

import asyncio
import contextlib
import functools
import math
from collections.abc import Awaitable, Callable
from contextlib import AbstractAsyncContextManager

from plasmacloud.base.errors import PlasmaError
from plasmacloud.client import Client
from plasmacloud.sim.cloud.cloud import Cloud
from plasmacloud.sim.cloud.oracle import BLOCK_BYTES, DiskOracle, locate
from plasmacloud.sim.violation import Violation
from plasmacloud.vmc.model.records import OWNERS, Owner, Phase, VmSpec, encode_record
from plasmacloud.vmc.service.disk_reader import open_disk, open_snapshot
from plasmacloud.vmc.service.snapshots import copies, operations
from plasmacloud.vmc.storage.shared.images.connection import RemoteVolumes

_REPAIR_S = 120


async def copy_bad_block(
    cloud: Cloud, client: Client, spec: VmSpec, oracle: DiskOracle, block: int, recover: Callable[[], Awaitable[None]]
) -> None:
    """Check that both copies report the block, and get it once ``recover`` has brought it back to the disk."""
    (volume, offset), name, warnings = (
        locate(block * BLOCK_BYTES),
        f"copy{cloud.kernel.rng.getrandbits(24)}",
        list[str](),
    )

    async def read(source: AbstractAsyncContextManager[RemoteVolumes]) -> bytes:
        with contextlib.suppress(PlasmaError):
            async with source as volumes:
                return await volumes.read(volume, offset, BLOCK_BYTES)
        return b""

    disk, began_s = functools.partial(open_disk, client, tls=None), oracle.world.now_s
    if await read(disk(spec)):
        return
    await operations.create_snapshot(client, spec.name, name, None)
    snapshot = await operations.find_snapshot(client, spec, name)
    clone = await copies.clone_vm(client, spec.name, name, None, running=False, warn=warnings.append)
    await client.put(OWNERS + name, encode_record(Owner(uuid=clone.uuid, generation=1, phase=Phase.STOPPED)))
    is_listed = any(0 <= offset - start < length for start, length in snapshot.bad_ranges.get(volume, ()))
    if not (is_listed and any("had bad blocks" in each for each in warnings)):
        raise Violation("damage-detected", f"a snapshot or a clone of {spec.name} does not report block {block}")
    await asyncio.sleep(5)
    await recover()
    if (original := await read(disk(spec))) and not oracle.was_written(block, began_s, math.inf):
        await asyncio.sleep(_REPAIR_S)
        snapshot = await operations.find_snapshot(client, spec, name)
        if {await read(open_snapshot(client, snapshot, None)), await read(disk(clone))} != {original}:
            raise Violation(
                "damage-repaired", f"a snapshot or a clone lacks block {block}, which {spec.name} has again"
            )
        cloud.note("copies-repaired" if snapshot.bad_ranges else "copies-whole")
