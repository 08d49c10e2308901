"""Requests to launch a VM and to change some of its settings or one of its disks."""

from typing import TYPE_CHECKING, Annotated

import msgspec
from msgspec import Meta
from msgspec.structs import replace

from plasmacloud.base.errors import ConfigError
from plasmacloud.vmc.model.cloud_init_options import CLOUD_INIT_OPTIONS, CloudInitOptions, with_files, with_options
from plasmacloud.vmc.model.configuration import Configuration, WantedDisk
from plasmacloud.vmc.model.declarations import given_values, optional_fields
from plasmacloud.vmc.model.devices import Bus
from plasmacloud.vmc.model.records import CloudInit, VmSpec
from plasmacloud.vmc.model.settings import BASIC_SETTINGS, CHANGEABLE_SETTINGS, Memory, VmSettings
from plasmacloud.vmc.service import vm_devices, vms
from plasmacloud.vmc.service.vms import Warn

if TYPE_CHECKING:
    from plasmacloud.client import Client

    class _OptionalSettings(Configuration, frozen=True, kw_only=True):
        cloud_init: CloudInit | None = None

else:
    _OptionalSettings = msgspec.defstruct(
        "_OptionalSettings", optional_fields(CHANGEABLE_SETTINGS.values()), bases=(Configuration,), kw_only=True
    )

_Positive = Annotated[int, Meta(ge=1)]


class NewVm(VmSettings, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A VM to create. Without ``memory_mib``, it gets as much memory as its image and firmware need."""

    name: str
    memory_mib: Memory | None = None  # type: ignore[assignment]


class VmPatch(_OptionalSettings, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Changes to a VM. Omitted settings are unchanged.

    ``tags`` replaces all tags, whereas ``add_tags`` and ``remove_tags`` keep the others. ``cloud_init`` keeps the
    stored SSH keys unless it has keys of its own, and ``ssh_keys`` replaces only the keys.
    """

    add_tags: tuple[str, ...] = ()
    remove_tags: tuple[str, ...] = ()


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


async def launch_vm(client: "Client", new: NewVm, warn: Warn = None, *, dry_run: bool = False) -> VmSpec:
    """Create a VM. Raises `VmError` or `ConfigError`."""
    basic = given_values(new, BASIC_SETTINGS)
    return await vms.launch(client, name=new.name, **basic, configuration=new.configuration, warn=warn, dry_run=dry_run)


async def patch_vm(client: "Client", name: str, patch: VmPatch, warn: Warn = None) -> VmSpec:
    """Change the given settings without undoing concurrent changes to others. Raises `VmError` or `ConfigError`."""

    def configuration(spec: VmSpec) -> Configuration:
        tags = {*(spec.tags if patch.tags is None else patch.tags), *patch.add_tags} - {*patch.remove_tags}
        return replace(patch.configuration, tags=tuple(tags))

    files, options = patch.cloud_init, CloudInitOptions(**given_values(patch, CLOUD_INIT_OPTIONS))

    def seed(before: CloudInit | None) -> CloudInit | None:
        return with_options(with_files(before, files) if files else before, options)

    basic = given_values(patch, BASIC_SETTINGS)
    if files or options != CloudInitOptions():
        basic["cloud_init"] = seed
    return await vms.change(client, name, **basic, configuration=configuration, warn=warn)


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
