"""Creates, grows, deletes and rolls back the volumes of one disk on its primary, without delaying a fence."""

import asyncio
import functools
import time
from collections.abc import Callable
from typing import Final

import msgspec

from plasmacloud.base.errors import PlasmaError
from plasmacloud.base.logging import get_logger
from plasmacloud.base.tasks import cancel_all
from plasmacloud.base.units import format_size
from plasmacloud.vmc.model.devices import ROOT_DISK
from plasmacloud.vmc.model.live_restores import ARRIVALS, STILL_RESTORING, parse_live_restore
from plasmacloud.vmc.model.site_roles import JOURNAL
from plasmacloud.vmc.model.snapshots import MASK_PREFIX
from plasmacloud.vmc.storage.builtin.decisions.state import ReplicaState, VolumeStep
from plasmacloud.vmc.storage.builtin.disk.pool import Pool
from plasmacloud.vmc.storage.builtin.disk.replica import Replica
from plasmacloud.vmc.storage.builtin.disk.rollback import describe_progress, read_mask, restore_volume
from plasmacloud.vmc.storage.builtin.engine.arrivals import begin_restore
from plasmacloud.vmc.storage.builtin.engine.moment import parse_checkpoint
from plasmacloud.vmc.storage.builtin.sites.journal import Journal
from plasmacloud.vmc.storage.shared.disks.volume_changes import Grow, MakeVolume, RemoveVolume, Restore
from plasmacloud.vmc.storage.shared.images.formats import SECTOR_BYTES
from plasmacloud.vmc.storage.shared.workers import in_thread

RETRY_S: Final = 2.0
"""The delay before a failed step or task is retried."""
_QUICK_S: Final = 0.2
"""A task that ends within this time is not reported as progress."""

log = get_logger("pool")


class _Run:
    """The `Writer` of one volume task. Closing it stops the task's writes."""

    closed = False


class VolumeTasks:
    """Runs a disk's volume tasks in the background, one at a time."""

    def __init__(self, pool: Pool, replica: Replica, changed: Callable[[], None]) -> None:
        self._pool, self._replica, self._files, self._changed = pool, replica, replica.files, changed
        self._task: asyncio.Task[None] | None = None
        self._run = _Run()
        self._made: frozenset[str] = frozenset()
        self._restored = ""
        self._progress = ""
        self._problem = ""
        self._failed_at = 0.0

    def add_to(self, state: ReplicaState) -> ReplicaState:
        """Return ``state`` with the tasks' progress and results. An error expires once its task is not retried."""
        since_s = time.monotonic() - self._failed_at
        return msgspec.structs.replace(
            state,
            made=self._made,
            task=self._progress,
            task_problem=self._problem if self._progress or since_s < 3 * RETRY_S else "",
            task_may_retry=since_s >= RETRY_S,
            restored=self._restored,
        )

    async def start(self, step: VolumeStep) -> None:
        self._run, self._progress = _Run(), "preparing the volumes"
        self._task = asyncio.create_task(self._execute(step, self._run))
        await asyncio.wait({self._task}, timeout=_QUICK_S)

    async def abandon(self) -> None:
        """Cancel the task and forget all results, because this server is no longer the primary."""
        self._run.closed = True
        if self._task is not None:
            await cancel_all(self._task)
        self._made, self._restored, self._progress, self._problem = frozenset(), "", "", ""

    async def _execute(self, step: VolumeStep, run: _Run) -> None:
        group = self._files.group
        try:
            await self._files.update_metadata()
            await self._replica.stop_deferring()
            match step:
                case MakeVolume():
                    await self._make(step, run)
                case Grow(name, size_bytes):
                    await in_thread(group.grow, group.volumes[name], -(-size_bytes // SECTOR_BYTES) * SECTOR_BYTES)
                    log.info("grew a volume", disk=self._files.name, volume=name, size=format_size(size_bytes))
                case RemoveVolume(name):
                    if name == JOURNAL:  # A restored store may have forgotten that this disk was a standby.
                        await in_thread(Journal(group, run).recover)
                    await self._replace(name)
                    await in_thread(self._files.remove_volume, name, run)
                    if name == ARRIVALS:
                        self._replica.arrivals = None  # Requests that still use it need not fail.
                        log.info("finished a live restore", disk=self._files.name)
                    self._made -= {name}
                    log.info("deleted a volume", disk=self._files.name, volume=name)
                case Restore(rollback) if source := parse_live_restore(rollback):
                    await self._restore_live(rollback, source.volumes, run)
                case Restore(rollback):
                    await self._restore(rollback, run)
            self._problem = ""
        except (PlasmaError, OSError) as error:
            problem = f"the pool's disk: {error.strerror or error}" if isinstance(error, OSError) else str(error)
            if problem != self._problem:
                log.warning("cannot change a volume; retrying", disk=self._files.name, problem=problem)
            self._problem, self._failed_at = problem, time.monotonic()
        finally:
            self._report(run, "")
            for mirror in self._replica.mirrors.values():
                mirror.volumes_changed()

    async def _make(self, step: MakeVolume, run: _Run) -> None:
        await self._replace(step.name)
        # A file of this name is from a primary that did not finish it, unless the store was restored meanwhile.
        await in_thread(self._files.remove_volume, step.name, run, keep_aside=True)
        progress = functools.partial(self._report, run)
        await self._pool.make_volume(self._files, step.name, step.image, step.size_bytes, progress)
        self._made |= {step.name}

    async def _restore(self, rollback: str, run: _Run) -> None:
        loop, group, copied_bytes = asyncio.get_running_loop(), self._files.group, 0
        sources, checkpoint, fingerprints = await self._pool.snapshot_source(self._files.name, rollback)
        await self._replica.use_again()

        def progress(percent: int, step_bytes: int) -> None:
            nonlocal copied_bytes
            copied_bytes += step_bytes
            loop.call_soon_threadsafe(self._report, run, describe_progress(percent, copied_bytes))

        targets, since, stored = {}, parse_checkpoint(checkpoint), self._pool.stored
        for name, source in sources.items():
            volume = group.volumes.get(name)
            # A volume cannot shrink, so a smaller one has replaced the one in the snapshot.
            if volume is not None and (await in_thread(source.stat)).st_size <= volume.size_bytes:
                mask, known = sources.get(MASK_PREFIX + name), fingerprints.get(name, "")
                changes = since if mask is None else await in_thread(read_mask, volume, mask, since, stored, known)
                targets[name] = functools.partial(restore_volume, group, run, volume, source, changes, progress, stored)
        for name, overwrite in targets.items():
            await self._replace(name, overwrite)
        self._restored = rollback
        log.info("rolled a disk back to a snapshot", disk=self._files.name, rollback=rollback)

    async def _replace(self, name: str, overwrite: Callable[[], object] = bool) -> None:
        """Give a volume other data, or prepare its deletion. This ends its live restore, if it has one."""
        arrivals = self._replica.open_arrivals()
        await in_thread(overwrite if arrivals is None else functools.partial(arrivals.forget, name, overwrite))

    async def _restore_live(self, rollback: str, names: tuple[str, ...], run: _Run) -> None:
        earlier = self._replica.open_arrivals()
        for name in sorted(self._files.sizes.keys() - {ARRIVALS, *names}):
            if earlier is not None and await in_thread(earlier.awaits, name):
                raise PlasmaError(f"the disk {name or ROOT_DISK} {STILL_RESTORING}")
        await self._replica.use_again()
        self._replica.close_arrivals()
        await in_thread(begin_restore, self._files.group, run, rollback, names)
        self._restored = rollback
        log.info("began a live restore", disk=self._files.name, rollback=rollback)

    def _report(self, run: _Run, progress: str) -> None:
        if not run.closed and progress != self._progress:
            self._progress = progress
            self._changed()
