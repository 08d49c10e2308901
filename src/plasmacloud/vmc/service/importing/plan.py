"""Translates the description of a foreign VM into settings under which its guest should boot unchanged."""

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final, NamedTuple, TypeVar

from plasmacloud.base.errors import ConfigError
from plasmacloud.vmc.model.admission import BLANK
from plasmacloud.vmc.model.devices import DISK_SLOTS, ROOT_DISK, Bus, NicModel
from plasmacloud.vmc.model.network_names import bridge_of
from plasmacloud.vmc.model.settings import SETTINGS, WantedDisk, WantedNic
from plasmacloud.vmc.service.importing.description import SourceDisk, SourceError, SourceNic, SourceVm
from plasmacloud.vmc.service.vms.creation import NewVm

ANY_NETWORK: Final = ""
"""The key in `Choices.networks` for the NICs that no other key matches."""
_SAME_BUS: Final[dict[str, Bus]] = {"virtio": "virtio", "virtio-scsi": "scsi", "sata": "sata"}
_OVERFLOW: Final[dict[Bus, Bus]] = {"sata": "scsi", "scsi": "virtio"}
_DEFAULT_MEMORY_MIB: Final = 1024
_MIN_DISK_BYTES: Final = 1 << 20
T = TypeVar("T")


class NicTarget(NamedTuple):
    """The network for a NIC. Settings that are None are taken from the source."""

    network: str
    mac: str | None = None
    vlan: int | None = None
    model: NicModel | None = None


@dataclass(frozen=True, kw_only=True)
class Choices:
    """What the user has decided. ``networks`` is keyed by the source's names of NICs and networks."""

    networks: Mapping[str, NicTarget] = field(default_factory=dict)
    disk_bus: Bus | None = None
    nic_names: Sequence[str] | None = None
    new_identity: bool = False
    host_devices: Mapping[str, str] = field(default_factory=dict)  # the name for each of `SourceVm.host_devices`


class PlannedDisk(NamedTuple):
    source: SourceDisk
    name: str
    bus: Bus
    size_bytes: int


class PlannedNic(NamedTuple):
    source: SourceNic
    nic: WantedNic
    linux_name: str


class Plan(NamedTuple):
    """The VM to create, with blank disks. ``losses`` lists everything that it does not inherit."""

    vm: NewVm
    disks: list[PlannedDisk]
    nics: list[PlannedNic]
    losses: list[str]

    @property
    def adopted(self) -> dict[str, str]:
        """The RBD image of each disk that is adopted instead of copied."""
        return {disk.name: disk.source.rbd_image for disk in self.disks if disk.source.rbd_image}


def default_name(vm: SourceVm, file_stem: str) -> str:
    """Return a valid VM name that resembles the source's, or "" if there is none."""
    names = (re.sub(r"[^a-z0-9]+", "-", text.lower())[:40].strip("-") for text in (vm.name, file_stem))
    return next(filter(None, names), "")


def plan_import(source: SourceVm, name: str, sizes: Mapping[str, int], choices: Choices) -> Plan:
    """Plan a stopped VM with the disks whose keys are in ``sizes``. Raises `SourceError` and `ConfigError`."""
    losses = list(source.losses)
    root, *further_disks = disks = _plan_disks(source, sizes, choices, losses)
    nics = _plan_nics(source, choices, losses)
    disconnected = _plan_links(nics, name, choices, losses)
    first = nics[0].nic if nics else WantedNic(network="none")
    if not source.memory_mib:
        losses.append("the memory size, which the source does not state")
    if not source.uuid and not choices.new_identity:
        losses.append("the UUID, which the source does not state")
    if source.firmware != "bios" and not source.uefi_variables:
        losses.append("the UEFI variables: the guest needs the fallback boot loader EFI/BOOT/BOOTX64.EFI")
    if source.tpm:
        losses.append("the contents of the TPM: suspend BitLocker first, or have its recovery key ready")
    names = [nic.linux_name for nic in nics]
    vm = NewVm(
        name=name,
        image=BLANK,
        running=False,
        screen=True,
        cpus=source.cpus,
        memory_mib=source.memory_mib or _DEFAULT_MEMORY_MIB,
        guest_type="windows" if source.family == "windows" else "generic",
        smbios_uuid="" if choices.new_identity else source.uuid,
        firmware=source.firmware,
        tpm=source.tpm,
        watchdog=source.watchdog,
        stop_timeout_s=_if_valid("stop_timeout_s", source.stop_timeout_s, losses),
        tags=_if_valid("tags", source.tags, losses),
        notes=_if_valid("notes", source.notes.strip() or None, losses),
        disk_bytes=root.size_bytes,
        disk_bus=root.bus,
        disks={disk.name: WantedDisk(size_bytes=disk.size_bytes, bus=disk.bus) for disk in further_disks},
        network=first.network,
        mac=first.mac,
        vlan=first.vlan,
        nic_model=first.model,
        nics={f"nic{slot}": planned.nic for slot, planned in enumerate(nics) if slot},
        disconnected_nics=disconnected or None,
        nic_names=tuple(name or "auto" for name in names) if any(names) else (),
        host_devices=_plan_host_devices(source, choices.host_devices, losses) or None,
    )
    return Plan(vm, disks, nics, losses)


def _if_valid(setting: str, value: T, losses: list[str]) -> T | None:
    """Return the value of a setting that the guest does not depend on, or None if it is not allowed here."""
    try:
        SETTINGS[setting].validate(value)
    except ConfigError as error:
        losses.append(f"the {SETTINGS[setting].key}: {error}")
        return None
    return value


def _plan_host_devices(source: SourceVm, names: Mapping[str, str], losses: list[str]) -> tuple[str, ...]:
    for key in names:
        if key not in source.host_devices:
            hint = f"it has: {', '.join(source.host_devices) or 'none'}"
            raise ConfigError(f"the VM has no passed-through device {key!r}", hint=hint)
        losses.remove(source.host_devices[key])
    return tuple(names[key] for key in source.host_devices if key in names)


def _plan_disks(source: SourceVm, sizes: Mapping[str, int], choices: Choices, losses: list[str]) -> list[PlannedDisk]:
    """Keep each controller that exists here. Others become SATA, for which most guests have a driver at boot."""
    disks: list[PlannedDisk] = []
    for disk in source.disks:
        if disk.key not in sizes:
            losses.append(f"the disk {disk.key}, as requested")
            continue
        bus = choices.disk_bus or _SAME_BUS.get(disk.controller, "sata")
        while bus in _OVERFLOW and sum(other.bus == bus for other in disks[1:]) == len(DISK_SLOTS[bus]):
            bus = _OVERFLOW[bus]
        if bus != _SAME_BUS.get(disk.controller):
            driver = {"sata": "AHCI", "scsi": "virtio-scsi", "virtio": "virtio-blk"}[bus]
            losses.append(f"{disk.key}: the {disk.controller} controller; the guest needs its {driver} driver")
        size_bytes = max(sizes[disk.key] + -sizes[disk.key] % 512, _MIN_DISK_BYTES)
        disks.append(PlannedDisk(disk, f"disk{len(disks)}" if disks else ROOT_DISK, bus, size_bytes))
    if not disks:
        raise SourceError("the VM has no disk to import")
    return disks


def _plan_nics(source: SourceVm, choices: Choices, losses: list[str]) -> list[PlannedNic]:
    targets = choices.networks
    known = dict.fromkeys(name for nic in source.nics for name in (nic.key, nic.network))
    for name in targets.keys() - {ANY_NETWORK, *known}:
        raise ConfigError(
            f"the VM has no network or NIC {name!r}", hint=f"it has: {', '.join(map(repr, known)) or 'none'}"
        )
    nics: list[PlannedNic] = []
    unmapped: dict[str, None] = {}
    for nic in source.nics:
        target = targets.get(nic.key) or targets.get(nic.network) or targets.get(ANY_NETWORK)
        target = target or NicTarget(nic.default_target)
        if not nic.connected and nic.key not in targets:
            losses.append(f"the NIC {nic.key}, which is disconnected; connect it with --network {nic.key}=NETWORK")
        elif target.network == "none":
            losses.append(f"the NIC {nic.key}, as requested")
        elif not target.network:
            unmapped[nic.network] = None
        else:
            name = "" if source.family == "windows" else nic.linux_name
            if choices.nic_names is not None:
                name = "".join(choices.nic_names[len(nics) : len(nics) + 1])
            elif source.family == "linux" and not name:
                losses.append(f"{nic.key}: its name in the guest, which the source does not state; see --nic-names")
            nics.append(PlannedNic(nic, _plan_nic(nic, target, source, choices, losses), name))
    if unmapped:
        example = " ".join(f"--network {f'{name}=bridge:br0'!r}" for name in unmapped)
        raise ConfigError(f"choose a network for {', '.join(map(repr, unmapped))}", hint=f"for example: {example}")
    return nics


def _plan_links(nics: Sequence[PlannedNic], vm: str, choices: Choices, losses: list[str]) -> tuple[str, ...]:
    """Return the NICs that get no link, because they lose a firewall and the user has not mapped them by name."""
    disconnected = []
    for slot, (source, _, _) in enumerate(nics):
        if source.filtered:
            loss = f"{source.key}: the rules of the Proxmox firewall"
            if source.key not in choices.networks:
                disconnected.append(f"nic{slot}")
                loss += f", so it has no link until you run `plasma vm nic connect {vm} nic{slot}`"
            losses.append(loss)
    return tuple(disconnected)


def _plan_nic(nic: SourceNic, target: NicTarget, source: SourceVm, choices: Choices, losses: list[str]) -> WantedNic:
    has_virtio = nic.model == "virtio" or (source.family == "linux" and nic.model != "e1000")
    model: NicModel = target.model or ("virtio" if has_virtio else "e1000")
    if model != nic.model:
        advice = "; Windows sees a new adapter without the old one's address" if source.family == "windows" else ""
        losses.append(f"{nic.key}: the model {nic.model}, which becomes {model}{advice}")
    elif source.family == "windows":
        losses.append(f"{nic.key}: its PCI address; Windows sees a new adapter without the old one's address")
    if not nic.mac and target.mac is None and not choices.new_identity:
        losses.append(f"{nic.key}: its MAC address, which the source does not state")
    vlan = nic.vlan if bridge_of(target.network) else 0
    if vlan != nic.vlan:
        losses.append(f"{nic.key}: the VLAN tag {nic.vlan}, because {target.network} is not a bridge")
    mac = "" if choices.new_identity else nic.mac
    return WantedNic(
        network=target.network,
        mac=mac if target.mac is None else target.mac,
        vlan=vlan if target.vlan is None else target.vlan,
        model=model,
    )


def launch_options(source: SourceVm, images: Mapping[str, str]) -> tuple[str, ...]:
    """Return the device options of `plasma vm create` for a VM whose files have become these images."""
    choices = Choices(networks={ANY_NETWORK: NicTarget("bridge:BRIDGE")})
    plan = plan_import(source, "", {disk.key: disk.size_bytes for disk in source.disks}, choices)
    words = ["--firmware", source.firmware, "--tpm" if source.tpm else "--no-tpm"]
    words += ["--guest-type", "windows"] if source.family == "windows" else []
    words += ["--disk", f"0,bus={plan.disks[0].bus}"]
    for disk in plan.disks[1:]:
        content = f"image={images[disk.source.reference]}" if disk.source.reference in images else f"{disk.size_bytes}B"
        words += ["--disk", f"{content},bus={disk.bus}"]
    for _, nic, _ in plan.nics:
        words += ["--network", f"{nic.network},model={nic.model}" + (f",mac={nic.mac}" if nic.mac else "")]
    return (*words, *(("--nic-names", ",".join(plan.vm.nic_names)) if plan.vm.nic_names else ()))
