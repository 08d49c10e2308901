"""Builds QEMU's command line for one generation of a VM.

User input (the VM's name, numbers) is validated first, and reaches QEMU only as plain values. Each volume is an
NBD export of this generation. An older instance of the VM uses other exports, which are closed, so it can reconnect any
number of times but never write.
"""

import re
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from types import MappingProxyType
from typing import Final

import msgspec

from plasmacloud.base.errors import ConfigError, PlasmaError, reported_as
from plasmacloud.vmc.host.data_dir import file_stem, run_stem
from plasmacloud.vmc.host.firmware.ovmf import find_ovmf
from plasmacloud.vmc.host.qemu import nbd_connection
from plasmacloud.vmc.host.qemu.board_options import board_options
from plasmacloud.vmc.host.qemu.device_options import (
    BRIDGE,
    Drive,
    RootSlot,
    as_option,
    cd_device,
    disk_devices,
    drives,
    root_devices,
)
from plasmacloud.vmc.host.qemu.multifd import multifd_options
from plasmacloud.vmc.host.qemu.nic_options import nic_options
from plasmacloud.vmc.host.qemu.nic_slots import slot_options
from plasmacloud.vmc.host.qemu.platform_options import platform_options, processor_option
from plasmacloud.vmc.model.board import MAX_CPUS, Board
from plasmacloud.vmc.model.devices import MAC_ADDRESS, VOLUME_NAME, Devices, Firmware, TapFeatures
from plasmacloud.vmc.model.hardware import FIRST_WITH_HOT_PLUG, NEWEST, OLDEST, VERSIONS, Hardware
from plasmacloud.vmc.model.network_names import network_of, nics_of, stored
from plasmacloud.vmc.model.records import VmSpec
from plasmacloud.vmc.model.storage_records import Export

GUEST_AGENT_PORT: Final = "qga"
"""The ID of the guest agent's serial port and of its character device."""

_VERSION_LABEL: Final = "type=11,value=plasmacloud.hardware="
"""An SMBIOS OEM string. Version 1 has none, because it must stay exactly as 0.2.0 made it."""
_PLAIN_TAPS: Final = TapFeatures()
_UUID: Final = re.compile(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}")
_NAME = re.compile(r"[a-z0-9]([a-z0-9.@-]{0,61}[a-z0-9])?", re.ASCII)


class UnusableSpecError(PlasmaError):
    """A VM cannot be started from its records."""


class Program(msgspec.Struct, frozen=True, kw_only=True):
    """The QEMU executable and its base options. ``accelerator`` is ``kvm`` or ``tcg``."""

    path: Path
    arguments: tuple[str, ...] = ()
    accelerator: str = "tcg"
    version: tuple[int, ...] = ()


def qemu_command(
    program: Program,
    spec: VmSpec,
    export: Export,
    *,
    credentials: Mapping[str, object] | None = None,
    local_socket: str = "",
    arrives: bool = False,
    sizes: Mapping[str, int] = MappingProxyType({}),
    taps: TapFeatures = _PLAIN_TAPS,
    board: Board | None = None,
) -> tuple[str, ...]:
    """Return the command line for a QEMU started in the host's data directory. The guest waits for `cont`.

    ``credentials`` is the TLS object for the disk connection, if any. With ``arrives``, the guest is a migration target
    that gets its volumes later; only their ``sizes`` and the generation of ``export`` are used. Raises
    `UnusableSpecError`.
    """
    _check(spec, export, arrives=arrives)
    hardware = VERSIONS[spec.hardware]
    devices = spec.devices
    tls_id = str(credentials["id"]) if credentials else ""
    run = f"vms/{run_stem(spec.name, spec.uuid, export.generation)}"
    kept = f"vms/{file_stem(spec.name, spec.uuid)}.console"
    processor = processor_option(spec, program.accelerator, board)
    display = f"VGA,id=screen0{_address(hardware, RootSlot.DISPLAY)}"
    return (
        str(program.path),
        *program.arguments,
        *("-name", f"guest={spec.name}.g{export.generation}"),
        *("-uuid", devices.smbios_uuid or spec.uuid),
        *("-nodefaults", "-no-user-config", "-display", "none", "-vga", "none", "-S"),
        *("-machine", hardware.machine, "-accel", program.accelerator),
        *(("-smbios", f"{_VERSION_LABEL}{spec.hardware}") if spec.hardware > OLDEST else ()),
        *("-cpu", processor),
        *(board_options(board, processor) if board else ("-smp", str(spec.cpus), "-m", f"size={spec.memory_mib}M")),
        *(("-object", msgspec.json.encode(credentials).decode()) if credentials else ()),
        *(
            word
            for drive in drives(devices)
            for word in _nodes(drive, export, tls_id, local_socket, sizes, arrives=arrives)
        ),
        *(word for device in root_devices(devices, hardware) for word in as_option(device)),
        *_seed(spec, hardware, run),
        *slot_options(devices, run, 0x1D if hardware.resizable else 0x1E),
        *(word for nic in nics_of(spec) if not nic.slot for word in nic_options(spec, nic, run, taps)),
        # After the disks and the NIC, which thereby have the same PCI addresses and names in versions 1 to 3.
        *(("-device", display) if hardware.display_adapter or spec.screen else ()),
        *_screen(spec, hardware, run),
        *(_configurable(spec, run, taps) if hardware.hot_plug else ()),
        *(platform_options(spec, program.accelerator) if hardware.for_servers else ()),
        *("-chardev", f"socket,id=serial,path={run}.tty,server=on,wait=off,logfile={kept},logappend=on"),
        *("-serial", "chardev:serial"),
        *("-chardev", f"socket,id=rescue,path={run}.qmp,server=on,wait=off"),
        *("-mon", "chardev=rescue,mode=control"),
        *("-chardev", f"socket,id=agent,path={run}.ctl,server=on,wait=off"),
        *("-mon", "chardev=agent,mode=control"),
        *multifd_options(program.version, spec.memory_mib),
        *(("-incoming", "defer") if arrives else ()),
    )


def hardware_of_command(argv: Iterable[str]) -> int:
    """Return the hardware version of a command line that `qemu_command` made, in this or an earlier release."""
    return next((int(word.removeprefix(_VERSION_LABEL)) for word in argv if word.startswith(_VERSION_LABEL)), OLDEST)


def _address(hardware: Hardware, slot: RootSlot) -> str:
    """Return the option for a device's PCI address. Before version 4, a device takes the next free slot."""
    return f",addr={slot:#x}" if hardware.for_servers else ""


def _seed(spec: VmSpec, hardware: Hardware, run: str) -> tuple[str, ...]:
    """Return the options for the cloud-init disk of `seed_disk`.

    From version 5 on it is on the last PCI bus, so Linux names it after all data disks. It is not a CD, because
    cloud-init disables itself if the guest's initramfs has no driver for the drive.
    """
    if not spec.cloud_init:
        return ()
    node = {"driver": "file", "node-name": "seed", "filename": f"{run}.seed", "read-only": True}
    device = "virtio-blk-pci,id=disk1,drive=seed" + (",serial=cloud-init" if hardware.disk_serials else "")
    if hardware.resizable:
        bridge = "i82801b11-bridge,id=seedbus,addr=0x1f.4"
        return (*_blockdev(node), "-device", bridge, "-device", f"{device},bus=seedbus,addr=0x1")
    return (*_blockdev(node), "-device", device + _address(hardware, RootSlot.SEED))


def _nodes(
    drive: Drive, export: Export, tls_id: str, local_socket: str, sizes: Mapping[str, int], *, arrives: bool
) -> tuple[str, ...]:
    if arrives:
        below = nbd_connection.placeholder_node(drive, sizes.get(drive.volume, 0))
    elif export.rbd is not None:  # A Ceph client must be registered for the fence before a drive can use it.
        below = nbd_connection.placeholder_node(drive, export.volumes.get(drive.volume, 0))
    else:
        below = nbd_connection.nbd_node(export, drive, tls_id, local_socket)
    return (*_blockdev(below), *_blockdev(nbd_connection.drive_node(drive, below)))


def _blockdev(node: Mapping[str, object]) -> tuple[str, str]:
    return "-blockdev", msgspec.json.encode(node).decode()


def _configurable(spec: VmSpec, run: str, taps: TapFeatures) -> Iterator[str]:
    """Yield the options for what `Hardware.hot_plug` adds. These devices have fixed addresses."""
    devices = spec.devices
    # Firmware reserves address space for an empty bridge only if that has a hot-plug controller.
    yield from ("-device", f"pci-bridge,id={BRIDGE},chassis_nr=1,shpc=on,addr=0x1c")
    for disk in devices.disks:
        for device in disk_devices(devices, disk, VERSIONS[spec.hardware]):
            yield from as_option(device)
    for nic in devices.nics:
        yield from nic_options(spec, nic, run, taps)
    yield from as_option(cd_device(devices))
    yield from ("-device", "virtio-serial-pci,id=ports,max_ports=2,addr=0x1b")
    yield from ("-chardev", f"socket,id={GUEST_AGENT_PORT},path={run}.qga,server=on,wait=off")
    yield from (
        "-device",
        f"virtserialport,id={GUEST_AGENT_PORT},chardev={GUEST_AGENT_PORT},name=org.qemu.guest_agent.0",
    )
    yield from ("-chardev", f"socket,id=watch,path={run}.mon,server=on,wait=off", "-mon", "chardev=watch,mode=control")
    if devices.watchdog:  # The agent decides whether the guest has really hung.
        slot = 0x1A if VERSIONS[spec.hardware].resizable else 0x1D
        yield from ("-device", f"i6300esb,id=watchdog0,addr={slot:#x}", "-action", "watchdog=pause")
    if devices.tpm:
        yield from ("-chardev", f"socket,id=tpm,path={run}.tpm", "-tpmdev", "emulator,id=tpm0,chardev=tpm")
        yield from ("-device", "tpm-tis,tpmdev=tpm0")
    if devices.firmware != "bios":
        yield from _uefi(devices.firmware, run)


def _uefi(firmware: Firmware, run: str) -> Iterator[str]:
    """Yield the options for the flash memory. `firmware.variables` serves the variable store."""
    if (ovmf := find_ovmf(firmware)) is None:
        raise UnusableSpecError(f"this host has no {firmware} firmware; install the package ovmf")
    yield from _blockdev({"driver": "file", "node-name": "uefi-code", "filename": str(ovmf.code), "read-only": True})
    yield from _blockdev({"driver": "nbd", "node-name": "uefi-vars", "server": {"type": "unix", "path": f"{run}.vars"}})
    yield from ("-machine", "pflash0=uefi-code,pflash1=uefi-vars")
    if firmware == "uefi-secure":  # Only the firmware's system management mode may then write variables.
        yield from ("-machine", "smm=on", "-global", "driver=cfi.pflash01,property=secure,value=on")


def _screen(spec: VmSpec, hardware: Hardware, run: str) -> tuple[str, ...]:
    """Return the VNC server and a pointer that follows the viewer's. The machine already has a keyboard."""
    if not spec.screen:
        return ()
    controller = f"qemu-xhci,id=usb0{_address(hardware, RootSlot.USB)}"
    pointer = ("-device", controller, "-device", "usb-tablet,id=pointer0,bus=usb0.0")
    # Many viewers ask for exclusive access by default, which would disconnect all others.
    return (*pointer, "-vnc", f"unix:{run}.vnc,share=ignore")


def _check(spec: VmSpec, export: Export, *, arrives: bool) -> None:
    if _NAME.fullmatch(spec.name) is None:
        raise UnusableSpecError(f"{spec.name!r} is not a valid VM name")
    for text in (spec.uuid, spec.devices.smbios_uuid or spec.uuid):
        if _UUID.fullmatch(text) is None:
            raise UnusableSpecError(f"{spec.name}: {text!r} is not a valid UUID")
    if not 1 <= spec.cpus <= MAX_CPUS:
        raise UnusableSpecError(f"{spec.name}: invalid vCPU count {spec.cpus}", hint=f"use 1 to {MAX_CPUS}")
    with reported_as(UnusableSpecError, spec.name, ConfigError):
        stored(network_of(spec.segment) or "none")
    if spec.hardware not in VERSIONS:
        raise UnusableSpecError(f"{spec.name} needs hardware version {spec.hardware}; this host knows up to {NEWEST}")
    if spec.memory_mib < 1:
        raise UnusableSpecError(f"{spec.name}: invalid memory size {spec.memory_mib} MiB")
    if (not export.name and not arrives) or export.uuid != spec.uuid:
        raise UnusableSpecError(f"{spec.name}: its disk has no NBD export")
    with reported_as(UnusableSpecError, spec.name, UnusableSpecError):
        check_devices(spec.devices)
    if spec.devices != Devices() and not VERSIONS[spec.hardware].hot_plug:
        raise UnusableSpecError(f"{spec.name}: its devices need hardware version {FIRST_WITH_HOT_PLUG}")
    for _, version in spec.devices.beyond(spec.hardware):
        raise UnusableSpecError(f"{spec.name}: its devices need hardware version {version}")


def check_devices(devices: Devices) -> None:
    """Refuse values that must not reach QEMU. Raises `UnusableSpecError`."""
    for volume in devices.drive_volumes:
        if VOLUME_NAME.fullmatch(volume) is None:
            raise UnusableSpecError(f"{volume!r} is not a valid volume name")
    for nic in (devices.first_nic("user"), *devices.nics):
        if nic.mac and MAC_ADDRESS.fullmatch(nic.mac) is None:
            raise UnusableSpecError(f"{nic.mac!r} is not a valid MAC address")
        try:
            stored(nic.network)
        except ConfigError as error:
            raise UnusableSpecError(str(error)) from error
