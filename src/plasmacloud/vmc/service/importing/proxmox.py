"""Parses the configuration of a Proxmox VE guest: ``/etc/pve/qemu-server/ID.conf``, or the output of ``qm config``."""

import re
from typing import Final
from urllib.parse import unquote

from plasmacloud.vmc.service.importing.description import (
    SourceDisk,
    SourceError,
    SourceNic,
    SourceVm,
    natural_order,
    parse_mac,
    parse_number,
    parse_uuid,
)

_LINE: Final = re.compile(r"([a-z][a-z0-9_-]*):\s*(.*)")
_DISK: Final = re.compile(r"(ide|sata|scsi|virtio)\d+")
_NIC_MODEL: Final = re.compile(r"virtio|e1000.*|vmxnet3|rtl8139|i8255.*|ne2k_.*|pcnet")
_CLOUD_INIT: Final = re.compile(r"ci[a-z]+|ipconfig\d+|nameserver|searchdomain|sshkeys")
_WITHOUT_EFFECT: Final = {"agent", "digest", "hotplug", "meta", "parent", "tablet", "vmgenid"}
"""Proxmox's bookkeeping, and settings for things that every VM has here."""
_SAME_HERE: Final = {
    ("serial0", "socket"),
    ("numa", "0"),
    ("balloon", "0"),
    ("vga", "std"),
    ("kvm", "1"),
    ("onboot", "1"),
}
_DISK_TUNING: Final = {"size", "media", "aio", "cache", "discard", "iothread", "ssd", "queues"}
_FIRST_NIC_SLOT, _NICS_ON_FIRST_BUS = 18, 6


def is_proxmox(text: str) -> bool:
    return re.search(r"(?m)^\s*(memory|cores|ostype|smbios1|(ide|sata|scsi|virtio)\d+):", text) is not None


def parse_proxmox(text: str) -> SourceVm:
    """Describe the current state of the VM. Raises `SourceError`."""
    vm = SourceVm()
    settings = _current_settings(text, vm)
    if "rootfs" in settings:
        raise SourceError("this is the configuration of a Proxmox container", hint="only VMs can be imported")
    if (architecture := settings.pop("arch", "x86_64")) != "x86_64":
        raise SourceError(f"the VM has the architecture {architecture}, but only x86_64 is supported")
    _read_machine(settings, vm)
    controller = settings.pop("scsihw", "lsi")
    is_q35 = "q35" in settings.pop("machine", "")
    order = [*_options(settings.pop("boot", ""), "legacy").get("order", "").split(";"), settings.pop("bootdisk", "")]
    for key in sorted(settings, key=natural_order):
        value = settings[key]
        if bus := _DISK.fullmatch(key):
            _read_disk(key, value, re.sub("-(pci|single)$", "", controller) if bus[1] == "scsi" else bus[1], vm)
        elif re.fullmatch(r"net\d+", key):
            _read_nic(key, value, vm, is_q35=is_q35)
        elif re.fullmatch(r"(hostpci|usb)\d+", key) and "spice" not in value:
            vm.lose(f"{key}: {value}", host_device=key)
        elif key not in _WITHOUT_EFFECT and (key, value) not in _SAME_HERE and not _CLOUD_INIT.fullmatch(key):
            vm.losses.append(key if key == "args" else f"{key}: {value}")  # Arguments may hold secrets.
    if cloud_init := [key for key in settings if _CLOUD_INIT.fullmatch(key)]:
        vm.losses.append(f"{', '.join(cloud_init)}: the guest keeps what cloud-init has already configured")
    vm.boot_from(order)
    return vm


def _current_settings(text: str, vm: SourceVm) -> dict[str, str]:
    """Return the settings before the first section. The sections hold snapshots and pending changes."""
    settings: dict[str, str] = {}
    section = ""
    for number, line in enumerate(map(str.strip, text.split("\n")), 1):
        if header := re.fullmatch(r"\[(.+)\]", line):
            section = header[1]
            if not section.startswith("special:"):
                vm.losses.append("the pending changes" if section.upper() == "PENDING" else f"the snapshot {section}")
        elif line.startswith("#") and not section:
            if not re.match(r"#(qmdump|vzdump)#", line):  # A backup adds these lines.
                vm.notes += f"{unquote(line[1:])}\n"
        elif line and not section:
            if (setting := _LINE.fullmatch(line)) is None:
                raise SourceError(f"line {number} of the Proxmox configuration is not of the form `key: value`")
            settings[setting[1]] = setting[2]
    return settings


def _options(value: str, default_key: str) -> dict[str, str]:
    """Split ``value,key=value``, in which the value without a key belongs to ``default_key``."""
    parts = (part.strip().partition("=") for part in value.split(",") if part.strip())
    return dict((key, text) if equals else (default_key, key) for key, equals, text in parts)


def _is_on(value: str) -> bool:
    return value.lower() in ("1", "on", "yes", "true")


def _note_unused(key: str, options: dict[str, str], vm: SourceVm) -> None:
    if options:
        vm.losses.append(f"{key}: {', '.join(f'{name}={value}' for name, value in options.items())}")


def _read_machine(settings: dict[str, str], vm: SourceVm) -> None:
    """Move the settings of the machine as a whole from ``settings`` to ``vm``."""
    vm.name = settings.pop("name", "")
    vm.notes += unquote(settings.pop("description", ""))
    system = settings.pop("ostype", "other")
    vm.family = "windows" if system.startswith("w") else "linux" if system == "l26" else "other"
    cores, sockets = (parse_number(settings.pop(key, "1"), key) for key in ("cores", "sockets"))
    vm.cpus = parse_number(settings.pop("vcpus", "0"), "vcpus") or cores * sockets
    vm.memory_mib = parse_number(_options(settings.pop("memory", ""), "current").get("current", "512"), "memory")
    vm.tags = tuple(re.findall(r"[^;,\s]+", settings.pop("tags", "")))
    if settings.pop("vmstate", ""):
        vm.losses.append("the memory of the hibernated guest, which will boot as after a power failure")
    vm.tpm = bool(settings.pop("tpmstate0", ""))
    vm.watchdog = bool(settings.pop("watchdog", ""))
    variables = _options(settings.pop("efidisk0", ""), "file")
    if settings.pop("bios", "") == "ovmf":
        vm.firmware = "uefi-secure" if _is_on(variables.get("pre-enrolled-keys", "")) else "uefi"
        if volume := variables.get("file") or variables.get("volume"):
            kind = variables.get("format") or _format_of(volume)
            vm.variables_disk = SourceDisk(key="efidisk0", controller="", reference=volume, format=kind)
    smbios = _options(settings.pop("smbios1", ""), "uuid")
    vm.uuid = str(parse_uuid(smbios.pop("uuid"))) if "uuid" in smbios else ""
    _note_unused("smbios1", smbios, vm)
    startup = _options(settings.pop("startup", ""), "order")
    vm.stop_timeout_s = parse_number(startup.pop("down", "0"), "the shutdown timeout")
    _note_unused("startup", startup, vm)


def _read_disk(key: str, value: str, controller: str, vm: SourceVm) -> None:
    options = _options(value, "file")
    volume = options.pop("file", "") or options.pop("volume", "")
    if re.search(r"[-:]cloudinit(\.\w+)?$", volume):
        vm.losses.append(f"{key}: the cloud-init drive")
    elif options.get("media") == "cdrom" or volume in ("cdrom", "none"):
        if volume != "none":
            vm.losses.append(f"{key}: the CD {volume}")
    elif not volume:
        raise SourceError(f"{key} names no volume")
    else:
        size = re.fullmatch(r"([0-9]{1,19})([KMGT]?)", options.get("size", ""))
        size_bytes = int(size[1]) << 10 * ("", *"KMGT").index(size[2]) if size else 0
        vm.disks.append(
            SourceDisk(
                key=key,
                controller=controller,
                reference=volume,
                size_bytes=size_bytes,
                format=options.pop("format", "") or _format_of(volume),
            )
        )
        _note_unused(key, {name: text for name, text in options.items() if name not in _DISK_TUNING}, vm)


def _format_of(volume: str) -> str:
    return next((kind for kind in ("qcow2", "vmdk") if volume.endswith(f".{kind}")), "raw")


def _read_nic(key: str, value: str, vm: SourceVm, *, is_q35: bool) -> None:
    options = _options(value, "model")
    model = options.pop("model", "") or next(filter(_NIC_MODEL.fullmatch, options), "")
    number, bridge = int(key.removeprefix("net")), options.pop("bridge", "")
    prefix = "enp6s" if is_q35 else "ens"
    nic = SourceNic(
        key=key,
        network=bridge or "user",
        model=model,
        mac=parse_mac(options.pop(model, "") or options.pop("macaddr", ""), key),
        vlan=parse_number(options.pop("tag", "0"), f"the VLAN tag of {key}"),
        connected=not _is_on(options.pop("link_down", "")),
        filtered=_is_on(options.pop("firewall", "")),
        linux_name=f"{prefix}{_FIRST_NIC_SLOT + number}" if number < _NICS_ON_FIRST_BUS else "",
        default_target=f"bridge:{bridge}" if bridge else "user",
    )
    vm.nics.append(nic)
    _note_unused(key, options, vm)
