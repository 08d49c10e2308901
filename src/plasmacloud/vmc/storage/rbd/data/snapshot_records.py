"""Reads and changes the store's records of an RBD pool's snapshots. Everything here raises `PlasmaError`."""

import functools
from contextlib import AbstractAsyncContextManager

from plasmacloud.client import Client
from plasmacloud.control.record_rewrite import swap_record
from plasmacloud.vmc.model.records import COPIES, VMS, VmSpec
from plasmacloud.vmc.model.snapshots import SNAPSHOTS, Snapshot, decode_snapshots
from plasmacloud.vmc.model.storage_records import Copies
from plasmacloud.vmc.storage.rbd.data.library import uploaded_volumes
from plasmacloud.vmc.storage.rbd.data.reading import RbdSource, open_source
from plasmacloud.vmc.storage.rbd.data.snapshots import saved_volumes
from plasmacloud.vmc.storage.rbd.pool import RbdPool
from plasmacloud.vmc.storage.shared.ceph.librados import Ceph
from plasmacloud.vmc.storage.shared.disks.record_view import decoded
from plasmacloud.vmc.storage.shared.disks.snapshot_steps import Uses, find_uses
from plasmacloud.vmc.storage.shared.images.protocol import ImageRefused


async def read_snapshots(pool: RbdPool) -> list[Snapshot]:
    snapshots = decode_snapshots(await pool.client.get(SNAPSHOTS, prefix=True))
    return [snapshot for snapshot in snapshots if snapshot.pool == pool.config.name]


async def find_snapshot(pool: RbdPool, snapshot_id: str) -> Snapshot:
    for snapshot in await read_snapshots(pool):
        if snapshot.id == snapshot_id and snapshot.sizes:
            return snapshot
    raise ImageRefused(f"the pool {pool.config.name} has no snapshot {snapshot_id}; it may have been deleted")


def open_snapshot(ceph: Ceph, snapshot: Snapshot) -> AbstractAsyncContextManager[RbdSource]:
    """Open the volumes of a snapshot, which any server of the pool can do."""
    if snapshot.is_upload:
        return open_source(ceph, functools.partial(uploaded_volumes, ceph, snapshot.id))
    return open_source(ceph, functools.partial(saved_volumes, ceph, snapshot.disk, snapshot.id))


async def read_uses(pool: RbdPool, snapshots: list[Snapshot]) -> dict[str, Uses]:
    """Return what needs each snapshot, by ID."""
    if not snapshots:
        return {}
    specs = [decoded(stored, VmSpec) for stored in await pool.client.get(VMS, prefix=True)]
    disks = [decoded(stored, Copies) for stored in await pool.client.get(COPIES, prefix=True)]
    name = pool.config.name
    return find_uses(
        snapshots, [it for it in specs if it and it.pool == name], [it for it in disks if it and it.pool == name]
    )


async def swap_snapshot(client: Client, before: Snapshot, after: Snapshot | None) -> bool:
    """Replace or delete a record if it is unchanged, and return whether it was."""
    stored = await client.get(before.key)
    return decode_snapshots(stored) == [before] and await swap_record(client, before.key, stored.first, after)
