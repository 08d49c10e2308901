"""User operations on single disks and NICs of a VM. Each returns the spec that it wrote.

All raise `VmError` or `ConfigError` if they refuse, and have then changed nothing.
"""

import contextlib
import itertools
from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, Final, Literal

import msgspec
from msgspec.structs import replace

from plasmacloud.client import Txn
from plasmacloud.common.tasks.records import new_task
from plasmacloud.vmc.model.configuration import disks_of, further_nics_of
from plasmacloud.vmc.model.devices import NIC_SLOTS, ROOT_DISK, Bus
from plasmacloud.vmc.model.inventory import Vm
from plasmacloud.vmc.model.network_names import derived_address, ip_address, network_of, nics_of, uses_switch
from plasmacloud.vmc.model.records import HAS_GUEST, VMS, Owner, Phase, VmSpec
from plasmacloud.vmc.model.running_settings import running_spec
from plasmacloud.vmc.model.settings import Configuration, WantedDisk, WantedNic
from plasmacloud.vmc.model.storage_records import ROOT, Copies
from plasmacloud.vmc.model.trash import deleted_disk, disk_snapshot_name
from plasmacloud.vmc.service import vms
from plasmacloud.vmc.service.snapshots.operations import read_snapshots
from plasmacloud.vmc.service.snapshots.undo import check_undo, keeping
from plasmacloud.vmc.service.vms import NoSuchDevice, VmError, Warn
from plasmacloud.vmc.service.vms.errors import PURGE, refuse_if_protected
from plasmacloud.vmc.service.vms.live_inventory import read_cluster
from plasmacloud.vmc.service.vms.writes import write_spec
from plasmacloud.vmc.tasks.goals import DriveClassGoal, record_request

if TYPE_CHECKING:
    from plasmacloud.base.tls import TlsFiles
    from plasmacloud.client import Client

_COPY_ATTEMPTS: Final = 5

DeviceState = Literal["attached", "attaching", "detaching", "detached"]


class DiskAnswer(msgspec.Struct, frozen=True, kw_only=True):
    """A disk of a VM. ``size_bytes`` is null while a disk that is as large as its image has not been created."""

    name: str
    size_bytes: int | None
    bus: Bus | None
    state: DeviceState
    image: str | None
    drive_class: str | None = None


class NicAnswer(msgspec.Struct, frozen=True, kw_only=True):
    """A NIC of a VM. ``address`` is the one that it gets by DHCP on a VM network."""

    name: str
    network: str
    mac: str
    vlan: int | None
    model: str
    address: str | None
    state: DeviceState
    connected: bool = True


async def read_disks(client: "Client", name: str) -> list[DiskAnswer]:
    """Return a VM's disks, beginning with the root disk."""
    vm = await find_vm(client, name)
    assert vm.spec is not None
    return list_disks(vm, (await read_cluster(client)).replicas.copies.get(vm.spec.disk))


def list_disks(vm: Vm, copies: Copies | None) -> list[DiskAnswer]:
    """Return the disks of a VM that has a spec, given the record of their replicas."""
    spec = vm.spec
    assert spec is not None
    sizes = {} if copies is None else {ROOT: copies.size_bytes, **copies.volumes}
    plugged = {disk.volume for disk in (vm.running_devices or spec.devices).disks}
    size = max(sizes.get(ROOT, 0), spec.disk_bytes) or None
    found = [
        DiskAnswer(
            name=ROOT_DISK,
            size_bytes=size,
            bus=spec.devices.disk_bus,
            state="attached",
            image=spec.declared_image,
            drive_class=spec.disk_class or None,
        )
    ]
    return found + [
        DiskAnswer(
            name=name,
            size_bytes=max(sizes.get(name, 0), disk.size_bytes) or None,
            bus=disk.bus if disk.attached else None,
            state=_state(
                wanted=disk.attached, plugged=name in plugged or (name in vm.closing_disks and not disk.attached)
            ),
            image=disk.image or None,
            drive_class=disk.drive_class,
        )
        for name, disk in disks_of(spec).items()
    ]


def list_nics(vm: Vm) -> list[NicAnswer]:
    """Return the VM's NICs, including those that its guest has not released yet."""
    spec = vm.spec
    assert spec is not None
    running = running_spec(vm) or spec
    wanted, plugged = nics_of(spec), nics_of(running)
    return [
        NicAnswer(
            name=nic.name,
            network=network_of(nic.network),
            mac=(mac := nic.mac_address(spec.uuid)),
            vlan=nic.vlan or None,
            model=nic.model,
            address=(
                derived_address(mac)
                if nic.slot and uses_switch(nic)
                else ""
                if nic.slot
                else ip_address(running if nic in plugged else spec)
            )
            or None,
            state=_state(wanted=nic in wanted, plugged=nic in plugged),
            connected=nic.name not in spec.devices.disconnected_nics,
        )
        for nic in sorted({*wanted, *plugged}, key=lambda nic: (nic.slot, nic in wanted))
    ]


def _state(*, wanted: bool, plugged: bool) -> DeviceState:
    if wanted:
        return "attached" if plugged else "attaching"
    return "detaching" if plugged else "detached"


async def add_disk(client: "Client", vm: str, name: str, disk: WantedDisk, warn: Warn = None) -> VmSpec:
    """Add a disk. Without a ``name`` it gets the first free one of disk1, disk2 and so on."""

    def added(spec: VmSpec) -> Configuration:
        if name in disks_of(spec):
            raise VmError(f"{vm} already has a disk {name!r}", hint=f"see `plasma vm disk list {vm}`")
        return Configuration(disks={**disks_of(spec), name or free_disk_name(it.name for it in spec.volumes): disk})

    return await vms.change(client, vm, configuration=added, warn=warn)


async def put_disk(client: "Client", vm: str, name: str, disk: WantedDisk) -> VmSpec:
    """Add a disk, or change the one of that name. Of the root disk, only the size and the class can be given."""
    if name == ROOT_DISK and disk == WantedDisk(size_bytes=disk.size_bytes, drive_class=disk.drive_class):
        configuration = Configuration(disk_class=disk.drive_class)
        return await vms.change(client, vm, disk_bytes=disk.size_bytes, configuration=configuration)
    return await vms.change(client, vm, configuration=lambda spec: Configuration(disks={**disks_of(spec), name: disk}))


def free_disk_name(taken: Iterable[str]) -> str:
    """Return the first of disk1, disk2 and so on that is not taken."""
    names = set(taken)
    return next(name for number in itertools.count(1) if (name := f"disk{number}") not in names)


async def grow_disk(
    client: "Client", vm: str, name: str, size_bytes: int, *, by: bool = False, warn: Warn = None
) -> VmSpec:
    """Grow a disk to ``size_bytes``, or with ``by``, by that much."""
    if by:
        disks = {disk.name: disk for disk in await read_disks(client, vm)}
        if name not in disks:
            raise NoSuchDevice(f"{vm} has no disk {name!r}", hint=f"its disks: {', '.join(disks)}")
        if (before_bytes := disks[name].size_bytes) is None:
            raise VmError(f"the disk {name} has not been created yet, so its size is unknown", hint="give the new size")
        size_bytes += before_bytes
    if name == ROOT_DISK:
        return await vms.change(client, vm, disk_bytes=size_bytes, warn=warn)
    return await _change_disk(client, vm, name, lambda disk: replace(disk, size_bytes=size_bytes), warn)


async def set_drive_class(client: "Client", vm: str, name: str, drive_class: str, warn: Warn = None) -> VmSpec:
    """Ask for a disk to be kept on drives of this class. The pool moves it in the background."""
    if name == ROOT_DISK:
        spec = await vms.change(client, vm, configuration=Configuration(disk_class=drive_class), warn=warn)
    else:
        spec = await _change_disk(client, vm, name, lambda disk: replace(disk, drive_class=drive_class), warn)
    volume = ROOT if name == ROOT_DISK else name
    goal = DriveClassGoal(spec.uuid, spec.disk, volume, spec.drive_classes.get(volume, ""))
    task = new_task("move-volume", spec.name, "vm", uuid=spec.uuid)
    await record_request(client, task, goal, f"move of the disk {name} to the class {drive_class or 'any'} requested")
    return spec


async def attach_disk(client: "Client", vm: str, name: str, bus: Bus | None = None) -> VmSpec:
    """Attach a detached disk, or move a disk to another bus."""
    return await _change_disk(client, vm, name, lambda disk: replace(disk, attached=True, bus=bus or disk.bus))


async def detach_disk(client: "Client", vm: str, name: str) -> VmSpec:
    """Take a disk from the guest. It keeps its data."""
    return await _change_disk(client, vm, name, lambda disk: replace(disk, attached=False))


async def _change_disk(
    client: "Client", vm: str, name: str, change: Callable[[WantedDisk], WantedDisk], warn: Warn = None
) -> VmSpec:
    def changed(spec: VmSpec) -> Configuration:
        disks = disks_of(spec)
        if name not in disks:
            raise _no_such_disk(spec, name)
        return Configuration(disks={**disks, name: change(disks[name])})

    return await vms.change(client, vm, configuration=changed, warn=warn)


async def delete_disk(
    client: "Client",
    vm: str,
    name: str,
    tls: "TlsFiles | None" = None,
    *,
    purge: bool = False,
    ignore_protection: bool = False,
) -> VmSpec:
    """Move a detached disk to the trash, or ``purge`` it, once no guest can have it."""
    for _ in range(_COPY_ATTEMPTS):
        with contextlib.suppress(_ChangedWhileCopied):
            return await _delete_disk(client, vm, name, tls, purge=purge, ignore_protection=ignore_protection)
    raise vms.Busy(f"{vm} kept changing while its disk {name} was saved for the trash", hint="try again")


class _ChangedWhileCopied(VmError):
    """The disk may have been attached and written since its snapshot."""


async def _delete_disk(
    client: "Client", vm: str, name: str, tls: "TlsFiles | None", *, purge: bool, ignore_protection: bool
) -> VmSpec:
    before = (await client.get(VMS + vm)).first
    found = await find_vm(client, vm)

    def deleted(spec: VmSpec, owner: Owner | None) -> VmSpec:
        if name not in disks_of(spec):
            raise _no_such_disk(spec, name)
        if not ignore_protection:
            refuse_if_protected(spec)
        if disks_of(spec)[name].attached:
            raise VmError(f"the disk {name} is attached", hint=f"run `plasma vm disk detach {vm} {name}` first")
        if owner is not None and (owner.phase in HAS_GUEST or owner.phase is Phase.FENCING):
            running = found.running_devices if (found.owner, found.spec) == (owner, spec) else None
            if running is None or name in (*running.drive_volumes, *found.closing_disks):
                hint = f"wait until `plasma vm disk list {vm}` shows it as detached, or stop {vm}"
                raise VmError(f"the guest may still be using the disk {name}", hint=hint)
        return replace(spec, volumes=tuple(replace(it, deleted=True) if it.name == name else it for it in spec.volumes))

    async def deleted_if_unchanged(spec: VmSpec, owner: Owner | None) -> tuple[VmSpec, Txn]:
        if (await client.get(VMS + vm)).first != before:
            raise _ChangedWhileCopied(f"{vm} has changed")
        return deleted(spec, owner), Txn()

    if purge:
        return await vms.update_spec(client, vm, deleted)
    spec = await write_spec(client, vm, deleted_if_unchanged, dry_run=True)
    copies = (await read_cluster(client)).replicas.copies.get(spec.disk)
    if copies is None or name not in copies.volumes:  # It has no data yet.
        return await write_spec(client, vm, deleted_if_unchanged)
    if any(deleted_disk(it.name) == name and not it.sizes for it in await read_snapshots(client, spec)):
        raise vms.Busy(f"the disk {name} is already being deleted", hint="wait for that request to finish")
    await check_undo(client, spec, PURGE)
    volume = next(it for it in spec.volumes if it.name == name)
    async with keeping(client, spec, disk_snapshot_name(name), msgspec.json.encode(volume).decode(), tls, PURGE):
        return await write_spec(client, vm, deleted_if_unchanged)


async def add_nic(client: "Client", vm: str, nic: WantedNic, named: Callable[[str], None]) -> VmSpec:
    """Add a NIC in the first free slot. The last call of ``named`` tells its name."""

    def added(spec: VmSpec) -> Configuration:
        nics = further_nics_of(spec)
        free = [name for slot in NIC_SLOTS if (name := f"nic{slot}") not in nics]
        if not free:
            raise VmError(f"{vm} already has {len(NIC_SLOTS)} further NICs, which is the limit")
        named(free[0])
        return Configuration(nics={**nics, free[0]: nic})

    return await vms.change(client, vm, configuration=added)


async def put_nic(client: "Client", vm: str, name: str, nic: WantedNic) -> VmSpec:
    """Add a NIC, or replace the one of that name."""
    return await vms.change(client, vm, configuration=lambda it: Configuration(nics={**further_nics_of(it), name: nic}))


async def remove_nic(client: "Client", vm: str, name: str) -> VmSpec:
    """Remove a NIC other than the first."""

    def removed(spec: VmSpec) -> Configuration:
        nics = further_nics_of(spec)
        if name == "nic0":
            raise VmError(
                "the first NIC has no hot-plug", hint=f"run `plasma vm set {vm} --network none` and restart it"
            )
        if nics.pop(name, None) is None:
            raise NoSuchDevice(f"{vm} has no NIC {name!r}", hint=f"see `plasma vm nic list {vm}`")
        return Configuration(nics=nics)

    return await vms.change(client, vm, configuration=removed)


async def set_link(client: "Client", vm: str, name: str, *, connected: bool) -> VmSpec:
    """Take a NIC's link up or down."""

    def changed(spec: VmSpec) -> Configuration:
        if all(nic.name != name for nic in nics_of(spec)):
            raise NoSuchDevice(f"{vm} has no NIC {name!r}", hint=f"see `plasma vm nic list {vm}`")
        others = tuple(each for each in spec.devices.disconnected_nics if each != name)
        return Configuration(disconnected_nics=others if connected else (*others, name))

    return await vms.change(client, vm, configuration=changed)


async def find_vm(client: "Client", name: str) -> Vm:
    """Read a VM that has a spec. Raises `NoSuchVm`."""
    found = {each: vm for each, vm in (await vms.read_inventory(client)).vms.items() if vm.spec is not None}
    if name not in found:
        raise vms.no_such_vm(name, found)
    return found[name]


def _no_such_disk(spec: VmSpec, name: str) -> VmError:
    if name == ROOT_DISK:
        return VmError("the root disk is always attached", hint="it is deleted with its VM")
    return NoSuchDevice(
        f"{spec.name} has no disk {name!r}", hint=f"its disks: {', '.join([ROOT_DISK, *disks_of(spec)])}"
    )
