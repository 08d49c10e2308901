"""Translates between the settings of a `Configuration` and a VM's stored spec."""

import secrets
from collections.abc import Collection, Mapping
from typing import Any, Final

from msgspec.structs import replace

from plasmacloud.base.errors import ConfigError
from plasmacloud.base.units import format_size
from plasmacloud.common.network_model.nics import is_on_ovn
from plasmacloud.vmc.model import devices as stored
from plasmacloud.vmc.model.declarations import given_values
from plasmacloud.vmc.model.devices import CD_PREFIX, CDROM, ROOT_DISK, Devices, Disk, Nic
from plasmacloud.vmc.model.drives import check_class
from plasmacloud.vmc.model.health_check import parse_check
from plasmacloud.vmc.model.network_names import bridge_of, is_switched, nics_of
from plasmacloud.vmc.model.network_names import stored as check_network
from plasmacloud.vmc.model.origins import has_lost_origin, is_image_of
from plasmacloud.vmc.model.records import VmSpec, Volume
from plasmacloud.vmc.model.references import full_image, full_network, relative_image, relative_network
from plasmacloud.vmc.model.settings import CONFIGURATION_SETTINGS, Configuration, WantedDisk, WantedNic, check_mac

_SECTOR: Final = 512
_MIN_DISK_BYTES: Final = 1 << 20
_STATE_BYTES: Final = {
    **dict.fromkeys(stored.VARIABLES_VOLUMES.values(), stored.VARIABLES_BYTES),
    stored.TPM_VOLUME: stored.TPM_BYTES,
}
_RESERVED: Final = (ROOT_DISK, CDROM, "disk0", "cloud-init", *_STATE_BYTES)
_CD_DRIVES: Final = ("cdrom", "driver_cdrom")


def configuration_of(spec: VmSpec) -> Configuration:
    """Return the settings of an existing VM. None of them is None."""
    values: dict[str, Any] = {
        name: getattr(spec.devices if name in Devices.__struct_fields__ else spec, name)
        for name in CONFIGURATION_SETTINGS
    }
    for drive in _CD_DRIVES:
        images = (it.declared_image for it in spec.volumes if it.name == values[drive])
        values[drive] = relative_image(next(images, ""), spec.project)
    values.update(disks=disks_of(spec), nics=further_nics_of(spec))
    return Configuration(**values)


def disks_of(spec: VmSpec) -> dict[str, WantedDisk]:
    """Return the further disks by name, attached or not."""
    buses = {disk.volume: disk.bus for disk in spec.devices.disks}
    return {
        it.name: WantedDisk(
            size_bytes=it.size_bytes,
            image=relative_image(it.declared_image, spec.project),
            bus=buses.get(it.name, "virtio"),
            attached=it.name in buses,
            drive_class=it.drive_class or None,
        )
        for it in spec.volumes
        if not it.deleted and not _is_reserved(it.name)
    }


def further_nics_of(spec: VmSpec) -> dict[str, WantedNic]:
    return {
        it.name: WantedNic(network=relative_network(it.network, spec.project), mac=it.mac, vlan=it.vlan, model=it.model)
        for it in spec.devices.nics
    }


def configure(
    spec: VmSpec, wanted: Configuration, existing: Mapping[str, int] | None = None, images: Collection[str] = ()
) -> VmSpec:
    """Return the spec with these settings. Raises `ConfigError`.

    ``existing`` has the size of each volume that the pool has created, if that is known. ``images`` are those of
    the pool, among which the names of new images are looked up.
    """
    before = spec.devices
    volumes = {it.name: it for it in spec.volumes if not it.deleted or existing is None or it.name in existing}
    wanted = _with_full_names(wanted, spec, volumes, images)
    values = {
        name: CONFIGURATION_SETTINGS[name].validate(value)
        for name, value in given_values(wanted, CONFIGURATION_SETTINGS).items()
    }
    if wanted.disks is not None:
        values["disks"] = _attach(wanted.disks, before, volumes, existing or {})
    if wanted.nics is not None:
        values["nics"] = _nics(wanted.nics)
    for drive in _CD_DRIVES:
        if drive in values:
            values[drive] = _insert(values[drive], getattr(before, drive), volumes)
    devices = replace(before, **{name: values.pop(name) for name in Devices.__struct_fields__ if name in values})
    for name in devices.state_volumes:
        volumes.setdefault(name, Volume(name=name, size_bytes=_STATE_BYTES[name]))
    spec = replace(spec, devices=devices, volumes=tuple(volumes.values()), **values)
    _check_whole(spec)
    names = [nic.name for nic in nics_of(spec)]
    for name in {*devices.disconnected_nics} - {*names, *before.disconnected_nics}:
        raise ConfigError(f"{spec.name} has no NIC {name!r}", hint=f"its NICs: {', '.join(names) or 'none'}")
    # A further NIC takes its state with it when it is removed. The first one stays in the guest until a restart.
    down = tuple(sorted({*devices.disconnected_nics} & {*names, "nic0"}))
    return replace(spec, devices=replace(devices, disconnected_nics=down))


def _with_full_names(
    wanted: Configuration, spec: VmSpec, volumes: Mapping[str, Volume], images: Collection[str]
) -> Configuration:
    """Resolve images and networks in the VM's project. An existing volume keeps the image that it was created from."""

    def image(given: str, volume: str) -> str:
        known = volumes.get(volume)
        if known and (is_image_of(given, known, spec) or (not _is_reserved(volume) and has_lost_origin(known, spec))):
            return known.image
        return full_image(given, spec.project, images)

    disks = wanted.disks and {name: replace(it, image=image(it.image, name)) for name, it in wanted.disks.items()}
    nics = wanted.nics and {
        name: replace(it, network=full_network(it.network, spec.project)) for name, it in wanted.nics.items()
    }
    cds = {drive: image(iso, getattr(spec.devices, drive)) for drive in _CD_DRIVES if (iso := getattr(wanted, drive))}
    return replace(wanted, disks=disks, nics=nics, **cds)


def grown_size(what: str, wanted_bytes: int, before_bytes: int) -> int:
    """Return a disk's new size in whole sectors. Raises `ConfigError` if the disk would shrink."""
    size_bytes = -(-wanted_bytes // _SECTOR) * _SECTOR
    if size_bytes < before_bytes:
        raise ConfigError(
            f"{what} cannot shrink from {format_size(before_bytes)} to {format_size(wanted_bytes)}",
            hint="to get a smaller disk, add one and copy the data in the guest",
        )
    return size_bytes


def _is_reserved(name: str) -> bool:
    return name in _RESERVED or name.startswith(CD_PREFIX)


def _attach(
    wanted: Mapping[str, WantedDisk], before: Devices, volumes: dict[str, Volume], existing: Mapping[str, int]
) -> tuple[Disk, ...]:
    """Update ``volumes``, and return the attachments. A disk that stays on its bus keeps its slot."""
    for name, disk in wanted.items():
        volumes[name] = _volume(name, disk, volumes.get(name), existing.get(name, 0))
        if disk.drive_class is not None:
            volumes[name] = replace(volumes[name], drive_class=check_class(disk.drive_class))
    buses = {name: disk.bus for name, disk in wanted.items() if disk.attached}
    disks = [disk for disk in before.disks if buses.get(disk.volume) == disk.bus]
    for name, bus in buses.items():
        if all(disk.volume != name for disk in disks):
            free = [slot for slot in stored.DISK_SLOTS[bus] if all((bus, slot) != (it.bus, it.slot) for it in disks)]
            if not free:
                raise ConfigError(f"a VM can have at most {len(stored.DISK_SLOTS[bus])} further {bus} disks")
            disks.append(Disk(volume=name, bus=bus, slot=free[0]))
    return stored.in_order(disks)


def _volume(name: str, disk: WantedDisk, before: Volume | None, existing_bytes: int) -> Volume:
    if stored.VOLUME_NAME.fullmatch(name) is None:
        hint = "use up to 20 lower-case letters, digits and hyphens, beginning with a letter"
        raise ConfigError(f"{name!r} is not a valid disk name", hint=hint)
    if _is_reserved(name):
        raise ConfigError(f"the disk name {name!r} is reserved", hint="choose another name")
    if before is None:
        if disk.size_bytes < _MIN_DISK_BYTES and (disk.size_bytes or not disk.image):
            raise ConfigError(f"the disk {name} needs a size of at least 1MiB")
        return Volume(name=name, size_bytes=grown_size(name, disk.size_bytes, 0), image=disk.image)
    if before.deleted:
        raise ConfigError(
            f"the disk {name} is still being deleted",
            hint="try again in a moment, or choose another name",
        )
    if disk.image not in ("", before.image):
        raise ConfigError(f"the image of the disk {name} cannot be changed", hint="add a disk with another name")
    if disk.size_bytes in (0, before.size_bytes):
        return before
    size_bytes = grown_size(f"the disk {name}", disk.size_bytes, existing_bytes or before.size_bytes)
    return replace(before, size_bytes=size_bytes)


def _insert(image: str, before: str, volumes: dict[str, Volume]) -> str:
    """Update ``volumes``, and return the one for the CD drive. A CD is a volume, so that it fails over with its VM."""
    if before in volumes:
        if volumes[before].image == image:
            return before
        volumes[before] = replace(volumes[before], deleted=True)
    if not image:
        return ""
    name = CD_PREFIX + secrets.token_hex(4)
    volumes[name] = Volume(name=name, image=image)
    return name


def _nics(wanted: Mapping[str, WantedNic]) -> tuple[Nic, ...]:
    slots = {f"nic{slot}": slot for slot in stored.NIC_SLOTS}
    for name, nic in wanted.items():
        if name not in slots:
            raise ConfigError(f"{name!r} is not a valid NIC name", hint=f"further NICs are nic1 to nic{len(slots)}")
        if str(check_network(nic.network)) == "none":
            raise ConfigError(f"{name} needs a network")
    return tuple(
        Nic(slot=slots[name], network=nic.network, mac=check_mac(nic.mac), vlan=nic.vlan, model=nic.model)
        for name, nic in sorted(wanted.items())
    )


def _check_whole(spec: VmSpec) -> None:
    """Refuse settings that contradict each other."""
    devices, nics = spec.devices, nics_of(spec)
    bootable = [ROOT_DISK, CDROM, *(disk.volume for disk in devices.disks), *devices.host_devices]
    if not devices.boot or len(set(devices.boot)) < len(devices.boot) or not set(devices.boot) <= set(bootable):
        raise ConfigError(
            f"the boot order {','.join(devices.boot)!r} must name attached drives, each once",
            hint=f"the drives of {spec.name} would be: {', '.join(bootable)}",
        )
    for nic in nics:
        if not 0 <= nic.vlan <= stored.MAX_VLAN:
            raise ConfigError(f"a VLAN tag must be from 1 to {stored.MAX_VLAN}")
        if nic.vlan and not bridge_of(nic.network):
            raise ConfigError(f"{nic.name}: a VLAN tag needs a bridge", hint="use a network such as bridge:br0")
        if devices.net_limit_mbit and nic.network == "user":
            raise ConfigError(
                f"{nic.name}: a NIC on the network user cannot have a network limit",
                hint="use a VM network or a bridge, or lift the limit with --net-limit 0",
            )
        if nic.mac and is_on_ovn(nic.network):
            raise ConfigError(f"{nic.name}: a NIC on an OVN network cannot have a fixed MAC address")
    if len({nic.mac_address(spec.uuid) for nic in nics}) < len(nics):
        raise ConfigError(f"two NICs of {spec.name} would have the same MAC address")
    if spec.health_check and (check := parse_check(spec.health_check)).port:
        reachable = is_switched(spec.segment) or (check.address and any(nic.network != "user" for nic in nics))
        if not reachable:
            raise ConfigError(
                f"the host cannot reach a TCP port of {spec.name} for its health check",
                hint="put its first NIC on a VM network, use tcp:ADDRESS:PORT on a bridge, or use the check `agent`",
            )
