"""The services of the main process that a worker calls."""

from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, field
from pathlib import Path

from plasmacloud.vmc.model.scrubs import Problem, ScrubSubject
from plasmacloud.vmc.storage.builtin.disk.moments import MomentFacts
from plasmacloud.vmc.storage.builtin.disk.pool import Pool, RollbackSource
from plasmacloud.vmc.storage.builtin.files.drive_set import VolumeRequest
from plasmacloud.vmc.storage.builtin.processes.messages import DiskReport


@dataclass(kw_only=True)
class ServerCalls:
    """Serves one worker process. The methods run in the event loop of the main process."""

    pool: Pool
    on_report: Callable[[str, DiskReport], None]
    on_capture: Callable[[str, str, str, MomentFacts], object]
    reclaim_in_other_workers: Callable[[Path], Awaitable[None]]
    held: set[Path] = field(default_factory=set)
    """The entries of the trash that this worker holds."""

    def report(self, disk: str, report: DiskReport) -> None:
        self.on_report(disk, report)

    def captured(self, disk: str, label: str, key: str, facts: MomentFacts) -> None:
        self.on_capture(disk, label, key, facts)

    def found_damage(self, subject: ScrubSubject, chunks: Mapping[int, Problem]) -> None:
        """Note damage to an image or a snapshot, which the worker has already logged."""
        self.pool.stored.damage_of(subject).unrepaired.update(chunks)

    async def term_of(self, disk: str) -> int | None:
        return await self.pool.term_of(disk)

    async def snapshot_source(self, disk: str, rollback: str) -> RollbackSource:
        return await self.pool.snapshot_source(disk, rollback)

    async def reclaim(self, path: Path) -> None:
        await self.reclaim_in_other_workers(path)

    async def request_of(self, disk: str, volume: str) -> VolumeRequest:
        return self.pool.files.drives.request_of(disk, volume)

    async def allocate(self, request: VolumeRequest, beside: Path | None) -> Path | None:
        drives = self.pool.files.drives
        return drives.allocate(request, next((drive for drive in drives.all if drive.path == beside), None))

    async def hold(self, entry: Path) -> None:
        self.held.add(entry)
        self.pool.files.drives.links.hold(entry)

    def drop_hold(self, entry: Path) -> None:
        self.held.discard(entry)
        self.pool.files.drives.links.drop_hold(entry)
