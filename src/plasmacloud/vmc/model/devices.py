"""The devices of a VM as they are stored, and which of their changes reach a running guest.

`VmSpec.volumes` says which data a VM has, and `Devices` says how the guest sees it. A volume that no device names is
detached. Each device keeps its slot for life, because a live migration needs equal addresses on both hosts.
"""

import hashlib
import re
import uuid
from collections.abc import Collection
from enum import StrEnum
from typing import Any, Final, Literal

import msgspec

from plasmacloud.base.errors import ConfigError
from plasmacloud.common.network_model.nics import mac_address
from plasmacloud.vmc.model.board import Board, Uptake
from plasmacloud.vmc.model.hardware import FIRST_FOR_SERVERS, FIRST_RESIZABLE, NEWEST
from plasmacloud.vmc.model.host_devices import HostDevice
from plasmacloud.vmc.model.nic_names import AUTO

Bus = Literal["virtio", "sata", "scsi"]
GuestType = Literal["generic", "windows"]
NicModel = Literal["virtio", "e1000"]
Firmware = Literal["bios", "uefi", "uefi-secure"]
Health = Literal["", "starting", "healthy", "unhealthy"]

ROOT_DISK: Final = "root"
"""What users call the volume `storage_records.ROOT`."""
CDROM: Final = "cdrom"
DEFAULT_BOOT: Final = (ROOT_DISK, CDROM)
"""An empty disk falls through to the installer, and an installed system boots itself."""

DISK_SLOTS: Final[dict[Bus, range]] = {"virtio": range(1, 17), "sata": range(1, 5), "scsi": range(1, 9)}
"""The SATA controller has six ports, of which the first is for the root disk and the last for the CD drive."""
NIC_SLOTS: Final = range(1, 8)
DEFAULT_NIC_ADDRESS: Final = 2
WINDOWS_SHUTDOWN_S: Final = 600.0
"""Windows installs updates while it shuts down."""

VOLUME_NAME: Final = re.compile(r"[a-z]([a-z0-9-]{0,18}[a-z0-9])?")
"""A disk's name is also its serial number, which has at most 20 characters."""
MAC_ADDRESS: Final = re.compile(r"(?!00:00:00:00:00:00)[0-9a-f][02468ace](:[0-9a-f]{2}){5}")
"""A unicast address."""
MAX_VLAN: Final = 4094

CD_PREFIX: Final = "cd-"
VARIABLES_VOLUMES: Final[dict[Firmware, str]] = {"uefi": "uefi-vars", "uefi-secure": "uefi-secure-vars"}
"""Each firmware has its own variables, because only those for Secure Boot have keys enrolled."""
VARIABLES_BYTES: Final = 528 << 10
"""The size of the variable store of OVMF's 4 MiB builds."""
TPM_VOLUME: Final = "tpm-state"
TPM_BYTES: Final = 1 << 20

STATE_PROCESS_DIED: Final = (
    "the process that stores its UEFI variables and TPM state has exited, so the guest cannot change them; "
    "restart the VM"
)
"""The `Plugged.problem` of such a guest."""
GROWTH_STEP: Final = "the vCPUs and memory"
"""The subject of the `Plugged.problem` of a guest that cannot grow. Release 0.7.0 compares both texts."""


class PlugProblem(StrEnum):
    """The kinds of `Plugged.problem` that others react to."""

    STATE_PROCESS = "state-process"
    GROWTH = "growth"


class Disk(msgspec.Struct, frozen=True, kw_only=True):
    """The attachment of a volume other than the root disk."""

    volume: str
    bus: Bus = "virtio"
    slot: int


class Nic(msgspec.Struct, frozen=True, kw_only=True):
    """A NIC. The one in slot 0 has its network in `VmSpec.network` and `VmSpec.segment`."""

    slot: int
    network: str  # user, bridge:NAME or a VM network
    mac: str = ""  # empty: derived from the VM's UUID
    vlan: int = 0  # 0: untagged
    model: NicModel = "virtio"

    @property
    def name(self) -> str:
        return f"nic{self.slot}"

    def mac_address(self, vm_uuid: str) -> str:
        """Return the fixed MAC address, or else the one that is derived from the VM's UUID."""
        seed = hashlib.sha256(f"{vm_uuid}/{self.slot}".encode()).hexdigest() if self.slot else vm_uuid
        return self.mac or mac_address(seed)


class Devices(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A VM's configurable devices. Anything but the defaults needs a hardware version with `Hardware.hot_plug`."""

    disk_bus: Bus = "virtio"  # of the root disk
    disks: tuple[Disk, ...] = ()
    cdrom: str = ""  # the volume in the CD drive
    boot: tuple[str, ...] = DEFAULT_BOOT
    mac: str = ""  # this and the next two describe the NIC in slot 0
    vlan: int = 0
    nic_model: NicModel = "virtio"
    nics: tuple[Nic, ...] = ()  # the further NICs
    disconnected_nics: tuple[str, ...] = ()  # the names of the NICs whose link is down
    firmware: Firmware = "bios"
    tpm: bool = False
    watchdog: bool = False
    guest_type: GuestType = "generic"
    driver_cdrom: str = ""  # the volume in the second CD drive, which only Windows guests have
    smbios_uuid: str = ""  # the UUID that the guest sees; empty: `VmSpec.uuid`
    nic_address: int = DEFAULT_NIC_ADDRESS  # the PCI slot of the first NIC, from hardware version 4 on
    nic_names: tuple[str, ...] = ()  # by slot: what a Linux guest calls the NIC; see `nic_names`
    disk_iops: int = 0  # the limit on each disk's requests per second; 0: none
    disk_mibps: int = 0  # the limit on each disk's MiB per second; 0: none
    cpu_limit: float = 0.0  # the limit on all vCPUs together, in cores; 0: none
    net_limit_mbit: int = 0  # the limit on each direction of each NIC, in Mbit/s; 0: none
    max_cpus: int = 0  # this and the next are the size to which a running guest can grow; see `board`
    max_memory_mib: int = 0
    host_devices: tuple[str, ...] = ()  # the name of each device that is passed through; see `host_devices`

    def first_nic(self, network: str) -> Nic:
        """Return the NIC in slot 0 for a VM on this network."""
        return Nic(slot=0, network=network, mac=self.mac, vlan=self.vlan, model=self.nic_model)

    @property
    def drive_volumes(self) -> tuple[str, ...]:
        """The volumes of the further disks and of the CDs."""
        return (*(disk.volume for disk in self.disks), *filter(None, [self.cdrom, self.driver_cdrom]))

    @property
    def default_shutdown_s(self) -> float:
        """The least time that this type of guest gets to shut down, unless its VM has a timeout of its own."""
        return WINDOWS_SHUTDOWN_S if self.guest_type == "windows" else 0.0

    def beyond(self, hardware: int) -> list[tuple[str, int]]:
        """Describe the settings in use that a version with hot-plug lacks, each with the version that it needs."""
        resizable = {
            "a maximum size": bool(self.max_cpus or self.max_memory_mib),
            "a host device": bool(self.host_devices),
        }
        for_servers = {
            "a SCSI disk": "scsi" in (self.disk_bus, *(disk.bus for disk in self.disks)),
            f"the guest type {self.guest_type}": self.guest_type != "generic",
            "a NIC name": bool(self.nic_names),
            "an SMBIOS UUID": bool(self.smbios_uuid),
            "a disk limit": bool(self.disk_iops or self.disk_mibps),
            "a CPU limit": bool(self.cpu_limit),
            "a network limit": bool(self.net_limit_mbit),
        }
        versions = ((FIRST_RESIZABLE, resizable), (FIRST_FOR_SERVERS, for_servers))
        return [(name, first) for first, in_use in versions for name in in_use if in_use[name] and hardware < first]

    @property
    def state_volumes(self) -> tuple[str, ...]:
        """The volumes that hold the UEFI variables and the TPM's state."""
        return tuple(filter(None, [VARIABLES_VOLUMES.get(self.firmware), TPM_VOLUME if self.tpm else ""]))

    @property
    def features(self) -> tuple[str, ...]:
        """The `HostRecord.features` that a host needs for these devices."""
        return (*([self.firmware] if self.firmware != "bios" else []), *(["tpm"] if self.tpm else []))


class TapFeatures(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """What the host on which a guest booted offered to its NICs. The guest's driver depends on it until it stops."""

    vhost: bool = False  # the kernel moves the packets, through vhost-net
    ovn_offloads: bool = False  # OVN uses the kernel datapath, which accepts unsegmented frames without checksums


class Plugged(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The devices that a running guest has. A migration target is built from this record."""

    devices: Devices = Devices()
    sizes: dict[str, int] = {}  # by volume: the size that the guest has been told
    closing: frozenset[str] = frozenset()  # the disks that the guest has released, but that QEMU still has open
    problem: str = ""  # why a change has not been applied
    problem_kind: str = ""  # a `PlugProblem`, if one applies
    taps: TapFeatures = TapFeatures()
    board: Board | None = None
    assigned: tuple[HostDevice, ...] = ()  # the host's choice for each of `Devices.host_devices`
    silenced: bool = False  # the guest has booted in a silent cluster; see `host.agent.silenced_nics`
    booted_with: dict[str, Any] = {}  # further fields of the spec at the guest's start; see `running_settings`

    def has_problem(self, kind: PlugProblem) -> bool:
        text_of_0_7 = STATE_PROCESS_DIED if kind is PlugProblem.STATE_PROCESS else GROWTH_STEP
        return self.problem_kind == kind if self.problem_kind else text_of_0_7 in self.problem


class GuestStatus(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """What a host knows about the operating system in a guest."""

    agent: bool = False  # the QEMU guest agent answers
    addresses: tuple[str, ...] = ()  # as the guest agent reports them
    health: Health = ""  # empty: there is neither a health check nor a guest agent
    login_serial: int = 0  # the `LoginChanges.serial` that the guest agent has last been given
    login_problem: str = ""  # why the guest has not applied it
    reset_serial: int = 0  # the last `ResetRequest.serial` that was carried out
    resets: int = 0  # how often the host has reset this generation because it hung
    last_reset: str = ""  # the reason
    rebooted_ns: int = 0  # when the guest was last reset, by itself or by its host
    frozen: str = ""  # the `Freeze.id` for which its file systems are frozen
    not_frozen: str = ""  # the `Freeze.id` that has failed or timed out
    uptake: Uptake | None = None


def hot_plugged(running: Devices, wanted: Devices, exported: Collection[str], hardware: int = NEWEST) -> Devices:
    """Return the devices that a guest with ``running`` should have now. The rest of ``wanted`` needs a restart.

    SATA disks and named NICs have no hot-plug, and a volume is plugged in only once it is ``exported``.
    ``hardware`` is the guest's version.
    """
    buses = ("virtio", "scsi") if hardware >= FIRST_FOR_SERVERS else ("virtio",)
    names = {disk.volume for disk in wanted.disks}
    disks = [disk for disk in running.disks if disk.bus == "sata" or disk.volume in names]
    for disk in wanted.disks:
        taken = any(disk.volume == each.volume or (disk.bus, disk.slot) == (each.bus, each.slot) for each in disks)
        if disk.bus in buses and disk.volume in exported and not taken:
            disks.append(disk)
    named = {slot for slot, name in enumerate(running.nic_names) if name != AUTO}
    by_slot = {nic.slot: nic for nic in wanted.nics if nic.slot not in named}
    by_slot |= {nic.slot: nic for nic in running.nics if nic.slot in named}
    nics = tuple(by_slot[slot] for slot in sorted(by_slot))
    cdrom = wanted.cdrom if wanted.cdrom in exported else ""
    drivers = wanted.driver_cdrom if wanted.driver_cdrom in exported and running.guest_type == "windows" else ""
    if hardware >= FIRST_FOR_SERVERS:
        running = msgspec.structs.replace(running, disk_iops=wanted.disk_iops, disk_mibps=wanted.disk_mibps)
        running = msgspec.structs.replace(running, cpu_limit=wanted.cpu_limit, net_limit_mbit=wanted.net_limit_mbit)
    running = msgspec.structs.replace(running, disconnected_nics=wanted.disconnected_nics)
    return msgspec.structs.replace(running, disks=in_order(disks), cdrom=cdrom, driver_cdrom=drivers, nics=nics)


def in_order(disks: Collection[Disk]) -> tuple[Disk, ...]:
    """Sort disks by address, so that equal sets compare equal."""
    return tuple(sorted(disks, key=lambda disk: (disk.bus, disk.slot)))


def for_clone(devices: Devices) -> Devices:
    """Return the devices without their fixed MAC addresses and SMBIOS UUID, which two VMs must not share."""
    nics = tuple(msgspec.structs.replace(nic, mac="") for nic in devices.nics)
    return msgspec.structs.replace(devices, mac="", nics=nics, smbios_uuid="")


def parse_smbios_uuid(text: str) -> str:
    """Return a UUID in its canonical form. An empty string stays empty. Raises `ConfigError`."""
    try:
        return text and str(uuid.UUID(text))
    except ValueError:
        hint = "write it like 0b4ba9f0-8bd9-4ed8-a1ba-0d7a27dfb7a5"
        raise ConfigError(f"{text!r} is not a valid UUID", hint=hint) from None
