"""This server's replica of one disk. It executes the replication steps of a primary or a secondary."""

import asyncio
import re
import time
from collections.abc import Callable

from plasmacloud.base.boot_id import boot_id
from plasmacloud.base.errors import PlasmaError
from plasmacloud.base.logging import get_logger
from plasmacloud.vmc.model.records import Copies, copy_name
from plasmacloud.vmc.storage.daemon import StorageDaemon
from plasmacloud.vmc.storage.directory import DiskFiles, sync_file
from plasmacloud.vmc.storage.nbd import describe
from plasmacloud.vmc.storage.replication.mirrors import Mirrors
from plasmacloud.vmc.storage.replication.steps import (
    Adopt,
    Attach,
    CloseIncoming,
    Detach,
    MirrorState,
    OpenIncoming,
    ReplicaState,
    Share,
    StepDown,
)

_RETRY_S = 0.2
"""The retry interval while the secondary opens its export, which it does as soon as it sees the record."""
_OPEN_S = 3.0
_PAUSE_S = 1.0
_LONGEST_PAUSE_S = 60.0
_BOOT_ID = boot_id()
_KEPT = re.compile(r"after (\d+)(?: since (\d+))?")
"""The description of a secondary's export if it has kept its replica. See `Mirrors.knows_changes` for the epochs."""

log = get_logger("pool")

ReplicaStep = OpenIncoming | CloseIncoming | Adopt | Share | Attach | Detach | StepDown


class Replica:
    """The local replica of a disk. ``changed`` is called when it may need another step."""

    def __init__(self, files: DiskFiles, daemon: StorageDaemon, mirrors: Mirrors, changed: Callable[[], None]) -> None:
        self._files = files
        self._daemon = daemon
        self._mirrors = mirrors
        self._changed = changed
        self._shared = files.notes.shared
        self._failed = files.notes.failed
        self._noting: set[asyncio.Task[None]] = set()
        self.lost_writes = False
        """A sync of the primary replica has failed, so writes that a guest has not flushed may be gone."""
        self._fresh = 0
        self._fresh_until = 0.0
        self._again_at = 0.0
        self._problem = ""  # the last logged error

    @property
    def shared(self) -> bool:
        """Whether another server may have taken over, so that the store must be read before an export is opened."""
        return self._shared

    @property
    def stalled(self) -> bool:
        """Whether writes are waiting for an unresponsive secondary."""
        mirror = self._mirrors.get(self._files.name)
        return mirror is not None and mirror.state is MirrorState.BROKEN

    def state(self) -> ReplicaState:
        """Return the state on which `steps.next_step` decides."""
        notes, path = self._files.notes, self._files.path
        mirror = self._mirrors.get(self._files.name)
        return ReplicaState(
            size_bytes=path.stat().st_size if path.exists() else 0,
            incoming=frozenset(self._daemon.incoming.get(self._files.name, ())),
            epoch=notes.epoch,
            copied=notes.copied,
            intact=notes.boot_id in ("", _BOOT_ID),
            failed=self._failed,
            shared=self._shared,
            noted_shared=notes.shared,
            mirror=MirrorState.NONE if mirror is None else mirror.state,
            mirror_epoch=0 if mirror is None else mirror.epoch,
            fresh=self._fresh,
            pausing=time.monotonic() < self._again_at,
        )

    def committed(self, copies: Copies, *, mine: bool) -> None:
        """Record that this server's write of ``copies`` is confirmed. ``mine`` means that it is the primary."""
        if mine and not copies.in_sync:
            self._shared = False
            self._mirrors.begun(self._files.name, copies.epoch)
            self._fresh, self._fresh_until = copies.epoch, time.monotonic() + _OPEN_S

    async def flush(self) -> None:
        """Sync a secondary replica, so that a takeover has little left to sync. A failure marks it as failed."""
        if self._files.notes.copied and self._files.notes.boot_id and self._files.path.exists():
            try:
                await asyncio.to_thread(sync_file, self._files.path)
            except FileNotFoundError:
                pass  # the VM was deleted meanwhile
            except OSError as error:
                self.fail(f"sync: {error.strerror}")

    def fail(self, error: str, *, lost_writes: bool = False) -> None:
        """Mark the local file as failed.

        With ``lost_writes``, a running guest must be restarted before it uses the file.
        """
        if not self._failed:
            log.error("the local replica of a disk has failed", disk=self._files.name, error=error)
        elif not lost_writes or self.lost_writes:
            return
        self._failed = True
        self.lost_writes |= lost_writes
        task = asyncio.create_task(self._note_failure())
        self._noting.add(task)
        task.add_done_callback(self._noting.discard)
        self._changed()

    async def _note_failure(self) -> None:
        unflushed = self._files.notes.unflushed
        lost = {"unflushed": ("", unflushed[1])} if self.lost_writes and unflushed else {}  # as after a power cut
        try:
            await self._files.note(failed=True, **lost)
        except OSError as error:
            log.error("the failure of a replica cannot be recorded beside it", disk=self._files.name, error=str(error))

    async def do(self, step: ReplicaStep) -> None:
        """Execute a step. A failed step is retried, and the storage daemon is killed if fencing depends on the step."""
        disk, process = self._files.name, self._daemon.pid
        try:
            match step:
                case Share(shared):
                    await self._files.note(shared=shared)
                    self._shared = shared
                case OpenIncoming(epoch, size_bytes):
                    await self._open_incoming(epoch, size_bytes)
                case Attach(epoch, replica, address):
                    await self._attach(epoch, replica, address)
                case CloseIncoming(epochs):
                    for epoch in epochs:
                        await self._daemon.close_incoming(disk, epoch)
                case Adopt():
                    await self._adopt(step)
                case Detach():
                    await self._detach()
                    self._pause(min(_PAUSE_S * 2 ** self._mirrors.failures(disk), _LONGEST_PAUSE_S))
                    log.info("removed the secondary replica; the disk has one replica", disk=disk)
                case StepDown(generations):
                    await self._give_up(generations)
            self._problem = ""
        except (PlasmaError, OSError) as error:
            self._pause(_PAUSE_S)
            if str(error) != self._problem:
                self._problem = str(error)
                log.warning(
                    "a replication step failed; retrying", disk=disk, step=type(step).__name__, problem=str(error)
                )
            if isinstance(step, CloseIncoming | Adopt | Detach | StepDown) and self._daemon.pid == process:
                await self._daemon.kill()

    async def _check_secondary(self) -> None:
        """Sync the replica, and mark it as failed if that or any earlier sync has failed."""
        await self.flush()
        if await self._daemon.has_lost_writes(self._files.name):
            self.fail("a sync has failed in the storage daemon")

    async def _adopt(self, step: Adopt) -> None:
        for epoch in step.epochs:
            await self._daemon.close_incoming(self._files.name, epoch)
        await self._check_secondary()
        if not self._files.path.exists():
            self.fail("its file is gone")
        if self._failed:
            self._changed()  # the disk is handed back, or waits for the operator
            return
        unflushed = (self._files.notes.boot_id, step.lost_generation) if step.lost_generation else None
        await self._files.note(epoch=step.epoch, boot_id="", copied=False, unflushed=unflushed)

    async def _open_incoming(self, epoch: int, size_bytes: int) -> None:
        disk, path = self._files.name, self._files.path
        await self._check_secondary()
        await asyncio.gather(*self._noting)
        notes = self._files.notes
        kept = notes.copied and not self._failed and notes.boot_id in ("", _BOOT_ID) and path.exists()
        if self._failed:
            await self._daemon.release(disk)  # QEMU fails every flush until the file is opened again
        since = notes.since if kept else epoch
        await self._files.note(
            epoch=epoch, boot_id=_BOOT_ID, copied=True, shared=True, unflushed=None, failed=False, since=since
        )
        self._shared, self._failed, self.lost_writes = True, False, False
        self._mirrors.forget_changes(disk)
        await self._files.create(size_bytes)
        about = f"after {notes.epoch} since {since}" if kept else ""
        await self._daemon.open_incoming(disk, epoch, copy_name(disk, epoch), path, about)

    async def _attach(self, epoch: int, replica: str, address: str) -> None:
        disk = self._files.name
        export = copy_name(disk, epoch)
        about = await describe(address, export, self._daemon.tls)
        if about is None:  # Not open yet. The daemon would wait for it, and block all other disks.
            if time.monotonic() > self._fresh_until:  # It may have been opened and closed permanently.
                self._fresh = 0
            self._pause(_RETRY_S)
            return
        self._fresh = 0
        kept = _KEPT.fullmatch(about)
        changes = kept is not None and self._mirrors.knows_changes(disk, replica, int(kept[1]), int(kept[2] or 0))
        log.info(
            "starting a replica resync",
            disk=disk,
            server=replica,
            epoch=epoch,
            what="changes" if changes else "whole disk",
        )
        await self._mirrors.attach(
            disk, self._files.path, epoch=epoch, peer=replica, address=address, export=export, changes=changes
        )

    async def _give_up(self, generations: frozenset[int]) -> None:
        """Step down as primary.

        Hosts are disconnected first, so that no write that only this server has is acknowledged.
        """
        disk = self._files.name
        for generation in generations:
            await self._daemon.cut(disk, generation)
        await self._mirrors.interrupt(disk)
        for generation in generations:
            await self._daemon.close(disk, generation)
        await self._detach()
        log.warning("another server has taken over as the primary of this disk", disk=disk)

    async def _detach(self) -> None:
        try:
            # Otherwise the daemon would sync, and block meanwhile.
            await asyncio.to_thread(sync_file, self._files.path)
        except FileNotFoundError:
            pass  # the disk is being handed over because its file is gone
        except OSError as error:
            self.fail(f"sync: {error.strerror}", lost_writes=True)
        await self._mirrors.detach(self._files.name)

    def _pause(self, seconds: float) -> None:
        self._again_at = time.monotonic() + seconds
        asyncio.get_running_loop().call_later(seconds + 0.01, self._changed)
