"""The QEMU properties of disks and NICs, shared by the command line and by hot-plug so that both give equal devices."""

import zlib
from typing import Final, NamedTuple

import msgspec

from plasmacloud.vmc.model.devices import CDROM, ROOT_DISK, Bus, Devices, Disk, Nic
from plasmacloud.vmc.model.storage_records import ROOT

Properties = dict[str, object]

BRIDGE: Final = "slots"
"""The PCI bridge for further NICs and disks. The root bus of the q35 machine has no hot-plug."""
DISK_PREFIX: Final = "vol-"
CD_DRIVE: Final = "cd0"

_FIRST_DISK_ADDRESS: Final = 7
_STOP_ON_ERROR: Final = {"werror": "stop", "rerror": "stop"}


class Drive(NamedTuple):
    """A device with a volume in it."""

    volume: str
    device: str
    bus: Bus
    read_only: bool = False

    @property
    def node(self) -> str:
        """The name of the block node that the device is attached to."""
        return f"disk{volume_suffix(self.volume)}"

    @property
    def qom_path(self) -> str:
        """The path of the object that has the ``drive`` property."""
        return f"/machine/peripheral/{self.device}{'/virtio-backend' if self.bus == 'virtio' else ''}"


def volume_suffix(volume: str) -> str:
    """Return the end of the names of a volume's block nodes, which are limited to 31 characters."""
    return f"-{zlib.crc32(volume.encode()):08x}" if volume else ""


def disk_drive(disk: Disk) -> Drive:
    return Drive(disk.volume, DISK_PREFIX + disk.volume, disk.bus)


def cd_drive(volume: str) -> Drive:
    return Drive(volume, CD_DRIVE, "sata", read_only=True)


def drives(devices: Devices) -> list[Drive]:
    """Return all drives that have a volume, beginning with the root disk."""
    cd = [cd_drive(devices.cdrom)] if devices.cdrom else []
    return [Drive(ROOT, "disk0", devices.disk_bus), *map(disk_drive, devices.disks), *cd]


def root_device(devices: Devices, *, serial: bool, boot_order: bool) -> Properties:
    """Return the root disk. Its serial number is the same for all VMs, so a restored backup keeps its disk names."""
    found = _disk(drives(devices)[0], port=0) | ({"serial": "disk0"} if serial else {})
    return found | (_boot_index(devices, ROOT_DISK) if boot_order else {})


def disk_device(devices: Devices, disk: Disk) -> Properties:
    found = _disk(disk_drive(disk), port=disk.slot) | {"serial": disk.volume} | _boot_index(devices, disk.volume)
    return found | (_on_bridge(_FIRST_DISK_ADDRESS + disk.slot) if disk.bus == "virtio" else {})


def cd_device(devices: Devices) -> Properties:
    medium = {"drive": cd_drive(devices.cdrom).node} if devices.cdrom else {}
    return {"driver": "ide-cd", "id": CD_DRIVE, "bus": "ide.5", "rerror": "stop", **medium} | _boot_index(
        devices, CDROM
    )


def _disk(drive: Drive, *, port: int) -> Properties:
    common = {"id": drive.device, "drive": drive.node, **_STOP_ON_ERROR}
    if drive.bus == "sata":
        return {"driver": "ide-hd", **common, "bus": f"ide.{port}"}
    return {"driver": "virtio-blk-pci", **common}


def _boot_index(devices: Devices, name: str) -> Properties:
    return {"bootindex": devices.boot.index(name) + 1} if name in devices.boot else {}


def _on_bridge(address: int) -> Properties:
    return {"bus": BRIDGE, "addr": f"{address:#x}"}


def nic_device(nic: Nic, vm_uuid: str) -> Properties:
    """Return a NIC. Its MAC address is the same on every host, and it has no boot ROM."""
    return {
        "driver": "virtio-net-pci" if nic.model == "virtio" else "e1000",
        "id": nic.name,
        "netdev": netdev_id(nic),
        "mac": nic.mac_address(vm_uuid),
        "romfile": "",
    } | (_on_bridge(nic.slot) if nic.slot else {})


def netdev_id(nic: Nic) -> str:
    return f"net{nic.slot}"


def link_path(run: str, nic: Nic) -> str:
    """Return the path of the sockets between a NIC and the switch, without ``.nic`` and ``.port``.

    It changes with the NIC's settings, so that the switch notices a NIC that has been replaced.
    """
    return f"{run}.{nic.name}.{zlib.crc32(msgspec.json.encode(nic)):08x}" if nic.slot else run


def user_subnet(nic: Nic) -> str:
    """Return the subnet of a NIC in QEMU's user mode. Each has its own, beginning with QEMU's default."""
    return f"10.0.{2 + nic.slot}.0/24"


def as_option(properties: Properties) -> tuple[str, str]:
    """Return the ``-device`` option. The values must have been validated, because they are not escaped."""
    words = dict(properties)
    return "-device", ",".join([str(words.pop("driver")), *(f"{key}={value}" for key, value in words.items())])
