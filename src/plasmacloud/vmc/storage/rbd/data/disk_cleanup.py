"""Deletes the snapshots and images that a disk no longer needs. Only the disk's primary does this."""

import contextlib
import time
from collections.abc import Collection

from msgspec.structs import replace

from plasmacloud.base.errors import PlasmaError
from plasmacloud.vmc.model.snapshots import Snapshot, rollback_snapshot
from plasmacloud.vmc.storage.rbd.data.calls import call
from plasmacloud.vmc.storage.rbd.data.checkpoints import obsolete_snapshots
from plasmacloud.vmc.storage.rbd.data.snapshot_records import read_snapshots, read_uses, swap_snapshot
from plasmacloud.vmc.storage.rbd.data.snapshots import commit, delete_snapshot, group_of
from plasmacloud.vmc.storage.rbd.data.volumes import retire
from plasmacloud.vmc.storage.rbd.disk import RbdDisk
from plasmacloud.vmc.storage.rbd.pool import RbdPool
from plasmacloud.vmc.storage.shared.ceph.disk_record import RbdImage
from plasmacloud.vmc.storage.shared.ceph.fence import break_abandoned_lock
from plasmacloud.vmc.storage.shared.ceph.librados import Ceph, CephError
from plasmacloud.vmc.storage.shared.ceph.owned_images import delete_owned, open_owned
from plasmacloud.vmc.storage.shared.disks.usage import Usage


class DiskCleanup:
    """The cleanup of one disk. Methods raise `PlasmaError`.

    A VM's snapshot that the store has no record of stays until the VM is deleted, since the store may be restored.
    """

    def __init__(self, pool: RbdPool, usage: Usage, disk: RbdDisk) -> None:
        self._pool, self._usage, self._disk = pool, usage, disk

    def is_due(self, snapshots: Collection[Snapshot]) -> bool:
        """Return whether `run` may have work, given the store's records of the disk's snapshots."""
        has_outdated = any(it.deleted or self._corrected(it) != it for it in snapshots if it.id not in self._usage)
        return has_outdated or bool(self._obsolete_snapshots() or self._unused_images())

    async def run(self, snapshots: Collection[Snapshot]) -> None:
        disk, client = self._disk, self._pool.client
        idle = [snapshot for snapshot in snapshots if snapshot.id not in self._usage]
        await disk.update(lambda record: record)  # This confirms the term, and so that the record is current.
        for snapshot in idle:
            if (corrected := self._corrected(snapshot)) != snapshot:
                await swap_snapshot(client, snapshot, corrected)
        uses = await read_uses(self._pool, [snapshot for snapshot in idle if snapshot.deleted])
        unused = {name for name, use in uses.items() if not use.rollback and not use.cloners}
        unused.discard(rollback_snapshot(disk.record.restoring))
        if unused & disk.record.snapshots.keys() or self._obsolete_snapshots():
            async with disk.writer() as ceph:
                await call(_break_abandoned_locks, ceph, disk.record.retired)
                for snapshot_id in list(disk.record.snapshots):
                    async with disk.lock:
                        if snapshot_id in unused | self._obsolete_snapshots():
                            await delete_snapshot(disk, ceph, snapshot_id)
        for snapshot in idle:
            if snapshot.id in unused:
                await swap_snapshot(client, snapshot, None)
        if self._unused_images():
            async with disk.writer() as ceph:
                for entry in self._unused_images():
                    await self._delete_image(ceph, entry)

    async def remove_disk(self) -> None:
        """Delete all of a deleted VM's data, unless a clone is still being copied from it."""
        disk = self._disk
        snapshots = [it for it in await read_snapshots(self._pool) if it.disk == disk.name and not it.is_upload]
        if any(use.cloners for use in (await read_uses(self._pool, snapshots)).values()):
            raise PlasmaError("the disk will be deleted when its clones have been copied from it")
        for snapshot in snapshots:
            await self._pool.client.delete(snapshot.key)
        async with disk.writer() as ceph:
            async with disk.lock:
                await commit(disk, ceph, lambda it: replace(retire(it, *it.volumes), snapshots={}, restoring=""))
                await call(_break_abandoned_locks, ceph, disk.record.retired)
                for member in {entry.namespace: entry for entry in disk.record.retired}.values():
                    await call(group_of(ceph, disk.name, member).remove)
            for entry in disk.record.retired:
                await self._delete_image(ceph, entry)

    def _corrected(self, snapshot: Snapshot) -> Snapshot:
        """Return the record as it should be while no request is using the snapshot."""
        if not snapshot.sizes or snapshot.deleted:
            return replace(snapshot, deleted=True)
        stored, own = self._disk.record.snapshots.get(snapshot.id), (self._pool.server,)
        exists = snapshot.is_upload or (stored is not None and stored.is_complete)
        return replace(snapshot, servers=own, holders=own if exists else ())

    def _obsolete_snapshots(self) -> set[str]:
        return {
            name for name in obsolete_snapshots(self._disk.record.snapshots, time.time()) if name not in self._usage
        }

    def _unused_images(self) -> list[RbdImage]:
        if self._disk.needs_takeover:  # A write with an unknown outcome may have made one of them a volume.
            return []
        record = self._disk.record
        saved = {volume.image.id for snapshot in record.snapshots.values() for volume in snapshot.volumes.values()}
        return [entry for entry in record.retired if entry.id not in saved and entry.name not in self._usage]

    async def _delete_image(self, ceph: Ceph, entry: RbdImage) -> None:
        if entry.id:
            async with self._disk.lock:
                await call(group_of(ceph, self._disk.name, entry).remove_image, entry)
        await call(delete_owned, ceph, entry)
        await commit(
            self._disk, ceph, lambda it: replace(it, retired=tuple(each for each in it.retired if each != entry))
        )


def _break_abandoned_locks(ceph: Ceph, retired: Collection[RbdImage]) -> None:
    """Prepare the deletion of snapshots, which reports any error that matters.

    The fence leaves the locks of deleted volumes alone, so that a damaged one cannot block a failover.
    """
    for entry in retired:
        with contextlib.suppress(CephError), open_owned(ceph, entry, read_only=True) as image:
            break_abandoned_lock(ceph, image)
