"""Every VM setting, with its type, group, default, validation, help and need for a restart.

The options of `plasma vm create` and `plasma vm set`, the API's bodies, the keys of spec files, the console's forms and
the reference are derived from these declarations. To add a setting, declare it in `Configuration`, and give `VmSpec` or
`Devices` a field of the same name, whose default is the value for existing VMs.
"""

import re
from collections.abc import Iterable
from typing import Annotated, Final

import msgspec
from msgspec import Meta

from plasmacloud.base.errors import ConfigError
from plasmacloud.vmc.model.board import MAX_CPUS, MAX_MEMORY_MIB
from plasmacloud.vmc.model.cloud_init_options import CLOUD_INIT_OPTIONS
from plasmacloud.vmc.model.declarations import Group, Setting, declared_in
from plasmacloud.vmc.model.devices import MAC_ADDRESS, MAX_VLAN, Bus, Firmware, GuestType, NicModel, parse_smbios_uuid
from plasmacloud.vmc.model.drives import check_class
from plasmacloud.vmc.model.guest_network import check_addresses, check_domains, check_interfaces
from plasmacloud.vmc.model.hardware import HardwareVersion
from plasmacloud.vmc.model.host_devices import check_device_names
from plasmacloud.vmc.model.host_selectors import check_selectors
from plasmacloud.vmc.model.network_names import NetworkName
from plasmacloud.vmc.model.nic_names import check_nic_names
from plasmacloud.vmc.model.records import DEFAULT_MEMORY_MIB, MAX_PRIORITY, MAX_SHUTDOWN_TIMEOUT_S, CloudInit
from plasmacloud.vmc.model.storage_records import MAX_REPLICAS

Memory = Annotated[int, Meta(ge=1)]
DiskSize = Annotated[int, Meta(ge=0, description="0: unchanged, or as large as the image.")]
DriveClass = Annotated[str, Meta(description="The class of the drives that hold the disk, such as ssd; or any.")]
Replicas = Annotated[int, Meta(ge=0, le=MAX_REPLICAS, description="0: the pool's setting.")]
DiskLimit = Annotated[int, Meta(ge=0, le=10_000_000, description="0: no limit.")]
Vlan = Annotated[int, Meta(ge=0, le=MAX_VLAN, description="0: untagged.")]

_MAX_NOTES_CHARS: Final = 8192
_MAX_TAGS: Final = 32
_MIN_CPU_LIMIT: Final = 0.1
_TAG: Final = re.compile(r"[A-Za-z0-9_][A-Za-z0-9_.:=/+-]{0,62}")


def check_mac(text: str) -> str:
    """Return a MAC address in lower case with colons, or an empty string unchanged. Raises `ConfigError`."""
    mac = text.lower().replace("-", ":")
    if mac and MAC_ADDRESS.fullmatch(mac) is None:
        raise ConfigError(f"{text!r} is not a unicast MAC address", hint="write it like 52:54:00:12:34:56")
    return mac


def check_tags(tags: Iterable[str], owner: str = "VM") -> tuple[str, ...]:
    """Return the tags of a VM or host, sorted and without duplicates. Raises `ConfigError`."""
    unique = tuple(sorted(set(tags)))
    for tag in unique:
        if _TAG.fullmatch(tag) is None:
            raise ConfigError(f"{tag!r} is not a valid tag", hint="use up to 63 letters, digits and _ . : = / + -")
    if len(unique) > _MAX_TAGS:
        raise ConfigError(f"a {owner} can have at most {_MAX_TAGS} tags")
    return unique


def _check_notes(text: str) -> str:
    text = text.replace("\r\n", "\n").strip()
    if len(text) > _MAX_NOTES_CHARS:
        raise ConfigError(f"notes can have at most {_MAX_NOTES_CHARS} characters")
    if re.search(r"[\x00-\x08\x0b-\x1f\x7f\ud800-\udfff]", text):
        raise ConfigError("notes must be UTF-8 text without control characters")
    return text


def _check_cpu_limit(cores: float) -> float:
    if 0 < cores < _MIN_CPU_LIMIT:
        raise ConfigError(f"a CPU limit must be at least {_MIN_CPU_LIMIT} cores", hint="0 means no limit")
    return round(cores, 2)


class WantedDisk(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A disk other than the root disk. It is blank unless it has an ``image``."""

    size_bytes: DiskSize = 0
    image: str = ""
    bus: Bus = "virtio"
    attached: bool = True
    drive_class: DriveClass | None = None


class WantedNic(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, omit_defaults=True):
    """A NIC other than the first. Without ``mac``, its address is derived from the VM's UUID."""

    network: NetworkName
    mac: str = ""
    vlan: Vlan = 0
    model: NicModel = "virtio"


class Configuration(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Settings that keep their value, or get their default in a new VM, when they are None.

    So a program that does not know of them never changes them.
    """

    replicas: Annotated[
        Replicas | None,
        Setting("Disk replicas", "Replicas of the VM's disks. 0 selects the pool's setting.", Group.DISKS),
    ] = None
    disk_bus: Annotated[
        Bus | None,
        Setting(
            "Disk bus",
            "Bus of the root disk. scsi is virtio-scsi, and sata needs no virtio drivers.",
            Group.DISKS,
            restart=True,
        ),
    ] = None
    disk_class: Annotated[
        str | None,
        Setting(
            "Drive class",
            "Class of the drives that hold the root disk, such as ssd; or any. A change moves the disk.",
            Group.DISKS,
            default_text="any",
            check=check_class,
            metavar="CLASS",
            see="../cluster/pools-and-drives.md#add-a-drive",
        ),
    ] = None
    disks: Annotated[
        dict[str, WantedDisk] | None,
        Setting("Disks", "Further disks by name. One that is left out is detached.", Group.DISKS, see="vms.md#disks"),
    ] = None
    disk_iops: Annotated[
        DiskLimit | None,
        Setting(
            "Disk IOPS limit",
            "The most reads and writes per second on each disk. 0 means no limit.",
            Group.DISKS,
            see="../vms/manage.md#limit-iops-and-bandwidth",
        ),
    ] = None
    disk_mibps: Annotated[
        DiskLimit | None,
        Setting(
            "Disk bandwidth limit (MiB/s)",
            "The most MiB per second that each disk reads and writes. 0 means no limit.",
            Group.DISKS,
            see="../vms/manage.md#limit-iops-and-bandwidth",
        ),
    ] = None
    freeze: Annotated[
        bool | None,
        Setting(
            "Freeze file systems",
            "Freeze the guest's file systems through its guest agent when a backup or a snapshot begins.",
            Group.DISKS,
        ),
    ] = None
    freeze_timeout_s: Annotated[
        Annotated[float, Meta(ge=0, le=3600)] | None,
        Setting(
            "Freeze timeout",
            "The longest freeze, such as 5s. After it, the copy is only crash-consistent. 0s selects the default.",
            Group.DISKS,
            default_text="20s to freeze, and 1m in all",
        ),
    ] = None
    cdrom: Annotated[
        str | None,
        Setting(
            "Installation CD", "The ISO image in the CD drive. An empty value ejects it.", Group.DISKS, metavar="IMAGE"
        ),
    ] = None
    boot: Annotated[
        tuple[str, ...] | None,
        Setting(
            "Boot order",
            "The drives to boot from: root, cdrom, and names of disks or of PCI host devices.",
            Group.DISKS,
            restart=True,
            metavar="DRIVES",
            comma_separated=True,
        ),
    ] = None
    mac: Annotated[
        str | None,
        Setting(
            "MAC address",
            "MAC address of the first NIC.",
            Group.NETWORK,
            default_text="derived from the VM's UUID",
            restart=True,
            check=check_mac,
            metavar="MAC",
            see="vms.md#nics",
        ),
    ] = None
    vlan: Annotated[
        Vlan | None,
        Setting(
            "VLAN",
            "VLAN of the first NIC, which must be on a bridge. 0 is untagged.",
            Group.NETWORK,
            restart=True,
            see="vms.md#nics",
        ),
    ] = None
    nic_model: Annotated[
        NicModel | None,
        Setting(
            "NIC model",
            "Model of the first NIC. e1000 is for guests without virtio drivers.",
            Group.NETWORK,
            restart=True,
        ),
    ] = None
    nics: Annotated[
        dict[str, WantedNic] | None,
        Setting("NICs", "Further NICs, named nic1 to nic7.", Group.NETWORK, see="vms.md#nics"),
    ] = None
    disconnected_nics: Annotated[
        tuple[str, ...] | None,
        Setting(
            "Disconnected NICs",
            "The NICs whose link is down, such as nic0,nic2.",
            Group.NETWORK,
            metavar="NICS",
            comma_separated=True,
        ),
    ] = None
    net_limit_mbit: Annotated[
        Annotated[int, Meta(ge=0, le=400_000, description="In Mbit/s. 0: no limit.")] | None,
        Setting(
            "Network limit",
            "The bandwidth of each NIC in each direction, such as 100Mbit or 1Gbit. 0 means no limit.",
            Group.NETWORK,
            metavar="RATE",
            see="../vms/manage.md#limit-cpu-and-network",
        ),
    ] = None
    nic_names: Annotated[
        tuple[str, ...] | None,
        Setting(
            "NIC names",
            "The names that a Linux guest gives its NICs, in order, such as ens18,ens19.",
            Group.NETWORK,
            restart=True,
            check=check_nic_names,
            metavar="NAMES",
            comma_separated=True,
            see="vms.md#nic-names",
        ),
    ] = None
    ip: Annotated[
        tuple[str, ...] | None,
        Setting(
            "Static addresses",
            "Addresses that cloud-init gives the first NIC, such as 192.168.1.20/24, or dhcp.",
            Group.NETWORK,
            restart=True,
            check=check_interfaces,
            metavar="ADDRESS/PREFIX",
            see="vms.md#static-addresses",
        ),
    ] = None
    gateway: Annotated[
        tuple[str, ...] | None,
        Setting(
            "Gateways",
            "The default gateway for the static addresses of each IP version, or none.",
            Group.NETWORK,
            restart=True,
            check=check_addresses,
            metavar="ADDRESS",
            see="vms.md#static-addresses",
        ),
    ] = None
    dns: Annotated[
        tuple[str, ...] | None,
        Setting(
            "DNS servers",
            "DNS servers that cloud-init configures, or none.",
            Group.NETWORK,
            restart=True,
            check=check_addresses,
            metavar="ADDRESS",
            see="vms.md#static-addresses",
        ),
    ] = None
    dns_search: Annotated[
        tuple[str, ...] | None,
        Setting(
            "DNS search domains",
            "DNS search domains that cloud-init configures, or none.",
            Group.NETWORK,
            restart=True,
            check=check_domains,
            metavar="DOMAIN",
            see="vms.md#static-addresses",
        ),
    ] = None
    firmware: Annotated[
        Firmware | None,
        Setting(
            "Firmware",
            "uefi-secure enforces Secure Boot with Microsoft's keys.",
            Group.HARDWARE,
            default_text="bios, unless the guest needs UEFI",
            restart=True,
            see="vms.md#firmware-and-tpm",
        ),
    ] = None
    tpm: Annotated[
        bool | None,
        Setting("TPM 2.0", "Give the VM a TPM 2.0.", Group.HARDWARE, restart=True, see="vms.md#firmware-and-tpm"),
    ] = None
    watchdog: Annotated[
        bool | None,
        Setting(
            "Watchdog",
            "Give the VM a watchdog, which resets a hung guest.",
            Group.AVAILABILITY,
            restart=True,
            see="../vms/manage.md#add-a-watchdog",
        ),
    ] = None
    health_check: Annotated[
        str | None,
        Setting(
            "Health check",
            "Reset the guest when it stops answering for 60s: agent, tcp:PORT, tcp:ADDRESS:PORT or none. "
            "Append ,timeout=2m for another timeout.",
            Group.AVAILABILITY,
            check=lambda text: "" if text == "none" else text,
            metavar="CHECK",
            see="../vms/manage.md#add-a-health-check",
        ),
    ] = None
    guest_type: Annotated[
        GuestType | None,
        Setting(
            "Guest type",
            "windows adds Hyper-V enlightenments, a local-time clock and a second CD drive.",
            Group.HARDWARE,
            restart=True,
            see="../vms/images-and-installers.md#install-windows",
        ),
    ] = None
    driver_cdrom: Annotated[
        str | None,
        Setting("Driver CD", "The ISO image in the second CD drive of a Windows guest.", Group.DISKS, metavar="IMAGE"),
    ] = None
    smbios_uuid: Annotated[
        str | None,
        Setting(
            "SMBIOS UUID",
            "The UUID that the guest sees. Clones do not inherit it.",
            Group.HARDWARE,
            default_text="the VM's UUID",
            restart=True,
            check=parse_smbios_uuid,
            metavar="UUID",
        ),
    ] = None
    cpu_limit: Annotated[
        Annotated[float, Meta(ge=0, le=1024, description="In cores. 0: no limit.")] | None,
        Setting(
            "CPU limit (cores)",
            "The most CPU time that all vCPUs use together, in cores, such as 0.5 or 2. 0 means no limit.",
            Group.HARDWARE,
            check=_check_cpu_limit,
            metavar="CORES",
            see="../vms/manage.md#limit-cpu-and-network",
        ),
    ] = None
    max_cpus: Annotated[
        Annotated[int, Meta(ge=0, le=MAX_CPUS)] | None,
        Setting(
            "Maximum vCPUs",
            "The number of vCPUs to which the VM can grow while it runs. 0 turns CPU hot-plug off.",
            Group.HARDWARE,
            restart=True,
            see="../vms/hardware.md#add-vcpus-and-memory",
        ),
    ] = None
    max_memory_mib: Annotated[
        Annotated[int, Meta(ge=0, le=MAX_MEMORY_MIB)] | None,
        Setting(
            "Maximum memory",
            "The memory size to which the VM can grow while it runs. 0 turns memory hot-plug off.",
            Group.HARDWARE,
            restart=True,
            see="../vms/hardware.md#add-vcpus-and-memory",
        ),
    ] = None
    host_devices: Annotated[
        tuple[str, ...] | None,
        Setting(
            "Host devices",
            "Names of the PCI and USB devices to pass through, such as l4,l4,dongle. They prevent live migration.",
            Group.HARDWARE,
            restart=True,
            check=check_device_names,
            metavar="NAMES",
            comma_separated=True,
            see="../vms/hardware.md#pass-a-device-through",
        ),
    ] = None
    stop_timeout_s: Annotated[
        Annotated[float, Meta(ge=0, le=MAX_SHUTDOWN_TIMEOUT_S)] | None,
        Setting(
            "Stop timeout",
            "How long the guest may take to shut down, such as 15m. 0s selects the default.",
            Group.AVAILABILITY,
            default_text="the host's, or 10m for Windows",
            see="../vms/manage.md#give-a-guest-time-to-shut-down",
        ),
    ] = None
    require_live_migration: Annotated[
        bool | None,
        Setting(
            "Require live migration",
            "Never restart the VM for a drain. If it cannot migrate live, it stays on its host.",
            Group.AVAILABILITY,
            see="../cluster/machines.md#reboot-a-host",
        ),
    ] = None
    balance: Annotated[
        bool | None,
        Setting(
            "Load balancing",
            "Allow live migrations that only even out the load of the hosts.",
            Group.AVAILABILITY,
        ),
    ] = None
    hosts: Annotated[
        tuple[str, ...] | None,
        Setting(
            "Required hosts",
            "The only hosts that may run the VM, even after a failure, such as h1,zone:a,tag:fast. Empty means any.",
            Group.AVAILABILITY,
            default_text="any host",
            check=check_selectors,
            metavar="HOSTS",
            comma_separated=True,
            see="../cluster/machines.md#choose-the-hosts-of-a-vm",
        ),
    ] = None
    prefer_hosts: Annotated[
        tuple[str, ...] | None,
        Setting(
            "Preferred hosts",
            "The hosts that run the VM whenever they can, such as h1,zone:a,tag:fast. Empty means any.",
            Group.AVAILABILITY,
            default_text="any host",
            check=check_selectors,
            metavar="HOSTS",
            comma_separated=True,
            see="../cluster/machines.md#choose-the-hosts-of-a-vm",
        ),
    ] = None
    tags: Annotated[
        tuple[str, ...] | None,
        Setting(
            "Tags",
            f"Up to {_MAX_TAGS} labels, such as prod or team=web.",
            check=check_tags,
            flag="--tag",
            metavar="TAG",
        ),
    ] = None
    notes: Annotated[
        str | None,
        Setting("Notes", "Free text for everyone who can see the VM.", check=_check_notes, metavar="TEXT"),
    ] = None
    deletion_protection: Annotated[
        bool | None,
        Setting(
            "Deletion protection",
            "Refuse to delete the VM or its disks, to roll it back, and to restore a backup over it.",
            see="../vms/manage.md#protect-a-vm-from-deletion",
        ),
    ] = None

    @property
    def configuration(self) -> "Configuration":
        """These settings alone, without those of a subclass."""
        return Configuration(**{field: getattr(self, field) for field in Configuration.__struct_fields__})


class VmSettings(Configuration, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """All settings of a VM. A spec file or a PUT that omits one with a default value resets it to that value."""

    image: Annotated[str, Setting("Image", "Source image of the root disk, or blank for an installer.", immutable=True)]
    cpus: Annotated[int, Meta(ge=1, le=1024), Setting("vCPUs", "Number of vCPUs.", restart=True)] = 1
    memory_mib: Annotated[Memory, Setting("Memory", "Memory size, such as 4GiB.", restart=True)] = DEFAULT_MEMORY_MIB
    disk_bytes: Annotated[
        DiskSize,
        Setting(
            "Root disk",
            "Size of the root disk, such as 32GiB. It can only grow.",
            Group.DISKS,
            default_text="size of the image",
        ),
    ] = 0
    pool: Annotated[
        str,
        Setting("Pool", "Storage pool of the disks.", Group.DISKS, immutable=True, see="../contributors/vm-storage.md"),
    ] = "default"
    running: Annotated[bool, Setting("Running", "Whether the VM should run.")] = True
    priority: Annotated[
        int,
        Meta(ge=-MAX_PRIORITY, le=MAX_PRIORITY),
        Setting("Start priority", "VMs with a higher priority are placed and started first.", Group.AVAILABILITY),
    ] = 0
    after: Annotated[
        tuple[str, ...],
        Setting(
            "Start after",
            "VMs that must be up first, if they are starting too. Their health checks get up to five minutes to pass.",
            Group.AVAILABILITY,
            metavar="NAME",
        ),
    ] = ()
    spread: Annotated[
        str,
        Setting(
            "Anti-affinity group",
            "VMs of the same anti-affinity group run on different hosts if capacity allows.",
            Group.AVAILABILITY,
            metavar="GROUP",
        ),
    ] = ""
    network: Annotated[
        NetworkName,
        Setting(
            "Network",
            "Network of the first NIC: a VM network, bridge:NAME, none, or user for outbound access through the host.",
            Group.NETWORK,
            restart=True,
            metavar="NAME",
            see="vms.md#network-modes",
        ),
    ] = "none"
    screen: Annotated[
        bool,
        Setting(
            "Graphical screen (VNC)",
            "Serve the VM's display over VNC, and add a pointer device.",
            Group.HARDWARE,
            restart=True,
        ),
    ] = False
    hardware: Annotated[
        HardwareVersion | None,
        Setting(
            "Hardware version",
            "The virtual hardware version, which fixes the machine type and the devices.",
            Group.HARDWARE,
            default_text="the newest that all hosts have",
            restart=True,
            metavar="VERSION",
            see="vms.md#virtual-hardware",
        ),
    ] = None
    cpu_model: Annotated[
        str | None,
        Setting(
            "CPU model",
            "A QEMU CPU model, optionally followed by flags such as ,+md-clear; or host.",
            Group.HARDWARE,
            default_text="the best that all hosts have",
            restart=True,
            metavar="NAME",
            see="../vms/live-migration.md",
        ),
    ] = None
    cloud_init: Annotated[
        CloudInit | None,
        Setting(
            "cloud-init user data",
            "A file of user data for cloud-init, or a directory with user-data, meta-data and network-config.",
            Group.CLOUD_INIT,
            restart=True,
            metavar="FILE",
            see="vms.md#cloud-init",
        ),
    ] = None


BASIC_SETTINGS: Final = declared_in(VmSettings)
"""The settings that `vmc.service.vms` applies itself, and not through `configure`."""
CONFIGURATION_SETTINGS: Final = declared_in(Configuration)
SETTINGS: Final = BASIC_SETTINGS | CLOUD_INIT_OPTIONS | CONFIGURATION_SETTINGS
CHANGEABLE_SETTINGS: Final = {
    name: setting for name, setting in SETTINGS.items() if not setting.about.immutable and name != "running"
}
"""What `plasma vm set` and a PATCH accept. Starting and stopping are requests with permissions of their own."""
