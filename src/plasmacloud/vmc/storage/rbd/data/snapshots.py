"""Takes and deletes the RBD snapshots of a disk. Everything here raises `PlasmaError`.

Each image gets an ordinary snapshot, the *marker*. If there are several images, a group snapshot follows and provides
the data, since only that is one point in time. The marker is still needed, because librbd cannot list the changes since
a group snapshot. The disk's record has an entry before Ceph has a snapshot, and until it has none.
"""

import errno
import time
from typing import Final

from msgspec.structs import replace

from plasmacloud.vmc.model.storage_records import ROOT
from plasmacloud.vmc.storage.rbd.data.calls import call, call_each
from plasmacloud.vmc.storage.rbd.disk import RbdDisk
from plasmacloud.vmc.storage.shared.ceph.disk_record import (
    Change,
    DiskRecord,
    Fenced,
    RbdImage,
    RbdSnapshot,
    SavedVolume,
    read_record,
)
from plasmacloud.vmc.storage.shared.ceph.librados import Ceph, ignoring
from plasmacloud.vmc.storage.shared.ceph.librbd import Group
from plasmacloud.vmc.storage.shared.ceph.owned_images import open_owned
from plasmacloud.vmc.storage.shared.images.protocol import DiskNotHere, DiskTakenAway, ImageRefused

_GROUP_SNAPSHOT: Final = ".group."


def marker_name(snapshot_id: str) -> str:
    return f"plasma-{snapshot_id}"


def group_of(ceph: Ceph, disk: str, member: RbdImage) -> Group:
    return Group(ceph, f"plasma.{ceph.config.name}.{disk.replace('@', '_')}", member.namespace)


def saved_volumes(ceph: Ceph, disk: str, snapshot_id: str) -> dict[str, SavedVolume]:
    """Read the volumes of a complete snapshot from the disk's record. Blocks."""
    snapshot = read_record(ceph, disk).snapshots.get(snapshot_id)
    if snapshot is None or not snapshot.is_complete:
        raise ImageRefused(f"the snapshot {snapshot_id} no longer exists in Ceph")
    return snapshot.volumes


class _Revoked(Fenced, DiskTakenAway):
    """Another primary has revoked a writer, so the client repeats its request there."""


async def commit(disk: RbdDisk, writer: Ceph, change: Change) -> DiskRecord:
    """Record the work of a writer, unless it was revoked. Another primary may have undone that work since."""

    def guarded(record: DiskRecord) -> DiskRecord:
        if writer.address not in record.writers:
            raise _Revoked
        return change(record)

    return await disk.update(guarded)


async def take_snapshot(disk: RbdDisk, snapshot_id: str, template: RbdSnapshot) -> RbdSnapshot:
    """Capture all volumes. The caller holds the disk's lock."""
    if ROOT not in disk.record.volumes or disk.record.restoring:
        raise DiskNotHere(hint="it is being created or rolled back")
    if snapshot_id in disk.record.snapshots:
        raise ImageRefused(f"there is already a snapshot with the ID {snapshot_id}")
    async with disk.writer() as ceph:
        images, marker = disk.record.volumes, marker_name(snapshot_id)
        snapshot = replace(template, volumes={it: SavedVolume(images[it]) for it in images}, created_s=time.time())
        await _store(disk, ceph, snapshot_id, snapshot)
        saved = await call_each(lambda entry: _create_marker(ceph, entry, marker), images.values())
        if len(images) > 1:
            await call(_create_group_snapshot, group_of(ceph, disk.name, images[ROOT]), disk.record, marker)
            saved = await call_each(lambda volume: _group_snapshot_after(ceph, volume), saved)
        snapshot = replace(snapshot, volumes=dict(zip(images, saved, strict=True)), is_complete=True)
        await _store(disk, ceph, snapshot_id, snapshot)
    return snapshot


async def delete_snapshot(disk: RbdDisk, ceph: Ceph, snapshot_id: str) -> None:
    """Delete whatever exists of a snapshot. The caller holds the disk's lock, and ``ceph`` is its writer."""
    if (snapshot := disk.record.snapshots.get(snapshot_id)) is None:
        return
    marker = marker_name(snapshot_id)
    await _store(disk, ceph, snapshot_id, replace(snapshot, is_complete=False))
    if len(snapshot.volumes) > 1:
        await call(group_of(ceph, disk.name, snapshot.volumes[ROOT].image).remove_snapshot, marker)
    await call_each(lambda saved: _remove_marker(ceph, saved.image, marker), snapshot.volumes.values())
    await _store(disk, ceph, snapshot_id, None)


async def _store(disk: RbdDisk, ceph: Ceph, snapshot_id: str, snapshot: RbdSnapshot | None) -> None:
    def change(record: DiskRecord) -> DiskRecord:
        snapshots = {**record.snapshots, snapshot_id: snapshot}
        return replace(record, snapshots={name: each for name, each in snapshots.items() if each is not None})

    await commit(disk, ceph, change)


def _create_marker(ceph: Ceph, entry: RbdImage, marker: str) -> SavedVolume:
    with open_owned(ceph, entry) as image:
        image.create_snapshot(marker)
    with open_owned(ceph, entry, read_only=True) as image:  # QEMU may have taken it, as the owner of the lock.
        return SavedVolume(entry, image.snapshots()[marker])


def _remove_marker(ceph: Ceph, entry: RbdImage, marker: str) -> None:
    with ignoring(errno.ENOENT, errno.ESTALE), open_owned(ceph, entry) as image:
        image.remove_snapshot(marker)


def _create_group_snapshot(group: Group, record: DiskRecord, name: str) -> None:
    group.create()
    for entry in record.volumes.values():
        group.add_image(entry)
    for entry in record.retired:
        if entry.id:
            group.remove_image(entry)
    group.create_snapshot(name)


def _group_snapshot_after(ceph: Ceph, marker: SavedVolume) -> SavedVolume:
    with open_owned(ceph, marker.image, read_only=True) as image:
        for name, snap_id in image.snapshots().items():
            if name.startswith(_GROUP_SNAPSHOT) and snap_id > marker.snap_id:
                return SavedVolume(marker.image, snap_id)
    hint = "remove it with `rbd group image remove`"
    raise ImageRefused(f"the RBD image {marker.image.name} belongs to another RBD group", hint=hint)
