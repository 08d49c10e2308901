"""Adds and removes the disks, NICs, CDs and USB devices of running guests, adds vCPUs and memory, and applies limits.

Each pass compares what QEMU has with what the guest should have, so it is safe to interrupt and repeat. Removing a PCI
device needs the guest's cooperation, and is requested again until the guest releases it.
"""

import asyncio
import contextlib
import time
from collections.abc import Callable
from pathlib import Path
from typing import Final, NamedTuple

import msgspec

from plasmacloud.base.errors import ConfigError
from plasmacloud.base.logging import get_logger
from plasmacloud.vmc.host.agent.bridge_nics import create_nic_tap, remove_nic_tap
from plasmacloud.vmc.host.agent.disk_connectors import DiskConnectors
from plasmacloud.vmc.host.agent.plugged_devices import PluggedDevices, stem_of
from plasmacloud.vmc.host.agent.silenced_nics import outside_nics
from plasmacloud.vmc.host.guest_groups import GuestGroups
from plasmacloud.vmc.host.passthrough.assignment import HostDevices
from plasmacloud.vmc.host.passthrough.qemu_devices import attach_usb
from plasmacloud.vmc.host.protocol import GuestState, GuestView
from plasmacloud.vmc.host.qemu import board_growth, device_options, nbd_connection, user_net
from plasmacloud.vmc.host.qemu.command_line import UnusableSpecError, check_devices
from plasmacloud.vmc.host.qemu.confinement import pass_tap
from plasmacloud.vmc.host.qemu.device_options import (
    CD_DRIVE,
    CONTROLLER_PREFIX,
    DISK_PREFIX,
    DRIVER_CD_DRIVE,
    Drive,
    cd_drive,
    disk_drive,
)
from plasmacloud.vmc.host.qemu.disk_limits import apply_disk_limits
from plasmacloud.vmc.host.qemu.hardware_probe import running_hardware
from plasmacloud.vmc.host.qemu.monitor import GuestMonitor, MonitorError, connect
from plasmacloud.vmc.host.qemu.nic_options import TapMode, nic_device, tap_mode
from plasmacloud.vmc.model.board import Size
from plasmacloud.vmc.model.devices import GROWTH_STEP, NIC_SLOTS, Devices, Disk, Nic, PlugProblem, hot_plugged, in_order
from plasmacloud.vmc.model.hardware import VERSIONS, has_hot_plug
from plasmacloud.vmc.model.network_names import bridge_of, tap_name, uses_switch
from plasmacloud.vmc.model.records import Owner, VmSpec
from plasmacloud.vmc.model.running_settings import as_started
from plasmacloud.vmc.model.storage_records import Export
from plasmacloud.vmc.network.tap_limits import limit_tap, may_be_limited
from plasmacloud.vmc.storage.shared.ceph.close_guard import ImageBusy

RELEASE_WITHIN_S: Final = 20.0
"""After this time, a device that is still not removed is reported. The attempts continue."""
_AGAIN_S: Final = 2.0
_LIMITS_AGAIN_S: Final = 30.0
"""CPU and network limits are kept outside QEMU, where other programs can remove them."""
_FINALIZED_S: Final = 0.1
"""QEMU releases a device's block node a moment after the device has gone."""

log = get_logger("agent")


class _Target(NamedTuple):
    """What a guest should have. ``usb`` is the result of `HostDevices.usb_files`."""

    devices: Devices
    size: Size
    usb: dict[int, Path | None]
    silenced_nics: tuple[str, ...]


class _Attempt(msgspec.Struct):
    """The progress towards one set of devices. ``again_s`` is None once nothing remains to be checked."""

    stem: str
    target: _Target
    began_s: float
    again_s: float | None = 0.0


class HotPlug:
    """Keeps the devices of running guests in line with their specs."""

    def __init__(
        self,
        vms: Path,
        monitor_path: Callable[[GuestView], str],
        connectors: DiskConnectors,
        plugged: PluggedDevices,
        host_devices: HostDevices,
        groups: GuestGroups,
    ) -> None:
        self._groups = groups
        self._host_devices = host_devices
        self._vms = vms
        self._monitor_path = monitor_path
        self._connectors = connectors
        self._plugged = plugged
        self._attempts: dict[str, _Attempt] = {}  # by VM

    def is_due(self, guest: GuestView, spec: VmSpec, owner: Owner, export: Export, *, is_silent: bool = False) -> bool:
        """Return whether `apply` has work for the guest now."""
        if not has_hot_plug(spec.hardware) or not has_hot_plug(running_hardware(guest)):
            self._attempts.pop(guest.vm, None)
            return not is_silent and self._plugged.of(guest).silenced
        if not export.name or export.moving or export.generation != guest.generation:
            return False
        plugged = self._plugged.of(guest)
        devices = hot_plugged(plugged.devices, spec.devices, export.volumes, running_hardware(guest))
        size, usb = Size(owner.cpus, owner.memory_mib), self._host_devices.usb_files(plugged.assigned)
        silenced = (
            outside_nics(msgspec.structs.replace(as_started(spec, owner), devices=devices))
            if plugged.silenced and is_silent
            else ()
        )
        target = _Target(devices, size, usb, silenced)
        attempt = self._attempts.get(guest.vm)
        if attempt is None or (attempt.stem, attempt.target) != (stem_of(guest), target):
            attempt = self._attempts[guest.vm] = _Attempt(stem_of(guest), target, time.monotonic())
        return attempt.again_s is not None and time.monotonic() >= attempt.again_s

    def check_again(self, vm: str) -> None:
        """Make a pass due, because a device has gone. The guest may also eject one by itself."""
        if attempt := self._attempts.get(vm):
            attempt.again_s = 0.0

    async def _end_silence(self, guest: GuestView) -> None:
        """Connect the NICs of a guest whose hardware version allows no other change."""
        devices = self._plugged.of(guest).devices
        async with connect(self._monitor_path(guest)) as monitor:
            for name in sorted({"nic0", *(nic.name for nic in devices.nics)} - {*devices.disconnected_nics}):
                await monitor.execute("set_link", {"name": name, "up": True})
        self._plugged.update(guest, silenced=False)

    async def apply(self, guest: GuestView, export: Export) -> None:
        """Make one pass, after `is_due`. Raises `MonitorError` if QEMU cannot be reached, or `NoCertificate`."""
        if (attempt := self._attempts.get(guest.vm)) is None:
            await self._end_silence(guest)
            return
        again_s = attempt.again_s = time.monotonic() + _AGAIN_S
        async with connect(self._monitor_path(guest)) as monitor:
            connector = await self._connectors.open(monitor, guest, export)
            work = _Pass(monitor, guest, connector, self._plugged, self._vms, self._groups)
            await work.run(*attempt.target)
        problems = work.problems
        is_late = time.monotonic() > attempt.began_s + RELEASE_WITHIN_S
        if work.awaited and is_late:
            problems.append(f"the guest has not released {', '.join(work.awaited)}; it is removed at the next restart")
        if is_late:
            problems += work.postponed
        if problems and "; ".join(problems) != self._plugged.of(guest).problem:
            log.warning("cannot change the guest's devices", vm=guest.vm, problem="; ".join(problems))
        self._plugged.update(guest, problem="; ".join(problems), problem_kind=work.problem_kind)
        if work.found_released:
            attempt.again_s = 0.0
        elif not problems and not work.awaited and not work.postponed and attempt.again_s == again_s:
            has_limits = attempt.target.devices.cpu_limit or attempt.target.devices.net_limit_mbit
            attempt.again_s = time.monotonic() + _LIMITS_AGAIN_S if has_limits else None


class _Pass:
    """One pass over a guest's devices. A device that fails does not hold up the others."""

    def __init__(
        self,
        monitor: GuestMonitor,
        guest: GuestView,
        connector: nbd_connection.Connector,
        plugged: PluggedDevices,
        vms: Path,
        groups: GuestGroups,
    ) -> None:
        self._groups = groups
        self._monitor = monitor
        self._guest = guest
        self._connector = connector
        self._plugged = plugged
        self._vms = vms
        self._present: set[str] = set()
        self.problems: list[str] = []
        self.problem_kind = ""
        self.awaited: list[str] = []  # the devices that the guest has been asked to release
        self.postponed: list[str] = []  # why disks that it has released cannot be closed yet
        self.found_released = False  # the next pass closes that disk, once the host has reported its release

    @property
    def _devices(self) -> Devices:
        return self._plugged.of(self._guest).devices

    @property
    def _closing(self) -> frozenset[str]:
        return self._plugged.of(self._guest).closing

    async def run(
        self, target: Devices, size: Size, usb: dict[int, Path | None], silenced_nics: tuple[str, ...]
    ) -> None:
        try:
            check_devices(target)
        except UnusableSpecError as error:
            self.problems.append(str(error))
            return
        self._present = await nbd_connection.device_ids(self._monitor)
        names = {name.removeprefix(CONTROLLER_PREFIX) for name in self._present}
        volumes = {name.removeprefix(DISK_PREFIX) for name in names if name.startswith(DISK_PREFIX)}
        disks = {disk.volume: disk for disk in target.disks}
        nics = {nic.slot: nic for nic in target.nics}
        growth = self._grow(size)
        steps = [
            *(
                (f"disk {volume}", self._disk(volume, disks.get(volume)))
                for volume in sorted({*volumes, *disks, *self._closing, *(disk.volume for disk in self._devices.disks)})
            ),
            ("the disk limits", self._limits(target)),
            *((f"nic{slot}", self._nic(slot, nics.get(slot))) for slot in NIC_SLOTS),
            ("the network limit is not in effect", self._net_limit(target.net_limit_mbit)),
            ("the links of the NICs", self._links(target, silenced_nics)),
            ("the CD drive", self._cd(CD_DRIVE, "cdrom", target.cdrom)),
            ("the driver CD drive", self._cd(DRIVER_CD_DRIVE, "driver_cdrom", target.driver_cdrom)),
            (GROWTH_STEP, growth),
            ("the CPU limit is not in effect", self._cpu_limit(target.cpu_limit)),
            *((target.host_devices[it], attach_usb(self._monitor, it, usb[it], self._present)) for it in usb),
        ]
        for what, step in steps:
            try:
                await step
            except ImageBusy as error:
                self.postponed.append(f"{what}: {error}")
            except (MonitorError, ConfigError, OSError) as error:
                self.problems.append(f"{what}: {error}")
                if step is growth:
                    self.problem_kind = PlugProblem.GROWTH.value

    async def _grow(self, size: Size) -> None:
        if (board := self._plugged.of(self._guest).board) is not None and size.at_least(board.boot) != board.boot:
            try:
                await board_growth.grow(self._monitor, board, size)
            finally:
                self._plugged.update(self._guest, board=await board_growth.read_board(self._monitor, board))

    async def _disk(self, volume: str, wanted: Disk | None) -> None:
        drive = Drive(volume, DISK_PREFIX + volume, "virtio")
        others = [disk for disk in self._devices.disks if disk.volume != volume]
        if drive.controller in self._present and (wanted is None or drive.device not in self._present):
            # The disk leaves with its controller. A controller without a disk is left from an interrupted pass.
            await self._request_release(drive.controller, f"disk {volume}")
            return
        if drive.device in self._present:
            if wanted is None:
                await self._request_release(drive.device, f"disk {volume}")
            else:
                await self._record(disks=in_order([*others, wanted]))
            return
        if len(others) < len(self._devices.disks):
            self._plugged.update(self._guest, closing=self._closing | {volume})
            await self._record(disks=in_order(others))
            self.found_released = True
            return
        if volume in self._closing:
            await asyncio.sleep(_FINALIZED_S)
            await self._connector.close(drive)
            self._plugged.update(self._guest, closing=self._closing - {volume})
        if wanted is not None:
            await self._open(disk_drive(wanted))
            for device in device_options.disk_devices(self._devices, wanted, VERSIONS[running_hardware(self._guest)]):
                await self._monitor.execute("device_add", device)
            log.info("plugged in a disk", vm=self._guest.vm, disk=volume)
            await self._record(disks=in_order([*others, wanted]))

    async def _limits(self, target: Devices) -> None:
        limits = {"disk_iops": target.disk_iops, "disk_mibps": target.disk_mibps}
        await apply_disk_limits(self._monitor, msgspec.structs.replace(self._devices, **limits))
        await self._record(**limits)

    async def _cpu_limit(self, cores: float) -> None:
        if cores or self._groups.may_be_limited(self._guest):
            threads = [cpu["thread-id"] for cpu in await self._monitor.execute("query-cpus-fast")]
            try:
                await self._groups.limit(self._guest, threads, cores)
            except ConfigError:
                if cores:
                    await self._record(cpu_limit=0.0)
                raise
        await self._record(cpu_limit=cores)

    async def _net_limit(self, limit_mbit: int) -> None:
        """Limit the NICs on bridges. The switch follows the record, and PrismNet follows the VM's spec."""
        guest = self._guest
        first = [Nic(slot=0, network=guest.segment or "user")] if guest.segment or "nic0" in self._present else []
        nics = (*first, *self._devices.nics)
        try:
            for tap in (tap_name(guest.uuid, nic.network, nic.slot) for nic in nics if bridge_of(nic.network)):
                if limit_mbit or may_be_limited(tap):
                    await asyncio.to_thread(limit_tap, tap, limit_mbit)
            for nic in nics:
                if limit_mbit and nic.network == "user":
                    raise ConfigError(f"the guest still has {nic.name} on the network user")
        except ConfigError:
            if limit_mbit:
                await self._record(net_limit_mbit=0)
            raise
        await self._record(net_limit_mbit=limit_mbit)

    async def _nic(self, slot: int, wanted: Nic | None) -> None:
        guest, name = self._guest, f"nic{slot}"
        before = next((nic for nic in self._devices.nics if nic.slot == slot), None)
        others = tuple(nic for nic in self._devices.nics if nic.slot != slot)
        if name in self._present:
            if wanted is None or wanted != before:
                await self._request_release(name, name)
            return
        if before is None and wanted is None:
            return
        for netdev in user_net.netdev_ids(slot):
            with contextlib.suppress(MonitorError):  # It exists only if the slot was in use.
                await self._monitor.execute("netdev_del", {"id": netdev})
        remove_nic_tap(self._vms, guest.vm, guest.uuid, slot)
        await self._record(nics=others)
        if wanted is not None:
            board = self._plugged.of(guest).board
            cpus = board.boot.cpus if board else len(await self._monitor.execute("query-cpus-fast"))
            mode = tap_mode(wanted, running_hardware(guest), cpus, self._plugged.of(guest).taps)
            create_nic_tap(self._vms, guest.vm, guest.uuid, wanted, mode)
            await self._monitor.execute("netdev_add", {"id": f"net{slot}", **await self._backend(wanted, mode)})
            await self._monitor.execute("device_add", nic_device(wanted, guest.uuid, mode))
            log.info("plugged in a NIC", vm=guest.vm, nic=name, network=wanted.network)
            await self._record(nics=tuple(sorted([*others, wanted], key=lambda nic: nic.slot)))

    async def _links(self, target: Devices, silenced_nics: tuple[str, ...]) -> None:
        """Set the links, whatever the record says, since a new NIC has its link up. A migration keeps them."""
        present = self._present | {nic.name for nic in self._devices.nics}
        down, was_silenced = {*target.disconnected_nics, *silenced_nics}, self._plugged.of(self._guest).silenced
        maybe_down = [f"nic{slot}" for slot in (0, *NIC_SLOTS)] if was_silenced else self._devices.disconnected_nics
        for name in sorted(present & {*down, *maybe_down}):
            await self._monitor.execute("set_link", {"name": name, "up": name not in down})
        await self._record(disconnected_nics=target.disconnected_nics)
        self._plugged.update(self._guest, silenced=bool(silenced_nics))

    async def _backend(self, nic: Nic, mode: TapMode) -> dict[str, object]:
        if bridge_of(nic.network):
            tap = tap_name(self._guest.uuid, nic.network, nic.slot)
            return {"type": "tap", **await pass_tap(self._monitor, tap, mode)}
        if not uses_switch(nic):
            return await user_net.add_user_network(self._monitor, nic.slot, device_options.user_subnet(nic))
        path = device_options.link_path(f"vms/{stem_of(self._guest)}", nic)
        ends = {"local": f"{path}.nic", "remote": f"{path}.port"}
        return {"type": "dgram", **{end: {"type": "unix", "path": file} for end, file in ends.items()}}

    async def _cd(self, device: str, field: str, wanted: str) -> None:
        """Change the medium of a CD drive, which the ``field`` of `Devices` records."""
        before = getattr(self._devices, field)
        if before == wanted:
            return
        await self._monitor.execute("blockdev-open-tray", {"id": device, "force": True})
        await self._monitor.execute("blockdev-remove-medium", {"id": device})
        if before:
            await nbd_connection.close_drive(self._monitor, cd_drive(before))
            await self._record(**{field: ""})
        if wanted:
            await self._open(cd_drive(wanted))
            await self._monitor.execute("blockdev-insert-medium", {"id": device, "node-name": cd_drive(wanted).node})
        await self._monitor.execute("blockdev-close-tray", {"id": device})
        await self._record(**{field: wanted})

    async def _open(self, drive: Drive) -> None:
        await nbd_connection.open_drive(self._monitor, drive, self._connector)

    async def _request_release(self, device: str, what: str) -> None:
        self.awaited.append(what)
        if self._guest.state is GuestState.RUNNING:
            with contextlib.suppress(MonitorError):  # An earlier request is still pending, or has just succeeded.
                await self._monitor.execute("device_del", {"id": device})

    async def _record(self, **changes: object) -> None:
        devices = msgspec.structs.replace(self._devices, **changes)
        if devices != self._devices:
            nodes, told = await nbd_connection.node_sizes(self._monitor), self._plugged.of(self._guest).sizes
            tops = {drive.volume: nbd_connection.top_node(drive, nodes) for drive in device_options.drives(devices)}
            sizes = {volume: told.get(volume, nodes[node]) for volume, node in tops.items() if node}
            self._plugged.update(self._guest, devices=devices, sizes=sizes)
