"""Parses the virtual hardware in an OVF descriptor (DMTF DSP0243), with the extensions of VMware and VirtualBox."""

import contextlib
import re
from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Final
from xml.etree.ElementTree import Element

from plasmacloud.vmc.service.importing.description import (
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
from plasmacloud.vmc.service.importing.ova import Appliance, attributes_of, parse_envelope, plain_name
from plasmacloud.vmc.service.importing.vmx import guest_uuid, linux_nic_name

_Item = Mapping[str, str]
"""The fields of a device by their local names, and its VMware settings by their lower-case keys."""

_CPU, _MEMORY, _NIC, _DISKS, _CD_DRIVES, _DISPLAY = "3", "4", "10", ("17", "31"), ("15", "16"), "24"
_CONTROLLERS: Final = {"5": "ide", "6": "scsi", "20": "sata"}
_UNITS: Final = {"byte": 1, "kilobyte": 1 << 10, "megabyte": 1 << 20, "gigabyte": 1 << 30, "mb": 1 << 20, "gb": 1 << 30}
_VIRTUALBOX_NAMES: Final = {"0": "enp0s3", "1": "enp0s8", "2": "enp0s9", "3": "enp0s10"}


def parse_ovf(text: bytes, name: str = "") -> SourceVm:
    """Describe the only VM, or the named one, in its default configuration. Raises `SourceError` or `ImageRefused`."""
    root, vm = parse_envelope(text), SourceVm()
    _select_system(root, name)
    _read_system(root, vm)
    return vm


def describe_appliance(text: bytes, files: Sequence[str]) -> tuple[Appliance, SourceVm | None]:
    """Describe an OVA whose disks are these files. They are usable even if the VM is invalid, which is then None."""
    vm, is_valid = SourceVm(cpus=0), False
    with contextlib.suppress(SourceError):
        _read_system(parse_envelope(text), vm)
        is_valid = True
    attached = [disk.reference for disk in vm.disks if disk.reference in files]
    disks = tuple(dict.fromkeys([*attached, *files]))
    appliance = Appliance(disks=disks, cpus=vm.cpus, memory_mib=vm.memory_mib, uefi=vm.firmware != "bios")
    return appliance, vm if is_valid else None


def _select_system(root: Element, name: str) -> None:
    """Remove all other VMs and their disks from the descriptor. A VM is named by its ID, or else by its name."""
    systems = {system: attributes_of(system).get("id", "") for system in root.iterfind(".//{*}VirtualSystem")}
    if not name and len(systems) < 2:
        return
    matches = [system for system, system_id in systems.items() if system_id == name]
    matches = matches or [system for system in systems if system.findtext("{*}Name", "").strip() == name]
    if not name or len(matches) != 1:
        problem = f"{len(matches) or 'no'} VMs named {name!r}" if name else "several VMs"
        hint = f"choose one with --vm: {', '.join(map(repr, systems.values()))}"
        raise SourceError(f"the OVF descriptor has {problem}", hint=hint)
    del systems[matches[0]]
    used = {(it.text or "").strip().rpartition("/")[2] for it in matches[0].iterfind(".//{*}HostResource")}
    disks = root.findall("{*}DiskSection/{*}Disk") if systems else []
    others = {*systems, *(disk for disk in disks if attributes_of(disk).get("diskId") not in used)}
    for parent in list(root.iter()):
        parent[:] = [child for child in parent if child not in others]


def _read_system(root: Element, vm: SourceVm) -> None:
    system, hardware = root.find(".//{*}VirtualSystem"), root.find(".//{*}VirtualHardwareSection")
    if system is None or hardware is None:
        raise SourceError(
            "the OVF descriptor has no VirtualSystem with a VirtualHardwareSection",
            hint="export the VM as OVF 1.0 or later",
        )
    words = [_attribute(system, "OperatingSystemSection", "osType")]
    words += [element.text or "" for element in system.iterfind("{*}OperatingSystemSection/*")]
    name = system.findtext("{*}Name") or attributes_of(system).get("id", "")
    vm.name, vm.family = name.strip(), guest_family(" ".join(words))
    vm.notes = system.findtext("{*}AnnotationSection/{*}Annotation", "")
    items = _default_items(root, hardware, vm)
    _read_disks(root, items, vm)
    _read_firmware(system, hardware, vm)
    _read_devices(system, items, vm)
    if properties := [attributes_of(it).get("key", "") for it in system.iterfind("{*}ProductSection/{*}Property")]:
        vm.losses.append(f"the OVF properties {', '.join(properties)}")


def _read_devices(system: Element, items: list[_Item], vm: SourceVm) -> None:
    adapters = [it for it in map(attributes_of, system.iterfind(".//{*}Adapter")) if it.get("enabled") == "true"]
    for item in items:
        kind, subtype = item["ResourceType"], item.get("ResourceSubType", "").lower()
        if kind == _CPU:
            vm.cpus = parse_number(item.get("VirtualQuantity", ""), "the number of vCPUs")
        elif kind == _MEMORY:
            vm.memory_mib = _size_bytes(item.get("VirtualQuantity", ""), item.get("AllocationUnits") or "MB") >> 20
        elif kind == _NIC:
            vm.nics.append(_read_nic(item, f"ethernet{len(vm.nics)}", adapters.pop(0) if adapters else {}))
        elif subtype == "vmware.vtpm":
            vm.tpm = True
        elif kind in _CD_DRIVES and item.get("HostResource"):
            vm.losses.append(f"the CD in {_label(item)}")
        elif kind not in (*_DISKS, *_CD_DRIVES, *_CONTROLLERS, _DISPLAY) and subtype != "vmware.vmci":
            key = f"pcipassthru{len(vm.host_devices)}" if subtype == "vmware.pcipassthrough" else ""
            vm.lose(f"the device {_label(item)}", host_device=key)


def _attribute(parent: Element, tag: str, name: str) -> str:
    element = parent.find(f".//{{*}}{tag}")
    return "" if element is None else attributes_of(element).get(name, "")


def _vmware_settings(parent: Element) -> dict[str, str]:
    return {it["key"].lower(): it.get("value", "") for it in map(attributes_of, parent) if "key" in it}


def _label(item: _Item) -> str:
    return item.get("ElementName") or item.get("Caption") or f"of type {item['ResourceType']}"


def _default_items(root: Element, hardware: Element, vm: SourceVm) -> list[_Item]:
    """Return the devices of the default deployment option. Items with one ID and type describe one device."""
    options = [attributes_of(it) for it in root.iterfind("{*}DeploymentOptionSection/{*}Configuration")]
    defaults = [it for it in options if it.get("default") in ("true", "1")] or options
    chosen = defaults[0].get("id", "") if defaults else ""
    if len(options) > 1:
        vm.losses.append(f"the deployment options other than {chosen}")
    items: dict[object, dict[str, str]] = {}
    for element in hardware:
        attributes = attributes_of(element)
        fields = {child.tag.rpartition("}")[2]: (child.text or "").strip() for child in element}
        applies = chosen in (attributes.get("configuration", "").split() or [chosen])
        if "ResourceType" in fields and applies and attributes.get("bound", "normal") == "normal":
            key = (fields.get("InstanceID"), fields["ResourceType"]) if options and "InstanceID" in fields else element
            items.setdefault(key, {}).update(fields | _vmware_settings(element))
    return list(items.values())


def _size_bytes(quantity: str, units: str) -> int:
    plain = units.lower().replace(" ", "").removesuffix("s")
    power = re.fullmatch(r"byte\*(2|10|1024)(?:\^(\d\d?))?", plain)
    if power is None and plain not in _UNITS:
        raise SourceError(f"the OVF descriptor has a size in the unknown unit {units!r}")
    factor: int = int(power[1]) ** int(power[2] or 1) if power else _UNITS[plain]
    return parse_number(quantity, "a size in the OVF descriptor") * factor


def _read_nic(item: _Item, key: str, virtualbox: Mapping[str, str]) -> SourceNic:
    model = "virtio" if virtualbox.get("type") == "virtio" else item.get("ResourceSubType", "").lower()
    slot_name = linux_nic_name(item.get("slotinfo.pcislotnumber", ""))
    return SourceNic(
        key=key,
        network=item.get("Connection") or key,
        model=model.removesuffix("-net") or "e1000",
        mac=parse_mac(item.get("Address") or virtualbox.get("MACAddress", ""), key),
        connected=item.get("AutomaticAllocation") not in ("false", "0"),
        linux_name=slot_name or _VIRTUALBOX_NAMES.get(virtualbox.get("slot", ""), ""),
    )


def _read_disks(root: Element, items: list[_Item], vm: SourceVm) -> None:
    files = {it.get("id"): it for it in map(attributes_of, root.iterfind("{*}References/{*}File"))}
    declared = {it.get("diskId", ""): it for it in map(attributes_of, root.iterfind("{*}DiskSection/{*}Disk"))}
    defaults = {
        f"${{{it.get('key')}}}": it.get("value", "") for it in map(attributes_of, root.iterfind(".//{*}Property"))
    }
    controllers = {item.get("InstanceID"): item for item in items if item["ResourceType"] in _CONTROLLERS}
    drives = [item for item in items if item["ResourceType"] in _DISKS]
    drives = _in_order(drives, controllers)
    uses: Counter[str] = Counter()
    keys = {}
    for item in drives or [{"HostResource": disk_id} for disk_id in declared]:
        if not (disk_id := item.get("HostResource", "").rpartition("/")[2]):
            vm.losses.append(f"the drive {item.get('ElementName', '')!r}, which names no disk")
            continue
        uses[disk_id] += 1  # Several drives can be created from one declaration.
        key = keys[item.get("InstanceID")] = disk_id if uses[disk_id] == 1 else f"{disk_id}/{uses[disk_id]}"
        disk = declared.get(disk_id, {"fileRef": disk_id})
        file = files.get(disk.get("fileRef", ""), {})
        if disk.get("fileRef") and not file:
            raise SourceError(f"the OVF descriptor uses the disk {disk_id!r}, but does not declare its file")
        capacity = disk.get("capacity", "0")
        vm.disks.append(
            SourceDisk(
                key=key,
                controller=_controller_name(controllers.get(item.get("Parent"))),
                reference=plain_name(file.get("href", "")) if file else "",
                size_bytes=_size_bytes(defaults.get(capacity, capacity), disk.get("capacityAllocationUnits", "byte")),
                compressed=file.get("compression") == "gzip",
                format=_format_of(disk.get("format", "")),
                file_bytes=int(size) if re.fullmatch("[0-9]{1,19}", size := file.get("size", "")) else 0,
            )
        )
    vm.losses += [f"the disk {key}, which is not attached" for key in declared if key not in uses]
    boot_order = map(attributes_of, root.iterfind(".//{*}BootOrderSection"))
    vm.boot_from([keys.get(entry.get("instanceId", ""), "") for entry in boot_order])


def _format_of(specification_url: str) -> str:
    return next((kind for word, kind in (("vmdk", "vmdk"), ("qcow", "qcow2")) if word in specification_url), "")


def _in_order(drives: list[_Item], controllers: Mapping[str | None, _Item]) -> list[_Item]:
    """Sort drives by bus number and unit. The kinds of controllers keep the order in which their drives appear."""
    kinds = [controllers.get(drive.get("Parent"), {}).get("ResourceType") for drive in drives]

    def position(drive: _Item) -> tuple[int, list[str]]:
        controller = controllers.get(drive.get("Parent"), {})
        address = f"{controller.get('Address')}:{drive.get('Parent')}:{drive.get('AddressOnParent')}"
        return kinds.index(controller.get("ResourceType")), natural_order(address)

    return sorted(drives, key=position)


def _controller_name(item: _Item | None) -> str:
    if item is None:
        return "sata"
    subtype = item.get("ResourceSubType", "").lower()
    if "virtio" in subtype:
        return "virtio-scsi" if "scsi" in subtype else "virtio"
    return (
        "sata" if "ahci" in subtype else "nvme" if "nvme" in subtype else subtype or _CONTROLLERS[item["ResourceType"]]
    )


def _read_firmware(system: Element, hardware: Element, vm: SourceVm) -> None:
    """Read the firmware, the TPM and the UUID, which only the vendors' extensions describe."""
    settings = _vmware_settings(hardware)
    if settings.get("firmware") == "efi" or _attribute(system, "Firmware", "type").lower().startswith("efi"):
        secure = settings.get("bootoptions.efisecurebootenabled") or settings.get("uefi.secureboot.enabled", "")
        vm.firmware = "uefi-secure" if secure.lower() == "true" else "uefi"
    vm.tpm |= _attribute(system, "TrustedPlatformModule", "type") not in ("", "None")
    if listed := settings.get("uuid") or settings.get("uuid.bios"):
        versions = re.findall(r"vmx-(\d{1,3})", hardware.findtext(".//{*}VirtualSystemType") or "")
        vm.uuid = guest_uuid(listed, max(map(int, versions), default=0), vm.family)
    elif listed := _attribute(system, "Hardware", "uuid") or _attribute(system, "Machine", "uuid"):
        vm.uuid = str(parse_uuid(listed))
