"""Virtual hardware versions: the machine type and the devices that a guest finds.

A released version never changes. A guest can only be live-migrated between identical device sets, and an installed
system may depend on its devices, so each VM keeps its version until its user changes it.

A record without a version means version 1. The version of a *running* guest is taken from its host's `Report`.
"""

from typing import Annotated, Final

import msgspec


class Hardware(msgspec.Struct, frozen=True, kw_only=True):
    """One hardware version."""

    machine: str
    """QEMU's machine type, with its version, so that a guest finds the same machine under every QEMU."""
    display_adapter: bool = False
    """The VM has a VGA adapter even without a screen. Debian 13's GRUB hangs without one."""
    disk_serials: bool = False
    """Each disk has a serial number, from which Linux makes its name in ``/dev/disk/by-id``."""
    hot_plug: bool = False
    """The VM has a bridge for further disks and NICs, a CD drive and a guest agent channel. See `devices`."""
    for_servers: bool = False
    """The VM has fixed PCI addresses, SCSI disks, multiqueue NICs, and the devices of `qemu.platform_options`."""
    resizable: bool = False
    """The VM has a `board.Board`, host devices, 4 KiB physical blocks, and its cloud-init disk comes last."""

    def __str__(self) -> str:
        devices = {"display adapter": self.display_adapter, "disk serial numbers": self.disk_serials}
        devices["hot-plug, CD drive, guest agent channel"] = self.hot_plug
        devices["fixed PCI addresses, SCSI, multiqueue, generation ID"] = self.for_servers
        devices["CPU and memory hot-plug, NUMA, passthrough"] = self.resizable
        return ", ".join([self.machine, *(name for name, present in devices.items() if present)])


VERSIONS: Final = {
    1: Hardware(machine="pc-q35-7.2"),
    2: Hardware(machine="pc-q35-7.2", display_adapter=True, disk_serials=True),
    3: Hardware(machine="pc-q35-7.2", display_adapter=True, disk_serials=True, hot_plug=True),
    4: Hardware(machine="pc-q35-7.2", display_adapter=True, disk_serials=True, hot_plug=True, for_servers=True),
    5: Hardware(
        machine="pc-q35-7.2", display_adapter=True, disk_serials=True, hot_plug=True, for_servers=True, resizable=True
    ),
}
OLDEST: Final = min(VERSIONS)
NEWEST: Final = max(VERSIONS)
FIRST_WITH_HOT_PLUG: Final = min(version for version, hardware in VERSIONS.items() if hardware.hot_plug)
FIRST_FOR_SERVERS: Final = min(version for version, hardware in VERSIONS.items() if hardware.for_servers)
"""The first version with SCSI disks, guest types and a configurable SMBIOS UUID."""
FIRST_RESIZABLE: Final = min(version for version, hardware in VERSIONS.items() if hardware.resizable)

HardwareVersion = Annotated[int, msgspec.Meta(ge=OLDEST, le=NEWEST)]
"""A version that a user may ask for. Stored records may have higher ones, written by a later release."""


def has_hot_plug(version: int) -> bool:
    """Return whether a version has configurable `Devices`."""
    return version >= FIRST_WITH_HOT_PLUG


def describe_version(version: int) -> str:
    """Return the version with its machine type and devices, for people."""
    return f"version {version} ({VERSIONS.get(version, 'unknown to this release')})"
