"""The QEMU properties of drives and buses, shared by the command line and by hot-plug, which must agree.

Hardware versions 4 and 5 have these PCI addresses, in hexadecimal:

- On the root bus, 01 is the root disk or its SCSI controller, and 02 is the first NIC. 04 to 07 are the cloud-init
  disk, the VGA adapter, the USB controller and the entropy source. 18 is the balloon device, and 19 is the controller
  of the driver CD. 1b to 1d are the guest agent's channel, the PCI bridge and the watchdog.
  1e is the bridge of named NICs. Version 5 moves the watchdog to 1a and that bridge to 1d. Its 1e has the root ports of
  host devices, which come later so that they change no bus number and so no NIC's name. 0c is their USB controller.
  Its cloud-init disk is behind a bridge at 1f.4.
- On the bridge, 01 to 07 are further NICs, 08 to 17 are virtio disks, and 18 to 1f are the controllers of SCSI disks.
"""

import zlib
from enum import IntEnum
from typing import Final, NamedTuple

import msgspec

from plasmacloud.vmc.model.devices import CDROM, ROOT_DISK, Bus, Devices, Disk, Nic
from plasmacloud.vmc.model.hardware import Hardware
from plasmacloud.vmc.model.storage_records import ROOT

Properties = dict[str, object]

BRIDGE: Final = "slots"
"""The PCI bridge for further NICs and disks. The root bus of the q35 machine has no hot-plug."""
DISK_PREFIX: Final = "vol-"
CD_DRIVE: Final = "cd0"
DRIVER_CD_DRIVE: Final = "cd1"
DRIVER_CD_CONTROLLER: Final = "sata1"
CONTROLLER_PREFIX: Final = "hba-"
"""Each SCSI disk has a controller of its own, so a VM without such disks spends no boot time on scanning one."""
IO_THREAD: Final = "io0"
"""The thread that serves the SCSI disks.

virtio-blk disks cannot use it. Their block nodes would change threads whenever the guest pauses or resets the device,
and `nbd_connection.attach` must know the thread: QEMU refuses a node of another one, and before 7.2.19 it aborts.
"""

_FIRST_DISK_ADDRESS: Final = 7
_FIRST_CONTROLLER_ADDRESS: Final = 23
_STOP_ON_ERROR: Final = {"werror": "stop", "rerror": "stop"}


class RootSlot(IntEnum):
    """PCI slots on the root bus, from hardware version 4 on. Slots 1 to 3 are for the root disk and the first NIC."""

    SEED = 0x04
    DISPLAY = 0x05
    USB = 0x06
    ENTROPY = 0x07
    HOST_USB = 0x0C
    BALLOON = 0x18
    DRIVER_CD = 0x19
    HOST_PCI = 0x1E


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
    def controller(self) -> str:
        """The ID of the controller that the drive has if it is a SCSI disk."""
        return CONTROLLER_PREFIX + self.device

    @property
    def qom_path(self) -> str:
        """The path of the object that has the ``drive`` property."""
        return f"/machine/peripheral/{self.device}{'/virtio-backend' if self.bus == 'virtio' else ''}"


def volume_suffix(volume: str) -> str:
    """Return the end of the names of a volume's block nodes, which are limited to 31 characters."""
    return f"-{zlib.crc32(volume.encode()):08x}" if volume else ""


def disk_drive(disk: Disk) -> Drive:
    return Drive(disk.volume, DISK_PREFIX + disk.volume, disk.bus)


def cd_drive(volume: str, device: str = CD_DRIVE) -> Drive:
    return Drive(volume, device, "sata", read_only=True)


def drives(devices: Devices) -> list[Drive]:
    """Return all drives that have a volume, beginning with the root disk."""
    cd = [cd_drive(devices.cdrom)] if devices.cdrom else []
    cd += [cd_drive(devices.driver_cdrom, DRIVER_CD_DRIVE)] if devices.driver_cdrom else []
    return [Drive(ROOT, "disk0", devices.disk_bus), *map(disk_drive, devices.disks), *cd]


def root_devices(devices: Devices, hardware: Hardware) -> list[Properties]:
    """Return the root disk. Its serial number is the same for all VMs, so a restored backup keeps its disk names."""
    identity = _boot_index(devices, ROOT_DISK) if hardware.hot_plug else {}
    if hardware.disk_serials:
        identity = {"serial": "disk0", **identity}
    address: Properties = {"addr": "0x2" if devices.nic_address == 1 else "0x1"} if hardware.for_servers else {}
    return _disk(drives(devices)[0], identity, address, hardware, port=0)


def disk_devices(devices: Devices, disk: Disk, hardware: Hardware) -> list[Properties]:
    """Return a further disk, preceded by its controller if it has one."""
    first = _FIRST_CONTROLLER_ADDRESS if disk.bus == "scsi" else _FIRST_DISK_ADDRESS
    identity = {"serial": disk.volume, **_boot_index(devices, disk.volume)}
    return _disk(disk_drive(disk), identity, on_bridge(first + disk.slot), hardware, port=disk.slot)


def cd_device(devices: Devices) -> Properties:
    medium = {"drive": cd_drive(devices.cdrom).node} if devices.cdrom else {}
    return {"driver": "ide-cd", "id": CD_DRIVE, "bus": "ide.5", "rerror": "stop", **medium} | _boot_index(
        devices, CDROM
    )


def driver_cd_device(devices: Devices) -> Properties:
    medium = {"drive": cd_drive(devices.driver_cdrom).node} if devices.driver_cdrom else {}
    return {"driver": "ide-cd", "id": DRIVER_CD_DRIVE, "bus": f"{DRIVER_CD_CONTROLLER}.0", "rerror": "stop", **medium}


def _disk(
    drive: Drive, identity: Properties, pci_address: Properties, hardware: Hardware, *, port: int
) -> list[Properties]:
    common: Properties = {"id": drive.device, "drive": drive.node, **_STOP_ON_ERROR}
    if hardware.resizable:
        # A smaller write makes the storage server read the rest of its block. Windows 11 fails to retrim with a finer
        # discard granularity, but QEMU has no other for SATA.
        common |= {"physical_block_size": 4096, "discard_granularity": 512 if drive.bus == "sata" else 64 << 10}
    match drive.bus:
        case "sata":
            return [{"driver": "ide-hd", **common, "bus": f"ide.{port}", **identity}]
        case "scsi":
            return [
                {"driver": "virtio-scsi-pci", "id": drive.controller, "iothread": IO_THREAD, **pci_address},
                {"driver": "scsi-hd", **common, "bus": f"{drive.controller}.0", **identity},
            ]
        case "virtio":
            return [{"driver": "virtio-blk-pci", **common, **identity, **pci_address}]


def _boot_index(devices: Devices, name: str) -> Properties:
    return {"bootindex": devices.boot.index(name) + 1} if name in devices.boot else {}


def on_bridge(address: int) -> Properties:
    return {"bus": BRIDGE, "addr": f"{address:#x}"}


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
    words = {key: ("off", "on")[value] if isinstance(value, bool) else value for key, value in properties.items()}
    return "-device", ",".join([str(words.pop("driver")), *(f"{key}={value}" for key, value in words.items())])
