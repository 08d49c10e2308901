"""Verifies the checksums of volumes after a crash, and converts those that earlier releases have stored.

The conversion gives CRCs to the data that has none, deletes the ``.sums`` files, and moves each volume's ``.crc`` and
``.changes`` to its drive. The files record its progress, region by region.
"""

import asyncio
import contextlib
import time
from collections.abc import Iterator, Mapping
from typing import Final

from plasmacloud.vmc.storage.builtin.disk.disk import Disk
from plasmacloud.vmc.storage.builtin.disk.pool import Pool
from plasmacloud.vmc.storage.builtin.engine.pacing import RateLimit, pause_s
from plasmacloud.vmc.storage.builtin.engine.sidecar_copy import SidecarCopy
from plasmacloud.vmc.storage.builtin.engine.volume import Volume
from plasmacloud.vmc.storage.builtin.files.links import data_path
from plasmacloud.vmc.storage.builtin.settings import LOOK_S
from plasmacloud.vmc.storage.shared import reserve
from plasmacloud.vmc.storage.shared.error_throttle import ErrorThrottle
from plasmacloud.vmc.storage.shared.workers import in_thread

_RETRY_S: Final = 600.0


async def convert_pool(pool: Pool) -> None:
    """Convert the old checksums of snapshots and images, until cancelled."""
    stored, limit = pool.stored, pool.checksum_limit
    errors = ErrorThrottle("convert checksums")
    while True:  # A drive may be away or full.
        with contextlib.suppress(OSError):  # `DriveHealth` reports a failing drive.
            await in_thread(stored.require_checksums)
            for subject in await in_thread(stored.scan):
                job = stored.convert(subject)
                while await _advance(job, limit, errors):
                    pass
        await asyncio.sleep(_RETRY_S)


async def checksum_disks(disks: Mapping[str, Disk], limit: RateLimit) -> None:
    """Verify and convert the open volumes' checksums until cancelled. Volumes take turns, region by region."""
    jobs, errors = dict[Volume, Iterator[int]](), ErrorThrottle("verify checksums")
    while True:
        for disk in disks.values():
            files = disk.replica.files
            for name, volume in files.group.volumes.items():
                if volume.is_open and files.metadata.tracked and not files.metadata.failed and volume not in jobs:
                    if volume.checksums.pending:
                        jobs[volume] = checksum_volume(volume, disk)
                    elif name in files.linked and volume.checksums.path.parent == volume.path.parent:
                        jobs[volume] = move_sidecars(volume)
        jobs = {volume: job for volume, job in jobs.items() if await _advance(job, limit, errors)}
        if not jobs:
            await asyncio.sleep(LOOK_S)


async def _advance(job: Iterator[int], limit: RateLimit, errors: ErrorThrottle) -> bool:
    """Take one step and rest, and return whether the job continues."""
    began, read_bytes = time.monotonic(), None
    try:
        read_bytes = await in_thread(lambda: next(job, None))
        errors.succeeded()
    except OSError as error:
        if not isinstance(error, FileNotFoundError):
            errors.failed(str(error))
    await asyncio.sleep(max(pause_s(began), limit.charge(read_bytes or 0)))
    return read_bytes is not None


def checksum_volume(volume: Volume, disk: Disk | None = None) -> Iterator[int]:
    """Check the uncertain and unconverted regions, and yield the bytes read for each. Raises ``OSError``."""
    for region in sorted(volume.checksums.pending):
        if not volume.is_open or not (disk is None or disk.may_settle):
            return
        reserve.require(volume.checksums.path.parent, 0)
        yield volume.settle(region)


def move_sidecars(volume: Volume) -> Iterator[int]:
    """Move the checksums and the change log from the data directory to the volume's drive. Raises ``OSError``."""

    def is_free() -> bool:
        return volume.is_open and not (volume.observers or volume.stage or volume.shadow)

    if is_free():
        target, size_bytes = data_path(volume.path), volume.checksums.path.stat().st_blocks * 512
        reserve.require(target, 2 * size_bytes)
        with contextlib.closing(SidecarCopy(volume, target, target)) as sidecars:
            sidecars.copy()
            with volume.lock:
                if is_free() and sidecars.is_current and target == data_path(volume.path):
                    volume.replace_file(volume.file(), lambda: sidecars.publish(bool))
                    volume.file()
        yield size_bytes
