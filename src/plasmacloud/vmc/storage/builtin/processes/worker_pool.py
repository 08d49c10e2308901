"""Distributes a server's disks over its workers, and routes connections to them."""

import asyncio
import contextlib
import itertools
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Final

from plasmacloud.base.logging import get_logger
from plasmacloud.base.tasks import cancel_all
from plasmacloud.base.waiting import until_tick_s
from plasmacloud.vmc.model.drive_load import VolumeLoad
from plasmacloud.vmc.storage.builtin.disk.pool import Pool
from plasmacloud.vmc.storage.builtin.engine.listener import NbdListener
from plasmacloud.vmc.storage.builtin.engine.routing import ConnectionPipe, disk_of
from plasmacloud.vmc.storage.builtin.files.directory import DiskMetadata
from plasmacloud.vmc.storage.builtin.processes.messages import ServerView, share_limits
from plasmacloud.vmc.storage.builtin.processes.remote_disk import RemoteDisk
from plasmacloud.vmc.storage.builtin.processes.spawner import Spawner
from plasmacloud.vmc.storage.builtin.processes.supervisor import HEARTBEAT_S, Supervisor
from plasmacloud.vmc.storage.builtin.processes.worker import RECLAIM_S, Worker
from plasmacloud.vmc.storage.shared import reserve

_LOAD_S: Final = 30.0
_DISKS_PER_CORE: Final = 10
"""A worker that uses a whole core counts as having this many more disks."""

log = get_logger("pool")


class WorkerPool:
    """The counterpart of `LocalDisks` for a server with workers, and the `Router` of its listener."""

    def __init__(self, spawner: Spawner, pool: Pool, listener: NbdListener, view: Callable[[], ServerView]) -> None:
        self.disks: dict[str, RemoteDisk] = {}
        self._files, self._view = pool.files, view
        self._supervisors = [Supervisor(spawner, pool, listener, self._reclaim) for _ in range(spawner.count)]
        self._by_disk: dict[str, Supervisor] = {}
        self._turns = itertools.count()
        self._loop = asyncio.get_running_loop()
        listener.router = self
        rates = pool.limit.rate, pool.checksum_limit.rate
        share_limits(pool, spawner.memory)
        pool.limit.rate, pool.checksum_limit.rate = rates
        reserve.reclaim_elsewhere = self._reclaim_from_thread

    def add(self, name: str, metadata: DiskMetadata, _sizes: Mapping[str, int]) -> None:
        """Give a disk to the least loaded worker, which reads its files itself. Raises `ConfigError`."""
        self._files.path(name)  # This validates the name.
        self._files.unreadable.discard(name)
        self.share_view()
        self.disks[name] = RemoteDisk(name, metadata.vm, metadata.uuid)
        self._by_disk[name] = min(
            self._supervisors, key=lambda each: len(each.disks) + int(each.load * _DISKS_PER_CORE)
        )
        self._by_disk[name].add(self.disks[name])

    def remove(self, name: str) -> None:
        """Forget a disk of which this server has no files or state."""
        del self.disks[name]
        self._by_disk.pop(name).remove(name)

    async def reopen(self) -> None:
        """Wait until the workers have reopened all disks, or until none has loaded for `_LOAD_S`."""
        pending = {asyncio.create_task(disk.loaded.wait()) for disk in self.disks.values()}
        idle_s = 0.0  # It is counted in heartbeats, so that a frozen server counts no time.
        try:
            while pending and idle_s < _LOAD_S:
                loaded, pending = await asyncio.wait(pending, timeout=HEARTBEAT_S)
                idle_s = 0.0 if loaded else idle_s + HEARTBEAT_S
        finally:
            await cancel_all(*pending)
        for name, disk in self.disks.items():
            if not disk.loaded.is_set():
                log.error("a disk has not loaded; serving the other disks meanwhile", disk=name, for_s=_LOAD_S)

    async def run(self) -> None:
        """Supervise the workers, and kill them when cancelled."""
        async with asyncio.TaskGroup() as tasks:
            for supervisor in self._supervisors:
                tasks.create_task(supervisor.run())
            while True:
                await asyncio.sleep(until_tick_s(HEARTBEAT_S))
                self.share_view()
                for supervisor in self._supervisors:
                    supervisor.find_stalled_disks()

    async def read_load(self) -> list[VolumeLoad]:
        """Return the totals of the volumes whose workers answer."""

        async def read(supervisor: Supervisor) -> list[VolumeLoad]:
            with contextlib.suppress(OSError):  # This includes the timeout.
                if supervisor.worker is not None and supervisor.is_responsive:
                    return await asyncio.wait_for(supervisor.worker.call(Worker.read_load), HEARTBEAT_S)
            return []

        return [load for loads in await asyncio.gather(*map(read, self._supervisors)) for load in loads]

    def share_view(self) -> None:
        """Tell the workers what has changed. They learn it before any later step."""
        view = self._view()
        for supervisor in self._supervisors:
            supervisor.follow(view)

    def route(self, export: str) -> ConnectionPipe | None:
        supervisor = self._by_disk.get(disk_of(export, self._by_disk))
        return None if supervisor is None else supervisor.pipe

    def guess(self) -> ConnectionPipe | None:
        """Choose the worker whose export was opened or lost its client most recently, or else take turns."""
        responsive = [each for each in self._supervisors if each.is_responsive]
        waiting = {
            disk: each for each in responsive for disk in each.disks.copy().values() if disk.expected_clients > 0
        }
        if waiting:
            disk = max(waiting, key=lambda disk: (bool(disk.report.guest_exports), disk.expected_since))
            disk.expected_clients -= 1
            return waiting[disk].pipe
        return responsive[next(self._turns) % len(responsive)].pipe if responsive else None

    def guest_exports(self) -> dict[str, str]:
        reports = [disk.report for disk in self.disks.copy().values() if disk.is_ready]
        return {name: guest for report in reports for name, guest in report.guest_exports.items()}

    async def _reclaim(self, origin: Supervisor | None, path: Path) -> None:
        workers = [each.worker for each in self._supervisors if each is not origin and each.worker is not None]
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(RECLAIM_S):
                await asyncio.gather(*(each.call(Worker.reclaim, path) for each in workers), return_exceptions=True)

    def _reclaim_from_thread(self, path: Path) -> None:
        asyncio.run_coroutine_threadsafe(self._reclaim(None, path), self._loop).result()
