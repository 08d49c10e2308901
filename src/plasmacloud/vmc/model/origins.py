"""Keeps the images that a user has declared apart from the temporary sources of a restored VM's data."""

from typing import Final

from msgspec.structs import replace

from plasmacloud.vmc.model.records import NO_IMAGE, VmSpec, Volume
from plasmacloud.vmc.model.references import names_image
from plasmacloud.vmc.model.snapshots import parse_snapshot_image

RESTORE_PREFIX: Final = "restore-"
"""The name prefix of the temporary images from which earlier releases restored VMs."""


def with_origins(restored: VmSpec, original: VmSpec) -> VmSpec:
    """Return the spec of a clone or a restored VM, whose disks report the images of the original's."""
    origins = {each.name: each.declared_image or NO_IMAGE for each in original.volumes}
    volumes = tuple(replace(each, origin=origins.get(each.name, NO_IMAGE)) for each in restored.volumes)
    return replace(restored, origin=original.declared_image, volumes=volumes)


def is_image_of(given: str, disk: VmSpec | Volume, spec: VmSpec) -> bool:
    """Return whether a description with this image matches the root disk or a volume of the VM ``spec``."""
    return any(names_image(given, name, spec.project) for name in (disk.image, disk.declared_image))


def has_lost_origin(disk: VmSpec | Volume, spec: VmSpec) -> bool:
    """Return whether a release up to 0.4.0 has restored the disk, and so overwritten the name of its image.

    A restore sets the instance ID, which tells such a VM from a new clone.
    """
    image = disk.declared_image
    return bool(spec.instance_id and (parse_snapshot_image(image) or image.startswith(RESTORE_PREFIX)))


def is_same_vm(uuid: str, other_uuid: str) -> bool:
    """Return whether two UUIDs are of one VM. A restore changes two digits if the old disk's name is still in use."""
    return (uuid[:6], uuid[8:]) == (other_uuid[:6], other_uuid[8:])
