"""The disks that one process serves, and their periodic upkeep."""

import asyncio
import itertools
from collections.abc import Callable, Collection, Mapping
from typing import Final

from plasmacloud.base.tasks import run_all
from plasmacloud.vmc.model.drive_load import VolumeLoad
from plasmacloud.vmc.storage.builtin.disk.disk import Disk
from plasmacloud.vmc.storage.builtin.disk.pool import Pool
from plasmacloud.vmc.storage.builtin.files.directory import DiskMetadata
from plasmacloud.vmc.storage.builtin.replication import hangs
from plasmacloud.vmc.storage.builtin.scrub.checksummer import checksum_disks

_FLUSH_S: Final = 5.0
_CHECKPOINT_S: Final = 300.0


class LocalDisks:
    """The disks of a worker, or of a server without workers. ``silent`` returns the servers that do not answer."""

    def __init__(self, pool: Pool, silent: Callable[[], Collection[str]]) -> None:
        self.disks: dict[str, Disk] = {}
        self._pool, self._silent = pool, silent

    def add(self, name: str, metadata: DiskMetadata, sizes: Mapping[str, int]) -> None:
        """Add a disk to this process. Raises `ConfigError` for an invalid name."""
        self.disks[name] = Disk(self._pool, metadata, sizes)

    def remove(self, name: str) -> None:
        """Forget a disk of which this server has no files or state."""
        self.disks.pop(name, None)

    async def reopen(self) -> None:
        await asyncio.gather(*(disk.reopen() for disk in self.disks.values()))

    async def read_load(self) -> list[VolumeLoad]:
        """Return the totals of all volumes. This does no I/O."""
        groups = ((name, disk.replica.files.group) for name, disk in self.disks.items())
        return [
            VolumeLoad(disk, name, volume.meter.read(), group.activity.oldest_s(), volume.meter.began_s)
            for disk, group in groups
            for name, volume in group.volumes.items()
        ]

    async def run(self) -> None:
        """Detect hangs, sync, record checkpoints and verify checksums, until cancelled."""
        await run_all(self._watch(), self._record_checkpoints(), checksum_disks(self.disks, self._pool.checksum_limit))

    async def _watch(self) -> None:
        """Look for hung replicas, and sync the local ones periodically."""
        for tick in itertools.count(1):
            await asyncio.sleep(hangs.TICK_S)
            silent = self._silent()
            for disk in self.disks.values():
                disk.replica.watch_for_hangs(silent)
                disk.replica.watch_space()
                if tick % round(_FLUSH_S / hangs.TICK_S) == 0:
                    disk.replica.tend_in_background()

    async def _record_checkpoints(self) -> None:
        while True:
            await asyncio.sleep(_CHECKPOINT_S)
            for disk in tuple(self.disks.values()):
                await disk.checkpoint()
