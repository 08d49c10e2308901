"""The settings that follow from a VM's guest type, or from a change of its hardware version."""

from typing import Final

from msgspec.structs import replace

from plasmacloud.vmc.model.configuration import Configuration
from plasmacloud.vmc.model.devices import DEFAULT_NIC_ADDRESS
from plasmacloud.vmc.model.hardware import FIRST_FOR_SERVERS
from plasmacloud.vmc.model.records import VmSpec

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
