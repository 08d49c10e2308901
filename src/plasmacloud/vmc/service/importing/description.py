"""The description of a VM of another hypervisor, which every parser of this package produces."""

import re
import uuid
from dataclasses import dataclass, field
from typing import Literal

from plasmacloud.base.errors import ExitCode, PlasmaError
from plasmacloud.vmc.model.devices import Firmware

GuestFamily = Literal["linux", "windows", "other"]


class SourceError(PlasmaError):
    """The source of an import is unreadable, incomplete or unsupported. No VM was created."""

    exit_code = ExitCode.NOT_EXECUTED


class DiskNotFound(SourceError):
    """A disk is not where its VM's configuration says."""


@dataclass(frozen=True, kw_only=True)
class SourceDisk:
    """A disk. One without a ``reference`` is blank."""

    key: str  # what the source calls it, such as scsi0
    controller: str  # virtio, virtio-scsi, sata, or the source's name for any other
    reference: str = ""  # a file name or a Proxmox volume
    size_bytes: int = 0  # 0: not stated
    compressed: bool = False
    rbd_image: str = ""  # the image to adopt, if the user has chosen that instead of a copy
    format: str = ""  # QEMU's name for it, if the source states it
    file_bytes: int = 0  # the size of its file; 0: not stated


@dataclass(frozen=True, kw_only=True)
class SourceNic:
    """A NIC."""

    key: str
    network: str
    model: str
    mac: str = ""
    vlan: int = 0
    connected: bool = True
    filtered: bool = False  # the source's firewall may protect it, with rules that are not imported
    linux_name: str = ""  # the name that systemd derives from its PCI slot, if that is known
    default_target: str = ""  # the network to use if the user maps none


@dataclass(kw_only=True)
class SourceVm:
    """A VM. The first disk is the one that it boots from. ``losses`` lists what cannot be carried over."""

    name: str = ""
    family: GuestFamily = "other"
    cpus: int = 1
    memory_mib: int = 0  # 0: not stated
    uuid: str = ""
    firmware: Firmware = "bios"
    tpm: bool = False
    watchdog: bool = False
    stop_timeout_s: int = 0
    tags: tuple[str, ...] = ()
    notes: str = ""
    variables_disk: SourceDisk | None = None  # the volume with its UEFI variables
    uefi_variables: bytes = b""  # the content of that volume, once it has been read
    disks: list[SourceDisk] = field(default_factory=list)
    nics: list[SourceNic] = field(default_factory=list)
    host_devices: dict[str, str] = field(default_factory=dict)  # by key: its entry in ``losses``
    losses: list[str] = field(default_factory=list)

    @property
    def volumes(self) -> list[SourceDisk]:
        return [*self.disks, *filter(None, [self.variables_disk])]

    def lose(self, loss: str, *, host_device: str = "") -> None:
        """Note a loss. For a passed-through device, give the key by which the user can map it to a name instead."""
        self.losses.append(loss)
        if host_device:
            self.host_devices[host_device] = loss

    def boot_from(self, keys: list[str]) -> None:
        """Make the first disk that a boot order names the root disk."""
        if root := next((disk for key in keys for disk in self.disks if disk.key == key), None):
            if root is not self.disks[0]:
                self.losses.append(f"the order of the disks: {root.key} comes first, so names like /dev/sda may change")
            self.disks.sort(key=lambda disk: disk is not root)


def parse_number(text: str, what: str) -> int:
    """Parse a decimal number. Raises `SourceError`."""
    if re.fullmatch(r"[0-9]{1,19}", text.strip()) is None:
        raise SourceError(f"{what} must be a whole number, not {text!r}")
    return int(text)


def parse_mac(text: str, what: str) -> str:
    """Normalise a MAC address, which may be empty or have no separators. Raises `SourceError`."""
    digits = re.sub(r"[:\s-]", "", text).lower()
    if re.fullmatch(r"([0-9a-f]{12})?", digits) is None:
        raise SourceError(f"{what} has the invalid MAC address {text!r}")
    return bytes.fromhex(digits).hex(":")


def parse_uuid(text: str) -> uuid.UUID:
    """Parse a UUID in any of its usual notations. Raises `SourceError`."""
    try:
        return uuid.UUID(text.replace(" ", ""))
    except ValueError:
        raise SourceError(f"the VM has the invalid UUID {text!r}") from None


def guest_family(system: str) -> GuestFamily:
    """Classify VMware's or VirtualBox's name of an operating system."""
    if re.search(r"(?i)\bwin|windows|longhorn", system):
        return "windows"
    linux = r"(?i)linux|debian|ubuntu|rhel|red ?hat|centos|fedora|sles|suse|photon|coreos|gentoo|oracle[\d_]"
    return "linux" if re.search(linux, system) else "other"


def natural_order(key: str) -> list[str]:
    """Return a sort key under which scsi2 comes before scsi10."""
    return [part.zfill(8) if part.isdecimal() else part for part in re.split(r"(\d+)", key)]
