"""The two ends of a second copy, for one disk: the mirror to another server, or the way for another server's writes."""

import asyncio
import time
from collections.abc import Callable
from pathlib import Path

from plasmacloud.base.errors import PlasmaError
from plasmacloud.base.logging import get_logger
from plasmacloud.vmc.host.accelerator import boot_id
from plasmacloud.vmc.pool.copy_steps import (
    Adopt,
    Attach,
    CloseIncoming,
    CopyState,
    Detach,
    Finish,
    GiveUp,
    MirrorState,
    OpenIncoming,
    Share,
)
from plasmacloud.vmc.pool.daemon import StorageDaemon
from plasmacloud.vmc.pool.disks import DiskFiles, sync_file
from plasmacloud.vmc.pool.mirrors import Mirrors
from plasmacloud.vmc.pool.nbd import describe
from plasmacloud.vmc.records import Copies, copy_name

_RETRY_S = 0.2
"""The other server opens the way for a copy as soon as it has seen the record."""
_OPEN_S = 3.0
_PAUSE_S = 1.0
_LONGEST_PAUSE_S = 60.0
_BOOT_ID = boot_id()
_AFTER = "after "
"""How a server says that its copy is as it was after that epoch."""

log = get_logger("pool")

CopyStep = OpenIncoming | CloseIncoming | Adopt | Share | Attach | Finish | Detach | GiveUp


class Copy:
    """``changed`` is called when there may be something to do."""

    def __init__(self, files: DiskFiles, daemon: StorageDaemon, mirrors: Mirrors, changed: Callable[[], None]) -> None:
        self._files = files
        self._daemon = daemon
        self._mirrors = mirrors
        self._changed = changed
        self._shared = files.notes.shared
        self._fresh = 0
        self._fresh_until = 0.0
        self._again_at = 0.0
        self._problem = ""  # of the last step, as logged

    @property
    def shared(self) -> bool:
        """Another server may have the disk: nothing is opened before the store was asked."""
        return self._shared

    @property
    def stalled(self) -> bool:
        """Writes wait for another server that does not answer."""
        mirror = self._mirrors.get(self._files.name)
        return mirror is not None and mirror.state is MirrorState.BROKEN

    def state(self) -> CopyState:
        """As `copy_steps` wants it."""
        notes, path = self._files.notes, self._files.path
        mirror = self._mirrors.get(self._files.name)
        return CopyState(
            size_bytes=path.stat().st_size if path.exists() else 0,
            incoming=frozenset(self._daemon.incoming.get(self._files.name, ())),
            epoch=notes.epoch,
            copied=notes.copied,
            intact=notes.boot_id in ("", _BOOT_ID),
            shared=self._shared,
            noted_shared=notes.shared,
            mirror=MirrorState.NONE if mirror is None else mirror.state,
            mirror_epoch=0 if mirror is None else mirror.epoch,
            fresh=self._fresh,
            pausing=time.monotonic() < self._again_at,
        )

    def committed(self, copies: Copies, *, mine: bool) -> None:
        """This server has written the record; only what is known to be written counts. ``mine``: it has the disk."""
        if mine and not copies.in_sync:
            self._shared = False
            self._mirrors.begun(self._files.name, copies.epoch)
            self._fresh, self._fresh_until = copies.epoch, time.monotonic() + _OPEN_S

    async def flush(self, *, last: bool = False) -> None:
        """Bring a copy of another server's disk to the medium. Raises ``OSError``.

        ``last``: nothing comes any more, so it survives a restart of the machine.
        """
        if self._files.notes.copied and self._files.notes.boot_id and self._files.path.exists():
            await asyncio.to_thread(sync_file, self._files.path)
            if last and self._files.notes.boot_id == _BOOT_ID:
                await self._files.note(boot_id="")

    async def do(self, step: CopyStep) -> None:
        """Do a step. What fails is tried again later; the storage daemon is ended where that must not wait."""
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
                case Adopt(epochs, now):
                    for epoch in epochs:
                        await self._daemon.close_incoming(disk, epoch)
                    await asyncio.to_thread(sync_file, self._files.path)
                    await self._files.note(epoch=now, boot_id="", copied=False)
                case Finish():
                    await self._mirrors.finish(disk)
                case Detach():
                    await self._mirrors.detach(disk)
                    self._pause(min(_PAUSE_S * 2 ** self._mirrors.failures(disk), _LONGEST_PAUSE_S))
                    log.info("a disk has no second copy now", disk=disk)
                case GiveUp(generations):
                    await self._give_up(generations)
            self._problem = ""
        except (PlasmaError, OSError) as error:
            self._pause(_PAUSE_S)
            if str(error) != self._problem:
                self._problem = str(error)
                log.warning("a step for a second copy failed", disk=disk, step=type(step).__name__, problem=str(error))
            if isinstance(step, CloseIncoming | Adopt | Detach | GiveUp) and self._daemon.pid == process:
                await self._daemon.kill()

    async def _open_incoming(self, epoch: int, size_bytes: int) -> None:
        notes, path = self._files.notes, self._files.path
        kept = notes.copied and notes.boot_id in ("", _BOOT_ID) and path.exists()
        await self._files.note(epoch=epoch, boot_id=_BOOT_ID, copied=True, shared=True, unflushed=None)
        self._shared = True
        self._mirrors.forget_changes(self._files.name)
        await asyncio.to_thread(_make_room, path, size_bytes)
        about = f"{_AFTER}{notes.epoch}" if kept else ""
        await self._daemon.open_incoming(self._files.name, epoch, copy_name(self._files.name, epoch), path, about)

    async def _attach(self, epoch: int, replica: str, address: str) -> None:
        disk = self._files.name
        export = copy_name(disk, epoch)
        about = await describe(address, export, self._daemon.tls)
        if about is None:  # not open yet: the storage daemon would wait for it, and nobody could open a disk
            if time.monotonic() > self._fresh_until:  # it was open perhaps, and never is again
                self._fresh = 0
            self._pause(_RETRY_S)
            return
        self._fresh = 0
        after = about.removeprefix(_AFTER)
        changes = after.isdecimal() and self._mirrors.knows_changes(disk, replica, int(after))
        if changes:
            await asyncio.to_thread(sync_file, self._files.path)  # else the daemon would, and serve nobody meanwhile
        log.info("copying a disk", disk=disk, server=replica, epoch=epoch, what="changes" if changes else "all of it")
        await self._mirrors.attach(
            disk, self._files.path, epoch=epoch, peer=replica, address=address, export=export, changes=changes
        )

    async def _give_up(self, generations: frozenset[int]) -> None:
        """Hosts are cut off first, so that nobody hears that a write is done which only this server has."""
        disk = self._files.name
        for generation in generations:
            await self._daemon.cut(disk, generation)
        await self._mirrors.detach(disk)
        for generation in generations:
            await self._daemon.close(disk, generation)
        log.warning("another server has taken this disk over", disk=disk)

    def _pause(self, seconds: float) -> None:
        self._again_at = time.monotonic() + seconds
        asyncio.get_running_loop().call_later(seconds + 0.01, self._changed)


def _make_room(path: Path, size_bytes: int) -> None:
    """Sparse; what an old copy has in it is written over."""
    with path.open("ab") as file:
        if file.tell() != size_bytes:
            file.truncate(size_bytes)
