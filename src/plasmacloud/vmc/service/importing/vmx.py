"""Parses the VMX file of a VMware guest, and translates the VMware values that OVF descriptors also have."""

import re
import uuid
from collections.abc import Mapping
from typing import Final

from plasmacloud.vmc.service.importing.description import (
    GuestFamily,
    SourceDisk,
    SourceError,
    SourceNic,
    SourceVm,
    guest_family,
    natural_order,
    parse_mac,
    parse_number,
    parse_uuid,
)

_LINE: Final = re.compile(r'([^\s=]+)\s*=\s*(?:"(.*)"|([^"#]*?))\s*(#.*)?')
_DRIVE: Final = re.compile(r"((ide|sata|scsi|nvme)\d+):\d+")
_LOST_DEVICE: Final = re.compile(r"(floppy|serial|parallel|pcipassthru|sharedfolder|nvdimm)\d+|sound|usb|usb_xhci")
_FIRST_WITH_SMBIOS_2_7: Final = 13


def is_vmx(text: str) -> bool:
    return re.search(r"(?im)^\s*(config\.version|virtualhw\.version|encryption\.keysafe)\s*=", text) is not None


def parse_vmx(text: str) -> SourceVm:
    """Describe the VM. Raises `SourceError`."""
    settings = _settings(text)
    if "encryption.keysafe" in settings and "memsize" not in settings:
        raise SourceError("the VMX file is encrypted", hint="remove the encryption in VMware first")
    if settings.get("guestos", "").startswith("arm-"):
        raise SourceError("the VM has the architecture ARM, but only x86_64 is supported")
    vm = SourceVm(
        name=settings.get("displayname", ""),
        notes=settings.get("annotation", ""),
        family=guest_family(settings.get("guestos", "")),
        cpus=parse_number(settings.get("numvcpus", "1"), "numvcpus"),
        memory_mib=parse_number(settings.get("memsize", "0"), "memsize"),
        tpm=_is_true(settings, "vtpm.present"),
    )
    if settings.get("firmware", "").lower() == "efi":
        vm.firmware = "uefi-secure" if _is_true(settings, "uefi.secureboot.enabled") else "uefi"
    if settings.get("uuid.bios"):
        version = parse_number(settings.get("virtualhw.version", "0"), "virtualHW.version")
        vm.uuid = guest_uuid(settings["uuid.bios"], version, vm.family)
    present = [key.removesuffix(".present") for key in settings if key.endswith(".present") and _is_true(settings, key)]
    # The boot order is usually only in the NVRAM file. VMware puts a new VM's first disk on SCSI by default.
    for key in sorted(present, key=lambda key: (not key.startswith("scsi"), natural_order(key))):
        if (drive := _DRIVE.fullmatch(key)) and _is_true(settings, f"{drive[1]}.present", default="true"):
            _read_drive(settings, key, settings.get(f"{drive[1]}.virtualdev", drive[2]).lower(), vm)
        elif re.fullmatch(r"ethernet\d+", key):
            vm.nics.append(_read_nic(settings, key))
        elif _LOST_DEVICE.fullmatch(key):
            vm.lose(f"the device {key}", host_device=key if key.startswith("pcipassthru") else "")
    if settings.get("checkpoint.vmstate"):
        vm.losses.append("the memory of the suspended guest, which will boot as after a power failure")
    if any(key.startswith("guestinfo.") and "data" in key and "detailed" not in key for key in settings):
        vm.losses.append("the guestinfo data for cloud-init or Ignition")
    vm.boot_from(re.findall(r"[\w:]+", settings.get("bios.hddorder", "").lower()))
    return vm


def guest_uuid(text: str, hardware_version: int, family: GuestFamily) -> str:
    """Return the UUID that the guest has seen.

    VMware lists the bytes of the SMBIOS table. Windows reads the first three fields as little-endian, and other systems
    do so from SMBIOS 2.6 on.
    """
    listed = parse_uuid(text)
    is_swapped = family == "windows" or hardware_version >= _FIRST_WITH_SMBIOS_2_7
    return str(uuid.UUID(bytes_le=listed.bytes) if is_swapped else listed)


def linux_nic_name(pci_slot_number: str) -> str:
    """Return the name of the NIC in a slot, or "" if it has none yet. The high bits are the function of its bridge."""
    if re.fullmatch(r"[1-9][0-9]{0,3}", pci_slot_number) is None:
        return ""
    return f"ens{sum(divmod(int(pci_slot_number), 1024))}"


def _settings(text: str) -> dict[str, str]:
    """Return the values by lower-case key, without their escapes of the form ``|22``."""
    settings = {}
    for number, line in enumerate(map(str.strip, text.split("\n")), 1):
        if line and not line.startswith("#"):
            if (setting := _LINE.fullmatch(line)) is None:
                raise SourceError(f'line {number} of the VMX file is not of the form `key = "value"`')
            value = setting[2] or setting[3] or ""
            settings[setting[1].lower()] = re.sub(r"(\|[0-9A-Fa-f]{2})+", _unescape, value)
    return settings


def _unescape(escapes: re.Match[str]) -> str:
    data = bytes.fromhex(escapes[0].replace("|", ""))
    try:
        return data.decode()
    except UnicodeDecodeError:
        return data.decode("latin-1")


def _is_true(settings: Mapping[str, str], key: str, default: str = "false") -> bool:
    value = settings.get(key, default).strip().lower()
    if value not in ("true", "yes", "1", "false", "no", "0", ""):
        raise SourceError(f'{key} must be "TRUE" or "FALSE", not {value!r}')
    return value in ("true", "yes", "1")


def _read_drive(settings: Mapping[str, str], key: str, controller: str, vm: SourceVm) -> None:
    file, kind = settings.get(f"{key}.filename", ""), settings.get(f"{key}.devicetype", "").lower()
    if file.lower().endswith(".iso"):
        vm.losses.append(f"{key}: the CD {file}")
    elif "passthru" in kind:
        vm.losses.append(f"{key}: the SCSI device {file}")
    elif "cdrom" not in kind:
        if not file:
            raise SourceError(f"{key} names no file")
        vm.disks.append(SourceDisk(key=key, controller=controller, reference=file, format="vmdk"))
        for option in ("mode", "sharing"):
            if re.search("nonpersistent|multi-writer", value := settings.get(f"{key}.{option}", "")):
                vm.losses.append(f"{key}: {option}={value}")


def _read_nic(settings: Mapping[str, str], key: str) -> SourceNic:
    def first(*names: str) -> str:
        return next(filter(None, (settings.get(f"{key}.{name}") for name in names)), "")

    is_static = first("addresstype").lower() == "static"
    return SourceNic(
        key=key,
        network=first("networkname", "dvs.portgroupid", "opaquenetwork.id", "vnet", "connectiontype") or "bridged",
        model=first("virtualdev").lower() or "vlance",
        mac=parse_mac(first("address") if is_static else first("generatedaddress", "address"), key),
        connected=_is_true(settings, f"{key}.startconnected", default="true"),
        linux_name=linux_nic_name(first("pcislotnumber")),
    )
