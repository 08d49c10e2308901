"""Watches the drives of a storage server, reacts when one fails or returns, and reports their status."""

import asyncio
import contextlib
import os
import time
import weakref
from collections.abc import Container, Mapping, Sequence
from pathlib import Path
from typing import Final

import msgspec

from plasmacloud.base.files.free_space import Fullness
from plasmacloud.base.logging import get_logger
from plasmacloud.vmc.model.drives import DriveStatus, drain_key
from plasmacloud.vmc.model.storage_records import DiskServer
from plasmacloud.vmc.storage.builtin.disk.disk import Disk
from plasmacloud.vmc.storage.builtin.disk.disk_files import DiskFiles
from plasmacloud.vmc.storage.builtin.disk.disk_handle import DiskHandle
from plasmacloud.vmc.storage.builtin.disk.pool import Pool
from plasmacloud.vmc.storage.builtin.drives.mover import Mover
from plasmacloud.vmc.storage.builtin.files.drive import Drive, further_drive
from plasmacloud.vmc.storage.builtin.files.drive_set import VolumeRequest
from plasmacloud.vmc.storage.builtin.files.health import CHECK_S, DriveHealth
from plasmacloud.vmc.storage.builtin.files.links import drive_path
from plasmacloud.vmc.storage.builtin.settings import DriveSetting
from plasmacloud.vmc.storage.shared.disks.drive_classes import offered_classes
from plasmacloud.vmc.storage.shared.disks.membership import members
from plasmacloud.vmc.storage.shared.disks.placement import Placement, promised_sizes
from plasmacloud.vmc.storage.shared.error_throttle import ErrorThrottle
from plasmacloud.vmc.storage.shared.workers import in_thread

_RETRY_S: Final = 5.0
"""How long a full primary keeps its role after all replicas were full. A deletion usually frees space on all."""
_METADATA_BYTES: Final = 8 << 20
"""With less free space in its data directory, a server accepts no replica on any drive."""

log = get_logger("pool")


class DriveManager:
    """Manages the drives of a server whose data directory has this ``health``. It idles without further drives."""

    def __init__(
        self,
        pool: Pool,
        server: str,
        settings: Sequence[DriveSetting],
        health: DriveHealth,
        disks: Mapping[str, DiskHandle],
    ) -> None:
        self._server, self._disks = server, disks
        self._drives = drives = pool.files.drives
        self._mover = Mover(drives, disks, pool.limit, pool.stored)
        self._placement: Placement | None = None
        self._all_full_at = weakref.WeakKeyDictionary[DiskHandle, float]()
        self._offered: set[str] = set()
        self._files = drives.links.scan()
        drives.links.recover()
        drives.request_of = self._request_of
        home = Path(os.path.normpath(pool.files.directory))
        classes = {each.path: each.drive_class for each in settings}
        linked = sorted({drive_path(target) for path, target in self._files.items() if target != path})
        if classes or linked:
            others = (
                further_drive(path, classes.get(path, ""), server, home / "drives", is_configured=path in classes)
                for path in dict.fromkeys((*classes, *linked))
                if path != home
            )
            drives.all = (Drive(path=home, drive_class=classes.get(home, ""), health=health, folder=None), *others)

    async def check(self) -> None:
        """Find out which drives are available. Call this before the volumes are listed."""
        await asyncio.gather(*(drive.health.check() for drive in self._drives.all[1:]))
        for drive in self._drives.all:
            drive.files = dict.fromkeys(self._files_on(drive), 0)

    async def run(self) -> None:
        if not self._drives.all:
            return
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._mover.run())
            for drive in self._drives.all:  # Each has its own tasks, so that a hung drive delays no other.
                tasks.create_task(self._maintain(drive))
                if drive.folder is not None:
                    tasks.create_task(drive.health.run())

    def follow(self, keys: Container[str], placement: Placement, pool: str) -> None:
        """Update the placement, the offered drive classes and the draining flags from the store's records."""
        self._placement = placement
        self._offered = offered_classes(placement.places.active(pool).values())
        for drive in self._drives.all:
            self._offered.add(drive.drive_class)
            drive.draining = not drive.is_configured or drain_key(self._server, str(drive.path)) in keys

    def failing_servers(self, disk: DiskHandle) -> set[str]:
        """Return the servers, including this one, whose in-sync replica of a disk has a volume on a failed drive.

        A primary that refuses its guest for lack of space counts too, but only if a secondary has clearly more space.
        """
        failing = {self._server} if any(map(self._drives.has_failed, disk.file_status().linked.values())) else set()
        if self._placement is not None and (copies := self._placement.places.copies.get(disk.name)):
            peers = [self._placement.places.servers.get(name) for name in copies.complete if name != self._server]
            failing.update(peer.name for peer in peers if peer and peer.drives and peer.is_failing_for(disk.name))
            if copies.server == self._server and disk.file_status().lacks_space:
                roomy = {peer.name for peer in peers if peer and _can_grow(peer, disk.name)}
                if not roomy:
                    self._all_full_at[disk] = time.monotonic()
                elif time.monotonic() > self._all_full_at.get(disk, -_RETRY_S) + _RETRY_S:
                    failing.update(set(copies.complete) - roomy)
        return failing

    def is_on_full_drive(self, disk: DiskHandle) -> bool:
        return any(self._drives.holding(target).health.is_full for target in disk.file_status().linked.values())

    def describe(self, server: DiskServer) -> DiskServer:
        """Return the server's record with its drives, and with their combined capacity."""
        if not (drives := self._drives.all):
            return server
        volumes: dict[Drive, dict[str, tuple[str, ...]]] = {drive: {} for drive in drives}
        for disk in self._disks.values():
            files = disk.file_status()
            for name in sorted({*disk.volumes(), *files.linked}):
                held = volumes[self._drives.holding(files.linked.get(name))]
                held[disk.name] = (*held.get(disk.name, ()), name)
        working = [drive for drive in drives if not drive.health.problem]
        available = [drive for drive in working if not drive.draining] or working
        file_systems = {drive.health.device: drive.health for drive in available}.values()
        return msgspec.structs.replace(
            server,
            free_bytes=sum(health.rounded_free_bytes for health in file_systems),
            total_bytes=sum(health.total_bytes for health in file_systems),
            full=all(drive.health.is_full for drive in available) or drives[0].health.free_bytes < _METADATA_BYTES,
            drives=tuple(_status(drive, volumes[drive]) for drive in drives if drive.is_configured or drive.files),
            moving=self._mover.moving,
            stranded=self._mover.stranded,
        )

    def _request_of(self, disk: str, volume: str) -> VolumeRequest:
        placement = self._placement
        copies = placement.places.copies.get(disk) if placement else None
        vm = placement.inventory.vms.get(copies.vm) if placement and copies else None
        if vm is None or vm.spec is None or vm.spec.disk != disk:
            return VolumeRequest()
        drive_class, size_bytes = vm.spec.drive_classes.get(volume, ""), promised_sizes(vm.spec, copies).get(volume, 0)
        return VolumeRequest(drive_class if drive_class in self._offered else "", size_bytes)

    async def _maintain(self, drive: Drive) -> None:
        errors = ErrorThrottle(f"maintain the drive {drive.path}")
        while True:
            try:
                await in_thread(self._survey, drive)
                for disk in tuple(self._disks.values()):
                    await self._follow_availability(drive, disk)
                if not drive.health.problem:
                    await in_thread(self._drives.links.empty_trash, drive.folder)
                errors.succeeded()
            except OSError as error:
                errors.failed(str(error))
            await asyncio.sleep(CHECK_S)

    def _files_on(self, drive: Drive) -> dict[Path, Path]:
        holding = self._drives.holding
        return {path: file for path, file in self._files.items() if holding(None if file == path else file) is drive}

    def _survey(self, drive: Drive) -> None:
        if drive.folder is None:
            self._files = self._drives.links.scan()
        if drive.health.problem:
            drive.files = dict.fromkeys(self._files_on(drive), 0)
            return
        files, promised_bytes = {}, 0
        for path, file in self._files_on(drive).items():
            with contextlib.suppress(FileNotFoundError):
                status = file.stat()
                files[path] = status.st_blocks * 512
                promised_bytes += status.st_size if path.parent.name == "disks" else 0
        drive.files, drive.promised_bytes = files, promised_bytes

    async def _follow_availability(self, drive: Drive, disk: DiskHandle) -> None:
        """Close a dropped replica's files on a failed drive, so that it can be unmounted. Reuse those that return."""
        files = disk.file_status()
        names = {name for name, target in files.linked.items() if self._drives.holding(target) is drive}
        if not (names and disk.is_ready) or disk.lock.locked() or disk.replica_state().incoming:
            return
        async with disk.lock:
            if not drive.health.problem:
                for name in names - disk.volumes().keys():
                    if await disk.run(Disk.use_files, DiskFiles.reattach, name):
                        log.info("a volume is available again", disk=disk.name, volume=name, drive=str(drive.path))
            elif names & disk.volumes().keys() and self._is_dropped(disk):
                await disk.run(Disk.use_files, DiskFiles.leave_failed_drives)

    def _is_dropped(self, disk: DiskHandle) -> bool:
        copies = self._placement.places.copies.get(disk.name) if self._placement else None
        is_serving = disk.state().open or disk.mirrors()
        return copies is not None and self._server not in (*members(copies), copies.before) and not is_serving


def _can_grow(server: DiskServer, disk: str) -> bool:
    holding = [usage for usage in server.file_systems if disk in usage.replicas]
    return all(usage.room(Fullness.FULL, 2) for usage in holding) if holding else not server.full


def _status(drive: Drive, volumes: dict[str, tuple[str, ...]]) -> DriveStatus:
    return DriveStatus(
        path=str(drive.path),
        drive_class=drive.drive_class,
        free_bytes=drive.health.rounded_free_bytes,
        total_bytes=drive.health.total_bytes,
        full=drive.health.is_full,
        problem=drive.health.problem,
        draining=drive.draining,
        files=max(len(drive.files), sum(map(len, volumes.values()))),
        volumes=volumes,
    )
