"""One disk of a pool: its state, and the execution of the steps that concern it."""

import asyncio
import os
import time
from collections.abc import Awaitable, Callable
from pathlib import Path

from plasmacloud.base.boot_id import boot_id
from plasmacloud.base.errors import PlasmaError
from plasmacloud.base.logging import get_logger
from plasmacloud.base.tasks import cancel_all
from plasmacloud.vmc.model.records import export_name
from plasmacloud.vmc.qemu_programs import Qemu
from plasmacloud.vmc.storage import steps
from plasmacloud.vmc.storage.daemon import DaemonError, Ended, StorageDaemon
from plasmacloud.vmc.storage.directory import DiskFiles, DiskMetadata, PoolDirectory, sync_file
from plasmacloud.vmc.storage.images.provisioning import make_disk
from plasmacloud.vmc.storage.replication.mirrors import Mirrors
from plasmacloud.vmc.storage.replication.replica import Replica
from plasmacloud.vmc.storage.replication.steps import Adopt, Commit, Share, Step
from plasmacloud.vmc.storage.snapshot import DiskSnapshot
from plasmacloud.vmc.storage.steps import DiskState

RETRY_S = 2.0
"""The delay before a failed step is retried."""
_QUICK_S = 0.5
"""A disk that is created within this time is published without a progress report."""
_DAEMON_S = 5.0
_BOOT_ID = boot_id()

log = get_logger("pool")


class Pool:
    """What the disks of a pool share. ``changed`` is called with a VM whose disk may need another step."""

    def __init__(self, files: PoolDirectory, qemu: Qemu, daemon: StorageDaemon, changed: Callable[[str], None]) -> None:
        self.disks: dict[str, Disk] = {}
        self.files = files
        self.qemu = qemu
        self.daemon = daemon
        self.changed = changed
        self.mirrors = Mirrors(daemon, lambda disk: changed(disk.rpartition("-")[0]), self._primary_failed)

    def _primary_failed(self, disk: str, on_flush: bool) -> None:
        self.disks[disk].copy.fail("a flush failed" if on_flush else "a write failed", lost_writes=on_flush)


class Disk:
    """The disk of one VM. Its ``lock`` is held from the choice of a step until that step is done."""

    def __init__(self, pool: Pool, notes: DiskMetadata) -> None:
        self.lock = asyncio.Lock()
        self._files = DiskFiles(pool.files, notes)
        self.name = self._files.name
        self._path = self._files.path
        self._vm = notes.vm
        self._uuid = notes.uuid
        self._pool = pool
        self.copy = Replica(self._files, pool.daemon, pool.mirrors, lambda: pool.changed(notes.vm))
        self._serving = notes.generation  # the generation to export again if the storage daemon restarts
        self._opened_ns = 0
        self._closed = 0
        self._closed_ns = 0
        self._progress = ""
        self._problem = ""
        self._problem_of = 0
        self._retry_at = 0.0
        self._snapshot: DiskSnapshot | None = None
        self._making: asyncio.Task[None] | None = None

    def state(self) -> DiskState:
        """Return the state on which `steps.next_step` decides."""
        return DiskState(
            exists=self._path.exists(),
            generation=self._files.notes.generation,
            open=frozenset(self._pool.daemon.exports.get(self.name, ())),
            lost_generation=self._lost_generation(),
            opened_ns=self._opened_ns,
            closed=self._closed,
            closed_ns=self._closed_ns,
            progress=self._progress,
            problem=self._problem if time.monotonic() < self._retry_at else "",
            problem_of=self._problem_of,
        )

    def _lost_generation(self) -> int:
        boot, generation = self._files.notes.unflushed or (_BOOT_ID, 0)
        return 0 if boot == _BOOT_ID and not self.copy.lost_writes else generation

    async def flush(self) -> None:
        """Sync the disk after its last write, so that its guest need not restart if this machine reboots.

        Raises ``OSError``.
        """
        await self.copy.flush()
        if self._files.notes.unflushed and not self._lost_generation() and self._path.exists():
            await asyncio.to_thread(sync_file, self._path)
            await self._files.note(unflushed=None)

    async def do(self, step: Step, generation: int) -> None:
        """Execute a step for the owner's ``generation``. A failure is recorded, and the step is retried later."""
        try:
            if self._snapshot is not None and not isinstance(step, steps.Note | Share):
                await self._snapshot.end()
            match step:
                case steps.Note(seen):
                    await self._files.note(generation=seen)
                case steps.Close(generations, rest):
                    await self._close(generations)
                    if rest:  # Otherwise the daemon would sync, and block all other disks meanwhile.
                        await asyncio.to_thread(sync_file, self._path)
                        await self._release()
                case steps.Make(image, size_bytes):
                    self._making = asyncio.create_task(self._make(image, size_bytes, generation))
                    await asyncio.wait({self._making}, timeout=_QUICK_S)
                case steps.Open(wanted):
                    await self._open(wanted)
                case steps.Remove():
                    await self._remove()
                case Adopt():
                    await self.copy.do(step)
                    self._closed, self._closed_ns = step.generation, time.time_ns()
                case steps.Write() | Commit():
                    raise AssertionError("records are written by the server")
                case _:
                    await self.copy.do(step)
        except (PlasmaError, OSError) as error:
            self._failed(error, generation)

    async def reopen(self) -> None:
        """Reopen the export after a restart, so that the guest resumes even if the store is unreachable.

        This is safe because only this server could have published a higher generation than the recorded one. A disk
        that another server may have taken over stays closed until the store has been read.
        """
        async with self.lock:
            # Otherwise a newer generation is being fenced.
            was_open = self._serving == self._files.notes.generation > 0
            if (
                was_open
                and not self.copy.shared
                and not self._lost_generation()
                and self._path.exists()
                and not self._pool.daemon.exports.get(self.name)
            ):
                try:
                    await self._open(self._serving)
                except (DaemonError, OSError) as error:
                    log.warning("cannot reopen the NBD export of a disk", disk=self.name, problem=str(error))

    async def copy_to(self, target: Path, alive: Callable[[], Awaitable[None]]) -> bool:
        """Write a point-in-time copy to a new qcow2 file, and return False if that is not possible now.

        Raises `DaemonError` and `OSError`.
        """
        if not self._path.exists():
            return False
        snapshot = DiskSnapshot(self._pool.daemon, self._path, target)
        await asyncio.to_thread(sync_file, self._path)
        try:
            async with self.lock:
                if self._is_being_copied():
                    return False
                self._snapshot = snapshot
                await snapshot.begin(self.name)
            await snapshot.copied(alive)
        finally:
            async with self.lock:
                whole = await snapshot.end()
                self._snapshot = None if self._snapshot is snapshot else self._snapshot
        return whole

    def _is_being_copied(self) -> bool:
        return self._snapshot is not None or self._pool.mirrors.get(self.name) is not None

    async def leave(self) -> None:
        """Cancel the creation of the disk, if it is in progress."""
        if self._making is not None:
            await cancel_all(self._making)

    def _failed(self, error: Exception, generation: int) -> None:
        before = self._problem, self._problem_of
        self._problem = f"the pool's disk: {error.strerror}" if isinstance(error, OSError) else str(error)
        self._problem_of = generation
        self._retry_at = time.monotonic() + RETRY_S
        if before != (self._problem, generation):  # Log it once, not on every retry.
            log.warning("cannot serve a disk", disk=self.name, generation=generation, problem=self._problem)

    async def _open(self, generation: int) -> None:
        assert generation == self._files.notes.generation, "an export is opened for the highest generation only"
        self._serving = generation
        self.copy.lost_writes = False  # this guest starts from what the file holds now
        # A shared directory is write-through, because another server may take it over.
        shared = self._pool.files.shared
        await self._files.note(unflushed=None if shared else (_BOOT_ID, generation))
        export = export_name(self._vm, self._uuid, generation)
        deadline = time.monotonic() + _DAEMON_S
        while True:
            try:
                async with asyncio.timeout(_DAEMON_S):
                    await self._pool.daemon.ready.wait()
            except TimeoutError:
                raise DaemonError("the storage daemon is not running") from None
            try:
                await self._pool.daemon.open(self.name, generation, export, self._path, write_through=shared)
                break
            except Ended:
                if time.monotonic() > deadline:
                    raise
        self._opened_ns = time.time_ns()
        self._problem = ""

    async def _close(self, generations: frozenset[int]) -> None:
        """Close these exports, and kill the storage daemon if they cannot be closed otherwise."""
        daemon = self._pool.daemon
        self._serving = 0
        try:
            for generation in generations:
                await daemon.close(self.name, generation)
        except DaemonError as error:
            if self.copy.stalled:
                return  # A write is waiting for the secondary replica, which must be dropped first.
            if generations & daemon.exports.get(self.name, {}).keys():
                log.warning(
                    "cannot close an NBD export; killing the storage daemon", disk=self.name, problem=str(error)
                )
                await daemon.kill()
        assert not generations & daemon.exports.get(self.name, {}).keys()
        self._closed, self._closed_ns = max(generations), time.time_ns()

    async def _make(self, image: str, size_bytes: int, generation: int) -> None:
        self._set_progress(f"creating the disk from the image {image}")
        files = self._pool.files
        try:
            await make_disk(
                self._pool.qemu,
                files.images,
                image,
                size_bytes,
                self._path,
                progress=self._set_progress,
                lock=files.lock,
            )
            await asyncio.to_thread(files.sync)
        except (PlasmaError, OSError) as error:
            self._failed(error, generation)
        finally:
            self._making = None
            self._set_progress("")

    def _set_progress(self, progress: str) -> None:
        if progress != self._progress:
            self._progress = progress
            self._pool.changed(self._vm)

    async def _release(self) -> None:
        self._pool.mirrors.forget_changes(self.name)
        await self._pool.daemon.release(self.name)

    async def _remove(self) -> None:
        await self.leave()
        if self._path.exists():
            os.truncate(self._path, 0)  # Discard dirty pages, so that they are not written first.
        await self._release()
        await self._files.remove()
        log.info("deleted a disk", disk=self.name)
