"""What follows from a VM's guest type, or from a change of its hardware."""

from collections.abc import Iterator
from string import ascii_lowercase
from typing import Final

from msgspec.structs import replace

from plasmacloud.vmc.model.devices import DEFAULT_NIC_ADDRESS, ROOT_DISK
from plasmacloud.vmc.model.hardware import FIRST_FOR_SERVERS, FIRST_RESIZABLE
from plasmacloud.vmc.model.records import VmSpec
from plasmacloud.vmc.model.settings import Configuration

WINDOWS_MEMORY_MIB: Final = 4096


def with_guest_defaults(settings: Configuration) -> Configuration:
    """Complete the settings of a new VM. The installer of Windows 11 requires Secure Boot and a TPM."""
    if settings.guest_type != "windows":
        return settings
    firmware = settings.firmware or "uefi-secure"
    return replace(settings, firmware=firmware, tpm=firmware != "bios" if settings.tpm is None else settings.tpm)


def keep_nic_address(before: VmSpec, spec: VmSpec) -> VmSpec:
    """Return the changed ``spec`` so that an upgrade leaves the first NIC in its PCI slot, and so keeps its name."""
    if spec.hardware < FIRST_FOR_SERVERS:
        address = DEFAULT_NIC_ADDRESS
    elif before.hardware < FIRST_FOR_SERVERS:
        # Older versions fill the slots from 1 with a virtio root disk, the cloud-init disk and the NIC.
        address = 1 + (before.devices.disk_bus == "virtio") + bool(before.cloud_init)
    else:
        return spec
    return replace(spec, devices=replace(spec.devices, nic_address=address))


def linux_disk_names(spec: VmSpec) -> dict[str, str]:
    """Return the name that Linux gives each virtio disk at boot, which follows the order of their PCI addresses."""
    devices = spec.devices
    order = [ROOT_DISK] if devices.disk_bus == "virtio" else []
    order += [""] if spec.cloud_init and spec.hardware < FIRST_RESIZABLE else []
    order += [disk.volume for disk in sorted(devices.disks, key=lambda disk: disk.slot) if disk.bus == "virtio"]
    return {disk: f"/dev/vd{letter}" for disk, letter in zip(order, ascii_lowercase, strict=False) if disk}


def renaming_warnings(before: VmSpec | None, spec: VmSpec) -> Iterator[str]:
    """Yield a warning if a change gives another name to a disk that stays on the virtio bus."""
    if before is not None and spec.devices.guest_type != "windows":
        old, new = linux_disk_names(before), linux_disk_names(spec)
        if renamed := [
            f"{disk} from {name} to {new[disk]}" for disk, name in old.items() if new.get(disk, name) != name
        ]:
            yield (
                f"at its next start, which can be a failover, a Linux guest in {spec.name} renames the disk "
                f"{', '.join(renamed)}; mount file systems by UUID or by /dev/disk/by-id"
            )
