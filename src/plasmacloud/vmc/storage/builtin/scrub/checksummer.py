"""Computes the checksums that no write has supplied: those of images, of old or cloned data, and after a crash."""

import asyncio
import contextlib
import time
from collections.abc import Iterator, Mapping
from typing import Final

from plasmacloud.vmc.model.scrubs import ScrubSubject
from plasmacloud.vmc.storage.builtin.disk.disk import Disk
from plasmacloud.vmc.storage.builtin.engine.pacing import RateLimit, pause_s
from plasmacloud.vmc.storage.builtin.engine.volume import Volume
from plasmacloud.vmc.storage.builtin.integrity.stored_files import StoredFiles
from plasmacloud.vmc.storage.shared import reserve
from plasmacloud.vmc.storage.shared.error_throttle import ErrorThrottle
from plasmacloud.vmc.storage.shared.workers import in_thread

_REGIONS_PER_TURN: Final = 256
_LOOK_S: Final = 2.0


class Checksummer:
    """Reads the ``disks`` and ``stored`` files within ``limit``. Files take turns, so a large one delays no other."""

    def __init__(self, disks: Mapping[str, Disk], stored: StoredFiles | None, limit: RateLimit) -> None:
        self._disks = disks
        self._stored = stored
        self._limit = limit
        self._files: set[tuple[ScrubSubject, int, int]] = set()  # with their inodes and modification times
        self._scanned_at = 0.0
        self._jobs: dict[Volume | ScrubSubject, Iterator[int]] = {}
        self._errors = ErrorThrottle("compute checksums")

    async def run(self) -> None:
        while True:
            self._find_volumes()
            if self._stored is not None and time.monotonic() >= self._scanned_at + _LOOK_S:
                await self._find_files(self._stored)
            for key in list(self._jobs):
                await self._advance(key)
            if not self._jobs:
                await asyncio.sleep(_LOOK_S)

    def _find_volumes(self) -> None:
        for disk in self._disks.values():
            files = disk.replica.files
            for volume in files.group.volumes.values() if files.metadata.tracked and not files.metadata.failed else ():
                if volume.is_open and volume.checksums.pending and volume not in self._jobs:
                    self._jobs[volume] = checksum_volume(volume, disk)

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
            if not isinstance(error, FileNotFoundError):
                self._errors.failed(str(error))
        if read_bytes is None:
            del self._jobs[key]
        else:
            await asyncio.sleep(max(pause_s(began), self._limit.charge(read_bytes)))


def checksum_volume(volume: Volume, disk: Disk | None = None) -> Iterator[int]:
    """Settle the flagged regions of an open volume, and yield the bytes read for each. Raises ``OSError``."""
    for region in sorted(volume.checksums.pending):
        if not volume.is_open or not (disk is None or disk.may_settle):
            return
        reserve.require(volume.path.parent, 0)
        yield volume.settle(region)
