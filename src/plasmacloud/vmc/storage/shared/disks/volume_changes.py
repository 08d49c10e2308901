"""The steps with which any pool changes the volumes of a disk."""

from collections.abc import Collection, Mapping

import msgspec

from plasmacloud.vmc.model.adopted_images import ADOPTED
from plasmacloud.vmc.model.devices import CD_PREFIX
from plasmacloud.vmc.model.records import VmSpec, Volume
from plasmacloud.vmc.model.snapshots import parse_snapshot_image
from plasmacloud.vmc.model.storage_records import ROOT


class AmendSpec(msgspec.Struct, frozen=True):
    """Write the VM's spec, with what its disk knows better, if it is unchanged since it was read."""

    spec: VmSpec


class MakeVolume(msgspec.Struct, frozen=True):
    """Start to create a volume other than the root, blank or from an image."""

    name: str
    image: str
    size_bytes: int


class Grow(msgspec.Struct, frozen=True):
    """Start to grow a volume on all replicas."""

    name: str
    size_bytes: int


class RemoveVolume(msgspec.Struct, frozen=True):
    """Delete a volume on all replicas."""

    name: str


class Restore(msgspec.Struct, frozen=True):
    """Start to write a snapshot's content to all replicas. ``rollback`` is the value of `VmSpec.rollback`."""

    rollback: str


def with_recovered_volumes(spec: VmSpec, sizes: Mapping[str, int]) -> VmSpec:
    """List those of these volumes that a restored spec lacks as detached disks.

    Its deletions may concern their predecessors. A CD is only a copy of an image, so it is deleted.
    """
    volumes = {volume.name: volume for volume in spec.volumes}
    for name, size_bytes in sizes.items():
        if name != ROOT and (name not in volumes or volumes[name].deleted):
            volumes[name] = Volume(name=name, size_bytes=size_bytes, deleted=name.startswith(CD_PREFIX))
    return msgspec.structs.replace(spec, volumes=tuple(volumes.values()))


def after_deletion_of(spec: VmSpec, names: Collection[str]) -> VmSpec:
    """Return a restored spec that does not need the sources of the volumes that were deleted after its backup.

    A CD is ejected again. A copied disk becomes blank, because its source is kept only until the disk is created.
    """
    volumes, devices = {volume.name: volume for volume in spec.volumes}, spec.devices
    for volume in (it for it in spec.volumes if it.name in names and not it.deleted):
        if volume.name.startswith(CD_PREFIX):
            volumes[volume.name] = msgspec.structs.replace(volume, deleted=True)
            cdrom, drivers = ("" if it == volume.name else it for it in (devices.cdrom, devices.driver_cdrom))
            devices = msgspec.structs.replace(devices, cdrom=cdrom, driver_cdrom=drivers)
        elif volume.size_bytes and (parse_snapshot_image(volume.image) or volume.image.startswith(ADOPTED)):
            volumes[volume.name] = msgspec.structs.replace(volume, image="")
    return msgspec.structs.replace(spec, volumes=tuple(volumes.values()), devices=devices)
