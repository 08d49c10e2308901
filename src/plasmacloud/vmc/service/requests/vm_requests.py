"""Requests to launch a VM and to change some of its settings or one of its disks."""

from typing import TYPE_CHECKING, Annotated

import msgspec
from msgspec import Meta

from plasmacloud.base.errors import ConfigError
from plasmacloud.vmc.model.devices import Bus
from plasmacloud.vmc.model.records import VmSpec
from plasmacloud.vmc.model.settings import WantedDisk
from plasmacloud.vmc.service import vm_devices, vms
from plasmacloud.vmc.service.vms import Warn
from plasmacloud.vmc.service.vms.changes import VmPatch

if TYPE_CHECKING:
    from plasmacloud.client import Client

_Positive = Annotated[int, Meta(ge=1)]


class NewDisk(WantedDisk, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A disk to add. Without ``name``, it gets the first free one of disk1, disk2 and so on."""

    name: str = ""


class DiskPatch(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """One change to a disk: grow it to ``size_bytes`` or by ``grow_bytes``, attach it to ``bus``, detach it, or move
    it to drives of ``drive_class``.
    """

    size_bytes: _Positive | None = None
    grow_bytes: _Positive | None = None
    attached: bool | None = None
    bus: Bus | None = None
    drive_class: str | None = None


class VmChange(msgspec.Struct, frozen=True, kw_only=True):
    """A stored change that the cluster is now carrying out. ``device`` names the disk or NIC that it has added."""

    name: str
    uuid: str
    device: str | None = None
    warnings: list[str] = []


class ImportResult(VmChange, frozen=True, kw_only=True):
    """An imported or planned VM. ``cannot_start`` says why no host could start it now."""

    cannot_start: str = ""


async def patch_vm(client: "Client", name: str, patch: VmPatch, warn: Warn = None) -> VmSpec:
    """Change the given settings without undoing concurrent changes to others. Raises `VmError` or `ConfigError`."""
    return await vms.change(client, name, patch, warn=warn)


async def add_disk(client: "Client", vm: str, new: NewDisk, warn: Warn = None) -> tuple[VmSpec, str]:
    """Add a disk, and return the spec and the disk's name. Raises `VmError` or `ConfigError`."""
    wanted = WantedDisk(**{field: getattr(new, field) for field in WantedDisk.__struct_fields__})
    spec = await vm_devices.add_disk(client, vm, new.name, wanted, warn)
    return spec, new.name or spec.volumes[-1].name


async def patch_disk(client: "Client", vm: str, disk: str, patch: DiskPatch, warn: Warn = None) -> VmSpec:
    """Grow, attach, detach or move a disk. Raises `VmError` or `ConfigError`."""
    if patch.drive_class is not None:
        if patch != DiskPatch(drive_class=patch.drive_class):
            raise ConfigError("drive_class cannot be combined with another change")
        return await vm_devices.set_drive_class(client, vm, disk, patch.drive_class, warn)
    if [patch.size_bytes, patch.grow_bytes, patch.attached].count(None) != 2 or (patch.bus and not patch.attached):
        raise ConfigError("give exactly one of size_bytes, grow_bytes and attached, and a bus only to attach a disk")
    if size_bytes := patch.size_bytes or patch.grow_bytes:
        return await vm_devices.grow_disk(client, vm, disk, size_bytes, by=bool(patch.grow_bytes), warn=warn)
    if patch.attached:
        return await vm_devices.attach_disk(client, vm, disk, patch.bus)
    return await vm_devices.detach_disk(client, vm, disk)
