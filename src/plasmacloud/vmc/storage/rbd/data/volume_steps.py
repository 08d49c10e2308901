"""Decides how a disk's volumes in Ceph are brought in line with the VM's spec. This is a pure function."""

import msgspec
from msgspec.structs import replace

from plasmacloud.vmc.model.records import VmSpec, Volume
from plasmacloud.vmc.model.snapshots import is_rollback_pending, rollback_number
from plasmacloud.vmc.model.storage_records import ROOT
from plasmacloud.vmc.storage.shared.ceph.disk_record import DiskRecord
from plasmacloud.vmc.storage.shared.disks.volume_changes import (
    AmendSpec,
    Grow,
    MakeVolume,
    RemoveVolume,
    Restore,
    with_recovered_volumes,
)


class TrustStore(msgspec.Struct, frozen=True):
    """Record that the spec in this store describes the disk's volumes."""

    store_id: int


Step = AmendSpec | TrustStore | MakeVolume | Grow | RemoveVolume | Restore


def next_step(spec: VmSpec, record: DiskRecord, store_id: int) -> Step | None:
    """Return the next step. ``store_id`` is the cluster ID of the store from which ``spec`` was read."""
    if record.store_id != store_id:
        recovered = with_recovered_volumes(spec, record.sizes)
        return TrustStore(store_id) if recovered == spec else AmendSpec(recovered)
    if ROOT not in record.volumes:
        return MakeVolume(ROOT, spec.image, spec.disk_bytes)
    requested = spec.rollback if is_rollback_pending(spec.rollback, record.restored) else ""
    if (rollback := max(requested, record.restoring, key=rollback_number)) and not record.open_generation:
        return Restore(rollback)
    further = [volume for volume in spec.volumes if volume.name != ROOT]
    for volume in (Volume(name=ROOT, size_bytes=spec.disk_bytes), *further):
        image = record.volumes.get(volume.name)
        if image is not None and volume.deleted:
            return RemoveVolume(volume.name)
        if image is not None and volume.size_bytes > image.size_bytes:
            return Grow(volume.name, volume.size_bytes)
    if spec.rollback and not requested:
        return AmendSpec(replace(spec, rollback=""))
    missing = (volume for volume in further if not volume.deleted and volume.name not in record.volumes)
    return next((MakeVolume(volume.name, volume.image, volume.size_bytes) for volume in missing), None)
