"""Builds QEMU's command line for one generation of a VM.

User input (the VM's name, numbers) is validated first, and reaches QEMU only as plain values. The disk is the NBD
export of this generation. An older instance of the VM uses another export, which is closed, so it can reconnect any
number of times but never write.
"""

import re
import uuid
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Final

import msgspec

from plasmacloud.base.errors import ConfigError, PlasmaError
from plasmacloud.common.network_model.nics import is_on_ovn
from plasmacloud.vmc.host.data_dir import file_stem, run_stem
from plasmacloud.vmc.host.qemu import nbd_connection
from plasmacloud.vmc.model.hardware import NEWEST, OLDEST, VERSIONS, Hardware
from plasmacloud.vmc.model.network_names import bridge_of, mac_address, network_of, stored, tap_name
from plasmacloud.vmc.model.records import Export, VmSpec

MAX_CPUS: Final = 255

_VERSION_LABEL: Final = "type=11,value=plasmacloud.hardware="
"""An SMBIOS OEM string. Version 1 has none, because it must stay exactly as 0.2.0 made it."""
_NAME = re.compile(r"[a-z0-9]([a-z0-9.-]{0,61}[a-z0-9])?", re.ASCII)


class UnusableSpecError(PlasmaError):
    """A VM cannot be started from its records."""


class Program(msgspec.Struct, frozen=True, kw_only=True):
    """The QEMU executable and its base options. ``accelerator`` is ``kvm`` or ``tcg``."""

    path: Path
    arguments: tuple[str, ...] = ()
    accelerator: str = "tcg"


def qemu_command(
    program: Program,
    spec: VmSpec,
    export: Export,
    *,
    credentials: Mapping[str, object] | None = None,
    arrives: bool = False,
) -> tuple[str, ...]:
    """Return the command line for a QEMU started in the host's data directory. The guest waits for `cont`.

    ``credentials`` is the TLS object for the disk connection, if any. With ``arrives``, the guest is a migration target
    that gets its disk later, and only the generation of ``export`` is used. Raises `UnusableSpecError`.
    """
    _check(spec, export, arrives=arrives)
    hardware = VERSIONS[spec.hardware]
    node = (
        nbd_connection.placeholder_node()
        if arrives
        else nbd_connection.nbd_node(export, str(credentials["id"]) if credentials else "")
    )
    run = f"vms/{run_stem(spec.name, spec.uuid, export.generation)}"
    kept = f"vms/{file_stem(spec.name, spec.uuid)}.console"
    return (
        str(program.path),
        *program.arguments,
        *("-name", f"guest={spec.name}.g{export.generation}"),
        *("-uuid", spec.uuid),
        *("-nodefaults", "-no-user-config", "-display", "none", "-vga", "none", "-S"),
        *("-machine", hardware.machine, "-accel", program.accelerator),
        *(("-smbios", f"{_VERSION_LABEL}{spec.hardware}") if spec.hardware > OLDEST else ()),
        *("-cpu", "host" if program.accelerator == "kvm" else "max"),
        *("-smp", str(spec.cpus), "-m", f"size={spec.memory_mib}M"),
        *(("-object", msgspec.json.encode(credentials).decode()) if credentials else ()),
        *(
            "-blockdev",
            msgspec.json.encode(node).decode(),
            "-blockdev",
            msgspec.json.encode(nbd_connection.disk(node)).decode(),
        ),
        # With ioeventfd QEMU says STOP only when the disk has answered: the keeper would kill a guest that is paused.
        "-device",
        "virtio-blk-pci,id=disk0,drive=disk,werror=stop,rerror=stop,ioeventfd=off" + _serial(hardware, "disk0"),
        *_seed(spec, hardware, run),
        *_network(spec, run),
        # After the disks and the NIC, which thereby have the same PCI addresses and names in every version.
        *(("-device", "VGA,id=screen0") if hardware.display_adapter or spec.screen else ()),
        *_screen(spec, run),
        *("-chardev", f"socket,id=serial,path={run}.tty,server=on,wait=off,logfile={kept},logappend=on"),
        *("-serial", "chardev:serial"),
        *("-chardev", f"socket,id=rescue,path={run}.qmp,server=on,wait=off"),
        *("-mon", "chardev=rescue,mode=control"),
        *("-chardev", f"socket,id=agent,path={run}.ctl,server=on,wait=off"),
        *("-mon", "chardev=agent,mode=control"),
        *(("-incoming", "defer") if arrives else ()),
    )


def hardware_of_command(argv: Iterable[str]) -> int:
    """Return the hardware version of a command line that `qemu_command` made, in this or an earlier release."""
    return next((int(word.removeprefix(_VERSION_LABEL)) for word in argv if word.startswith(_VERSION_LABEL)), OLDEST)


def _serial(hardware: Hardware, serial: str) -> str:
    """Return a disk's serial option. It is the same for all VMs, so a restored backup keeps its disk names."""
    return f",serial={serial}" if hardware.disk_serials else ""


def _seed(spec: VmSpec, hardware: Hardware, run: str) -> tuple[str, ...]:
    """Return the options for the cloud-init disk of `seed_disk`."""
    if not spec.cloud_init:
        return ()
    node = {"driver": "file", "node-name": "seed", "filename": f"{run}.seed", "read-only": True}
    device = "virtio-blk-pci,id=disk1,drive=seed" + _serial(hardware, "cloud-init")
    return ("-blockdev", msgspec.json.encode(node).decode(), "-device", device)


def _network(spec: VmSpec, run: str) -> tuple[str, ...]:
    """Return the NIC's options. The MAC address is the same on every host, and no boot ROM is needed.

    The link to the switch uses datagrams, so it survives a restart of the switch.
    """
    if bridge_of(spec.segment):
        link = f"tap,id=net0,ifname={tap_name(spec.uuid)},script=no,downscript=no"
    elif is_on_ovn(spec.segment):  # without offloads: a switch in user space needs finished frames
        link = f"tap,id=net0,ifname={tap_name(spec.uuid, spec.segment)},script=no,downscript=no,vnet_hdr=off"
    elif spec.segment:
        ends = f"local.type=unix,local.path={run}.nic,remote.type=unix,remote.path={run}.port"
        link = f"dgram,id=net0,{ends}"
    elif spec.network == "user":
        link = "user,id=net0"
    else:
        return ()
    return ("-netdev", link, "-device", f"virtio-net-pci,id=nic0,netdev=net0,mac={mac_address(spec.uuid)},romfile=")


def _screen(spec: VmSpec, run: str) -> tuple[str, ...]:
    """Return the VNC server and a pointer that follows the viewer's. The machine already has a keyboard."""
    if not spec.screen:
        return ()
    pointer = ("-device", "qemu-xhci,id=usb0", "-device", "usb-tablet,id=pointer0,bus=usb0.0")
    return (*pointer, "-vnc", f"unix:{run}.vnc")


def _check(spec: VmSpec, export: Export, *, arrives: bool) -> None:
    if _NAME.fullmatch(spec.name) is None:
        raise UnusableSpecError(f"{spec.name!r} is not a valid VM name")
    try:
        plain = str(uuid.UUID(spec.uuid)) == spec.uuid
    except ValueError:
        plain = False
    if not plain:
        raise UnusableSpecError(f"{spec.name}: {spec.uuid!r} is not a valid UUID")
    if not 1 <= spec.cpus <= MAX_CPUS:
        raise UnusableSpecError(f"{spec.name}: invalid vCPU count {spec.cpus}", hint=f"use 1 to {MAX_CPUS}")
    try:
        stored(network_of(spec.segment) or "none")
    except ConfigError as error:
        raise UnusableSpecError(f"{spec.name}: {error}") from error
    if spec.hardware not in VERSIONS:
        raise UnusableSpecError(f"{spec.name} needs hardware version {spec.hardware}; this host knows up to {NEWEST}")
    if spec.memory_mib < 1:
        raise UnusableSpecError(f"{spec.name}: invalid memory size {spec.memory_mib} MiB")
    if (not export.name and not arrives) or export.uuid != spec.uuid:
        raise UnusableSpecError(f"{spec.name}: its disk has no NBD export")
