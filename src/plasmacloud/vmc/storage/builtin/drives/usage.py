"""Measures what each disk takes of a server's file systems, and how fast they fill."""

import asyncio
import contextlib
import time
from collections import Counter, defaultdict
from collections.abc import Mapping
from pathlib import Path
from typing import Final

import msgspec

from plasmacloud.base.files.free_space import FREE_SHARES
from plasmacloud.base.files.shared_blocks import Portion, apportion
from plasmacloud.base.waiting import until_tick_s
from plasmacloud.vmc.model.drives import FileSystemUsage
from plasmacloud.vmc.storage.builtin.disk.disk_handle import DiskHandle
from plasmacloud.vmc.storage.builtin.files.directory import read_json
from plasmacloud.vmc.storage.builtin.files.drive import Drive
from plasmacloud.vmc.storage.builtin.files.drive_set import DriveSet
from plasmacloud.vmc.storage.builtin.files.health import CHECK_S, DriveHealth
from plasmacloud.vmc.storage.shared.workers import in_thread

_SURVEY_S: Final = 300.0
"""The longest time between measurements. Each may rewrite the server's record, so they are kept rare."""
_HUNG_S: Final = 30.0
_HOUR_S, _DAY_S, _WEEK_S = 3600, 86_400, 7 * 86_400

Samples = list[tuple[float, int]]
"""Wall-clock times, oldest first, each with the bytes in use."""


def with_sample(samples: Samples, now_s: float, used_bytes: int) -> Samples:
    """Return the hourly samples of the last week, with a new sample if an hour has passed."""
    if samples and 0 <= now_s - samples[-1][0] < _HOUR_S:
        return samples
    return [*(each for each in samples if _HOUR_S <= now_s - each[0] <= _WEEK_S), (now_s, used_bytes)]


def growth_per_day(samples: Samples) -> int | None:
    if len(samples) < 2:
        return None
    return round((samples[-1][1] - samples[0][1]) * _DAY_S / (samples[-1][0] - samples[0][0]))


class UsageMeter:
    """Supplies `DiskServer.file_systems`. The data ``directory`` has this ``health``."""

    def __init__(self, directory: Path, health: DriveHealth, drives: DriveSet, disks: Mapping[str, DiskHandle]) -> None:
        self._drives, self._disks = drives, disks
        self._all = drives.all or (Drive(path=directory, drive_class="", health=health, folder=None),)
        self._file = directory / "usage-history"
        self._history: dict[str, Samples] = {}  # by mount point
        self._sizes: dict[tuple[int, bool], Counter[str]] = {}  # by device, for replicas and snapshots: by disk
        self._shared: dict[int, Counter[str]] = {}  # by device and disk
        self._snapshots, self._images = directory / "snapshots", directory / "images"
        self._measured: set[Path] = set()  # the volumes and snapshot directories that the sizes include
        self._surveyed_free: list[int] = []
        self._due_at = 0.0

    def report(self) -> tuple[FileSystemUsage, ...]:
        working = [drive for drive in self._all if not drive.health.problem]
        available = [drive for drive in working if not drive.draining] or working
        return tuple(
            FileSystemUsage(
                mount=health.mount,
                level=health.level,
                free_bytes=health.rounded_free_bytes,
                total_bytes=health.total_bytes,
                margins={level: health.space.margin(level) for level in FREE_SHARES},
                classes=tuple(sorted({it.drive_class for it in available if it.health.device == device})),
                replicas=dict(self._sizes.get((device, False), {})),
                snapshots=dict(self._sizes.get((device, True), {})),
                shared=dict(+self._shared.get(device, Counter())),
                growth_bytes_per_day=growth_per_day(self._history.get(health.mount, [])),
            )
            for device, health in self._file_systems().items()
        )

    async def run(self) -> None:
        saved = await in_thread(read_json, self._file, dict[str, Samples])
        self._history = saved or {}
        while True:
            await asyncio.sleep(until_tick_s(CHECK_S))
            with contextlib.suppress(OSError):  # `DriveHealth` reports a drive that fails or hangs.
                async with asyncio.timeout(_HUNG_S):
                    await self.refresh()

    async def refresh(self) -> None:
        """Measure the files again if their sizes are outdated. Raises ``OSError``."""
        free = [health.rounded_free_bytes for health in self._file_systems().values()]
        if not free or self._all[0].health.problem:  # The data directory lists the files of all drives.
            return
        owners = {path: disk.name for disk in self._disks.values() for path in disk.volumes().values()}
        if gone := self._measured - owners.keys():
            gone -= await in_thread(lambda: set(self._snapshots.glob("*")))
        if gone or free != self._surveyed_free or time.monotonic() > self._due_at:
            self._surveyed_free, self._due_at = free, time.monotonic() + _SURVEY_S
            await in_thread(self._survey, owners)

    def _file_systems(self) -> dict[int, DriveHealth]:
        return {it.health.device: it.health for it in self._all if it.health.total_bytes and not it.health.problem}

    def _survey(self, owners: Mapping[Path, str]) -> None:
        sizes, history = defaultdict[tuple[int, bool], Counter[str]](Counter), {}
        measured, found = set[Path](), defaultdict[int, list[tuple[bool, str, Path, int]]](list)
        for path, file in self._drives.links.scan().items():
            if file == path or not self._drives.has_failed(file):
                with contextlib.suppress(OSError):
                    disk = owners.get(path) or (path.parent / "disk").read_text(errors="replace").strip()
                    status = file.stat()
                    found[status.st_dev].append((path not in owners, disk, file, status.st_blocks * 512))
                    measured.add(path if path in owners else self._snapshots / path.parent.name)
        for device, health in self._file_systems().items():
            files, shared = sorted(found[device]), Counter[str]()
            has_images = health.level and device == self._all[0].health.device
            images = [("", it) for it in self._images.rglob("*") if it.is_file()] if has_images else []
            compared = {disk for is_snapshot, disk, *_ in files if is_snapshot or health.level}
            portions = apportion([*images, *((disk, file) for _, disk, file, _ in files if disk in compared)])
            for is_snapshot, disk, file, size_bytes in files:
                added, foreign = portions.get(file, Portion())
                sizes[device, is_snapshot][disk] += int(size_bytes * added) if is_snapshot else size_bytes
                shared[disk] += int(size_bytes * foreign)
            self._shared[device] = shared
            used_bytes, snapshots = health.total_bytes - health.free_bytes, sizes[device, True]
            # ZFS does not show which blocks are shared, but all files together cannot take more than is in use.
            scale = min(1.0, max(0, used_bytes - sizes[device, False].total()) / max(1, snapshots.total()))
            sizes[device, True] = Counter({disk: int(size * scale) for disk, size in snapshots.items()})
            history[health.mount] = with_sample(self._history.get(health.mount, []), time.time(), used_bytes)
        self._sizes, self._measured = sizes, measured
        if history != self._history:
            self._history = history
            self._file.write_bytes(msgspec.json.encode(history))  # Its loss would only delay the forecast.
