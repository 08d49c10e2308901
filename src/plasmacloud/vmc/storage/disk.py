"""One disk of the pool: its state, and how the steps that concern it are done."""

import asyncio
import os
import time
from collections.abc import Awaitable, Callable
from pathlib import Path

from plasmacloud.base.errors import PlasmaError
from plasmacloud.base.logging import get_logger
from plasmacloud.vmc.host.qemu.accelerator import boot_id
from plasmacloud.vmc.model.records import export_name
from plasmacloud.vmc.qemu_programs import Qemu
from plasmacloud.vmc.storage import steps
from plasmacloud.vmc.storage.daemon import DaemonError, Ended, StorageDaemon
from plasmacloud.vmc.storage.directory import DiskFiles, Disks, Notes, sync_file
from plasmacloud.vmc.storage.images.provisioning import make_disk
from plasmacloud.vmc.storage.replication.mirrors import Mirrors
from plasmacloud.vmc.storage.replication.replica import Copy
from plasmacloud.vmc.storage.replication.steps import Adopt, Commit, Share, Step
from plasmacloud.vmc.storage.snapshot import DiskSnapshot
from plasmacloud.vmc.storage.steps import DiskState

RETRY_S = 2.0
"""After a step that failed."""
_QUICK_S = 0.5
"""A disk that is made within this time is ready before anybody has read how far it is."""
_DAEMON_S = 5.0
_BOOT_ID = boot_id()

log = get_logger("pool")


class Pool:
    """What the disks of a pool share. ``changed`` is told the VM whose disk may have something to do."""

    def __init__(self, files: Disks, qemu: Qemu, daemon: StorageDaemon, changed: Callable[[str], None]) -> None:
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

    def __init__(self, pool: Pool, notes: Notes) -> None:
        self.lock = asyncio.Lock()
        self._files = DiskFiles(pool.files, notes)
        self.name = self._files.name
        self._path = self._files.path
        self._vm = notes.vm
        self._uuid = notes.uuid
        self._pool = pool
        self.copy = Copy(self._files, pool.daemon, pool.mirrors, lambda: pool.changed(notes.vm))
        self._serving = notes.generation  # has an export, or would have one if the storage daemon had not ended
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
        """As `steps` wants it."""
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
        """When nobody writes any more: its guest may go on after a restart of this machine. Raises ``OSError``."""
        await self.copy.flush()
        if self._files.notes.unflushed and not self._lost_generation() and self._path.exists():
            await asyncio.to_thread(sync_file, self._path)
            await self._files.note(unflushed=None)

    async def do(self, step: Step, generation: int) -> None:
        """Do a step for the owner's ``generation``; what fails is noted, and tried again later."""
        try:
            if self._snapshot is not None and not isinstance(step, steps.Note | Share):
                await self._snapshot.end()
            match step:
                case steps.Note(seen):
                    await self._files.note(generation=seen)
                case steps.Close(generations, rest):
                    await self._close(generations)
                    if rest:  # else the daemon would sync, and serve nobody meanwhile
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
        """After a restart: the guest goes on at once, also when the store cannot be reached.

        Nobody was told of a higher generation than the noted one, because only this server could have told it. Where
        another one could, the store is asked first.
        """
        async with self.lock:
            was_open = self._serving == self._files.notes.generation > 0  # else a newer one is on its way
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
                    log.warning("an export was not opened again", disk=self.name, problem=str(error))

    async def copy_to(self, target: Path, alive: Callable[[], Awaitable[None]]) -> bool:
        """As it is now, into a new qcow2 file. False: not now. Raises `DaemonError` and `OSError`."""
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
        """Give up what is under way."""
        if self._making is not None:
            self._making.cancel()
            await asyncio.gather(self._making, return_exceptions=True)

    def _failed(self, error: Exception, generation: int) -> None:
        before = self._problem, self._problem_of
        self._problem = f"the pool's disk: {error.strerror}" if isinstance(error, OSError) else str(error)
        self._problem_of = generation
        self._retry_at = time.monotonic() + RETRY_S
        if before != (self._problem, generation):  # once, not with each attempt
            log.warning("a disk is not served", disk=self.name, generation=generation, problem=self._problem)

    async def _open(self, generation: int) -> None:
        assert generation == self._files.notes.generation, "an export is opened for the highest generation only"
        self._serving = generation
        self.copy.lost_writes = False  # this guest starts from what the file holds now
        shared = self._pool.files.shared  # there nothing stays in memory: guests go on with another machine
        await self._files.note(unflushed=None if shared else (_BOOT_ID, generation))
        export = export_name(self._vm, self._uuid, generation)
        deadline = time.monotonic() + _DAEMON_S
        while True:
            try:
                async with asyncio.timeout(_DAEMON_S):
                    await self._pool.daemon.ready.wait()
            except TimeoutError:
                raise DaemonError("the storage daemon does not run") from None
            try:
                await self._pool.daemon.open(self.name, generation, export, self._path, write_through=shared)
                break
            except Ended:
                if time.monotonic() > deadline:
                    raise
        self._opened_ns = time.time_ns()
        self._problem = ""

    async def _close(self, generations: frozenset[int]) -> None:
        """End these exports, if need be together with the process that serves them."""
        daemon = self._pool.daemon
        self._serving = 0
        try:
            for generation in generations:
                await daemon.close(self.name, generation)
        except DaemonError as error:
            if self.copy.stalled:
                return  # a write waits for the second copy: that has to be settled first
            if generations & daemon.exports.get(self.name, {}).keys():
                log.warning("an export does not end; ending the storage daemon", disk=self.name, problem=str(error))
                await daemon.kill()
        assert not generations & daemon.exports.get(self.name, {}).keys()
        self._closed, self._closed_ns = max(generations), time.time_ns()

    async def _make(self, image: str, size_bytes: int, generation: int) -> None:
        self._tell(f"the disk is being made from the image {image}")
        files = self._pool.files
        try:
            await make_disk(
                self._pool.qemu, files.images, image, size_bytes, self._path, progress=self._tell, lock=files.lock
            )
            await asyncio.to_thread(files.sync)
        except (PlasmaError, OSError) as error:
            self._failed(error, generation)
        finally:
            self._making = None
            self._tell("")

    def _tell(self, progress: str) -> None:
        if progress != self._progress:
            self._progress = progress
            self._pool.changed(self._vm)

    async def _release(self) -> None:
        self._pool.mirrors.forget_changes(self.name)
        await self._pool.daemon.release(self.name)

    async def _remove(self) -> None:
        await self.leave()
        if self._path.exists():
            os.truncate(self._path, 0)  # nobody has to write what is still in memory
        await self._release()
        await self._files.remove()
        log.info("a disk is removed", disk=self.name)
