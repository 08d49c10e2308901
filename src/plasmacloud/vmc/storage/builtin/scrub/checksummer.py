"""Computes the checksums of new data in the background.

Sealing a volume makes its next write to each region wait for a sync. So a volume is sealed when its writes pause or its
guest is fenced, and a busy one only every few minutes.
"""

import asyncio
import contextlib
import functools
import time
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from typing import Final

from plasmacloud.vmc.model.scrubs import ScrubSubject
from plasmacloud.vmc.storage.builtin.decisions.state import MirrorState
from plasmacloud.vmc.storage.builtin.disk.disk import Disk
from plasmacloud.vmc.storage.builtin.engine.pacing import pause_s
from plasmacloud.vmc.storage.builtin.engine.volume import Volume
from plasmacloud.vmc.storage.builtin.integrity.stored_files import StoredFiles
from plasmacloud.vmc.storage.builtin.replication.resync import RateLimit
from plasmacloud.vmc.storage.shared.error_throttle import ErrorThrottle
from plasmacloud.vmc.storage.shared.workers import in_thread

_REGIONS_PER_TURN: Final = 256
_LOOK_S: Final = 2.0
_IDLE_INTERVAL_S: Final = 10.0
_BUSY_INTERVAL_S: Final = 300.0


@dataclass
class _Schedule:
    """The versions of a volume that were last seen and last sealed, and when."""

    seen: int = 0
    seen_at: float = 0.0
    sealed: tuple[int, int] = (0, 0)  # with the ID of its checksums, which changes if they were discarded
    sealed_at: float = field(default_factory=lambda: time.monotonic() - _IDLE_INTERVAL_S)
    is_urgent: bool = False

    def is_due(self, volume: Volume, now: float) -> bool:
        if volume.version != self.seen:
            self.seen, self.seen_at = volume.version, now
        if self.sealed == (volume.version, id(volume.checksums)):
            self.is_urgent = False
            return False
        is_idle = now >= self.seen_at + _LOOK_S / 2 and not volume.is_dirty
        return self.is_urgent or now >= self.sealed_at + (_IDLE_INTERVAL_S if is_idle else _BUSY_INTERVAL_S)


class Checksummer:
    """Reads the ``disks`` and ``stored`` files within ``limit``. Files take turns, so a large one delays no other."""

    def __init__(self, disks: Mapping[str, Disk], stored: StoredFiles | None, limit: RateLimit) -> None:
        self._disks = disks
        self._stored = stored
        self._limit = limit
        self._schedules: dict[Volume, _Schedule] = {}
        self._files: set[tuple[ScrubSubject, int, int]] = set()  # with their inodes and modification times
        self._scanned_at = 0.0
        self._jobs: dict[Volume | ScrubSubject, Iterator[int]] = {}
        self._wake = asyncio.Event()
        self._errors = ErrorThrottle("compute checksums")

    async def run(self) -> None:
        while True:
            self._wake.clear()
            self._find_volumes()
            if self._stored is not None and time.monotonic() >= self._scanned_at + _LOOK_S:
                await self._find_files(self._stored)
            for key in list(self._jobs):
                await self._advance(key)
            if not self._jobs:
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(_LOOK_S):
                        await self._wake.wait()

    def _find_volumes(self) -> None:
        schedules, now = {}, time.monotonic()
        for disk in self._disks.values():
            files = disk.copy.files
            files.group.on_fence = functools.partial(self._hurry, disk)
            if not files.notes.tracked or files.notes.failed or _is_being_compared(disk):
                continue
            for volume in files.group.volumes.values():
                schedule = schedules[volume] = self._schedules.get(volume) or _Schedule()
                if volume.is_open and volume not in self._jobs and schedule.is_due(volume, now):
                    schedule.sealed, schedule.sealed_at = (volume.version, id(volume.checksums)), now
                    schedule.is_urgent = False
                    self._jobs[volume] = checksum_volume(volume)
        self._schedules = schedules

    def _hurry(self, disk: Disk) -> None:
        if not disk.copy.mirrors:  # Its files are about to be closed, and no resync could spread their damage.
            return
        for volume in disk.copy.files.group.volumes.values():
            self._schedules.setdefault(volume, _Schedule()).is_urgent = True
        self._wake.set()

    async def _find_files(self, stored: StoredFiles) -> None:
        self._scanned_at = time.monotonic()
        with contextlib.suppress(OSError):  # `DiskHealth` reports a failing drive.
            scanned = await in_thread(stored.scan)
            files = {(subject, status.st_ino, status.st_mtime_ns) for subject, status in scanned.items()}
            self._jobs.update((subject, self._checksum_file(stored, subject)) for subject, _, _ in files - self._files)
            self._files = files

    def _checksum_file(self, stored: StoredFiles, subject: ScrubSubject) -> Iterator[int]:
        with stored.open(stored.path(subject)) as file:
            for count, region in enumerate(file.regions(), 1):
                if (read_bytes := file.update(region)) or count % _REGIONS_PER_TURN == 0:
                    yield read_bytes

    async def _advance(self, key: Volume | ScrubSubject) -> None:
        job, began, read_bytes = self._jobs[key], time.monotonic(), None
        try:
            read_bytes = await in_thread(lambda: next(job, None))
            self._errors.succeeded()
        except OSError as error:  # A volume is tried again. The next scrub completes the checksums of other files.
            if isinstance(key, Volume) and key in self._schedules:
                self._schedules[key].sealed = (0, 0)
            if not isinstance(error, FileNotFoundError):
                self._errors.failed(str(error))
        if read_bytes is None:
            del self._jobs[key]
        else:
            await asyncio.sleep(max(pause_s(began), self._limit.charge(read_bytes)))


def _is_being_compared(disk: Disk) -> bool:
    """Return whether a new or restarted primary has yet to hear from secondaries that may reveal its damage."""
    notes, mirrors = disk.copy.files.notes, disk.copy.mirrors.values()
    if not mirrors:
        return notes.shared and not notes.copied
    return any(mirror.to.in_sync and mirror.state is not MirrorState.READY for mirror in mirrors)


def checksum_volume(volume: Volume) -> Iterator[int]:
    """Compute the missing checksums of a volume, and yield the bytes read for each region. Raises ``OSError``.

    This ends early if the volume is closed. It keeps no reference to the file between two regions.
    """
    period = volume.seal()
    if not period or (checksums := volume.checksums) is None:
        return
    regions, file = checksums.outdated_regions(volume.size_bytes), checksums.file
    for region in regions:
        read_bytes = checksums.update(region, volume.size_bytes)
        del checksums
        yield read_bytes
        if (checksums := volume.checksums) is None or checksums.file is not file:
            return
    checksums.complete(period)
