"""A primary's connection to one secondary replica, for one epoch: its links, its resync, and its state.

A former primary that has crashed may hold writes that never reached this server, and cannot tell where. Finding them
takes a comparison of all its uncertain regions, so that comparison is *deferred*. The replica first gets every block
that guests have written or read since its last sync point. It then differs only by unacknowledged writes that no guest
has seen, like any secondary after a takeover, so it is in sync. `VolumeGroup.read_replicated` keeps that true.
"""

import asyncio
import contextlib
import functools
import time
from collections.abc import Callable, Iterable
from typing import Final

import msgspec

from plasmacloud.base.logging import get_logger
from plasmacloud.base.tasks import cancel_all
from plasmacloud.base.units import format_size
from plasmacloud.base.waiting import Polling
from plasmacloud.vmc.model.records import copy_name
from plasmacloud.vmc.model.site_roles import JOURNAL
from plasmacloud.vmc.model.storage_records import ROOT, ResyncProgress, volume_export_name
from plasmacloud.vmc.storage.builtin.decisions.state import Attach, MirrorState, MirrorView
from plasmacloud.vmc.storage.builtin.engine import queries
from plasmacloud.vmc.storage.builtin.engine.answer import NoSuchExport
from plasmacloud.vmc.storage.builtin.engine.closed_exports import EXPORT_POLL_S
from plasmacloud.vmc.storage.builtin.engine.group import VolumeGroup
from plasmacloud.vmc.storage.builtin.engine.link import Link, dial
from plasmacloud.vmc.storage.builtin.engine.pacing import Pacer, RateLimit
from plasmacloud.vmc.storage.builtin.engine.verdict import ChunkCopy
from plasmacloud.vmc.storage.builtin.engine.volume import Volume
from plasmacloud.vmc.storage.builtin.engine.volume_repair import share_findings
from plasmacloud.vmc.storage.builtin.files.provenance import Provenance
from plasmacloud.vmc.storage.builtin.replication.resync import PROGRESS_S, Progress, VolumeResync, finish
from plasmacloud.vmc.storage.builtin.replication.verification import mark_all
from plasmacloud.vmc.storage.builtin.replication.volume_walk import walk_volume
from plasmacloud.vmc.storage.shared.nbd import wire
from plasmacloud.vmc.storage.shared.tls import PoolTls, parse_server
from plasmacloud.vmc.storage.shared.workers import in_thread, spawn

_OPEN_S: Final = 3.0
"""How long the secondary may take to open its export, which it does as soon as it sees the record."""

log = get_logger("pool")


class MirrorStatus(msgspec.Struct, frozen=True, kw_only=True):
    """A copy of a `Mirror`'s state. Its times are monotonic, and so mean the same in all processes of a machine."""

    state: MirrorState
    is_strict: bool
    """Whether the secondary may be recorded as in sync."""
    created_at: float
    broken_at: float
    progress: ResyncProgress | None
    """The progress of a joining secondary's resync, once it has run for long enough to be published."""


class Mirror:
    """Keeps a secondary equal to ``group`` until `close`. ``changed`` is called whenever its state changes.

    ``synced`` returns the number of the disk's in-sync secondaries. ``sync_point`` records one, in a thread.
    ``has_unflushed`` says that a guest may rely on acknowledged writes that it has not flushed yet.
    """

    def __init__(
        self,
        disk: str,
        group: VolumeGroup,
        to: Attach,
        tls: PoolTls,
        limit: RateLimit,
        changed: Callable[[], None],
        synced: Callable[[], int] = int,
        sync_point: Callable[[Volume], object] = id,
        *,
        has_unflushed: bool = False,
    ) -> None:
        self._has_unflushed = has_unflushed
        self.to = to
        self.progress = Progress()
        self.created_at = time.monotonic()
        self.broken_at = 0.0
        self.resync_error = ""
        self.is_peers_fault = False
        """Whether the mirror broke although the peer was reachable, for example because its drive is full."""
        self._disk, self._group, self._tls, self._limit, self._changed = disk, group, tls, limit, changed
        self._synced, self._sync_point = synced, sync_point
        self.defers = False
        """Whether a comparison has been deferred, and has not ended."""
        self.is_recorded = to.in_sync
        """Whether this server has committed the secondary as in sync."""
        self.has_verified = False
        """Whether the secondary has been compared with all of the primary's unverified data."""
        self._fields = {"disk": disk, "server": to.replica, "epoch": to.epoch}
        self._loop = asyncio.get_running_loop()
        self._links: dict[Volume, Link] = {}
        self._strict = to.in_sync
        self._equal: set[Volume] | None = None  # the volumes of the last finished resync
        self._linked = False
        self._broken = False
        self._probing = False
        self._wake = asyncio.Event()
        self._task = asyncio.create_task(self._run())

    @property
    def state(self) -> MirrorState:
        if self._broken:
            return MirrorState.BROKEN
        if self._equal is not None and self._equal.issuperset(self._group.volumes.values()):
            return MirrorState.COPYING if self.defers and self.is_recorded else MirrorState.READY
        return MirrorState.COPYING if self._linked else MirrorState.CONNECTING

    def view(self) -> MirrorView:
        return MirrorView(self.to.epoch, self.state)

    def status(self) -> MirrorStatus:
        state = self.state
        is_joining = state is not MirrorState.READY and not self.is_recorded
        is_lengthy = state is MirrorState.COPYING and time.monotonic() > self.progress.began + PROGRESS_S
        return MirrorStatus(
            state=state,
            is_strict=self._strict,
            created_at=self.created_at,
            broken_at=self.broken_at,
            progress=self.progress.report(self.to.replica) if is_joining and is_lengthy else None,
        )

    def volumes_changed(self) -> None:
        """Replicate new volumes, and delete removed ones on the secondary."""
        self._wake.set()

    def oldest_s(self) -> float:
        """Return for how long the secondary has owed a reply."""
        return max((link.oldest_s() for link in self._links.values()), default=0.0)

    def probe(self) -> None:
        """Make the secondary sync, which shows whether its disk keeps up."""

        def flush(links: list[Link]) -> None:
            with contextlib.suppress(OSError):
                _flush(links)
            self._probing = False

        if not self._probing:
            self._probing, links = True, list(self._links.values())
            spawn(lambda: flush(links))

    def break_off(self, problem: str) -> None:
        """Stop waiting for the secondary. Requests that need it are held until `close`."""
        if not self._broken:
            self._broken = self.is_peers_fault = True
            self.broken_at = time.monotonic()
            self.resync_error = "" if self.is_recorded else problem
            what = "secondary replica failed" if self._strict else "replica resync failed; it will be retried"
            log.warning(what, disk=self._disk, server=self.to.replica, error=problem)
            self._task.cancel()
            for link in self._links.values():
                link.fail(problem)
            self._changed()

    def release(self, error: int) -> None:
        """Complete the requests that a broken mirror holds, and all later ones, with this errno or 0."""
        for link in self._links.values():
            link.release(error)

    async def close(self) -> None:
        """Remove the mirror. From now on, requests complete without this secondary, including those that are held."""
        self._broken = True
        for volume, link in self._links.items():
            self._group.unlink(volume, link)
        await cancel_all(self._task)

    async def _run(self) -> None:
        try:
            while True:
                self._wake.clear()
                await self._catch_up(dict(self._group.volumes))
                self._changed()
                await self._wake.wait()
        except OSError as error:
            self.break_off(str(error) or "timeout")
        except Exception as error:
            log.error("internal error in a resync", disk=self._disk, exc_info=error)
            self.break_off("internal error")

    async def _catch_up(self, volumes: dict[str, Volume]) -> None:
        for volume in self._links.keys() - set(volumes.values()):
            self._group.unlink(volume, self._links.pop(volume))
        new = {name: volume for name, volume in volumes.items() if volume not in self._links}
        for name, volume in new.items():
            await self._connect(name, volume)
        if self.to.in_sync and self._has_unflushed and not self._linked:
            await in_thread(_check_kept_power, self._links[volumes[ROOT]])
        self._linked = True
        self._changed()
        if self.to.in_sync and self._equal is None:
            await self._await_other_secondaries()
        self.progress = progress = Progress()
        may_defer = not self._strict and JOURNAL not in volumes  # The reads of a standby are not listed.
        survey = functools.partial(VolumeResync, self._group, limit=self._limit, progress=progress, may_defer=may_defer)
        resyncs = [await in_thread(survey, volume, self._links[volume]) for volume in new.values()]
        partial = [resync for resync in resyncs if resync.is_partial]
        self.defers = bool(partial)
        if new:
            log.info("starting a replica resync", **self._fields, what="whole disk" if progress.whole else "changes")
        for resync in resyncs:
            await in_thread(resync.run)
        await self._finish(volumes[ROOT], new.values(), partial)
        if partial:
            self._report("finished a replica resync")
            self._equal = set(volumes.values())
            self._changed()
            for resync in partial:
                await in_thread(resync.complete)
            await self._finish(volumes[ROOT], new.values(), [])
        for resync in resyncs:
            await in_thread(resync.pass_on_provenance)
        checkpoints_later = not (partial or progress.whole) and any(resync.is_scattered for resync in resyncs)
        if new:
            if not checkpoints_later:
                await in_thread(self._group.checkpoint)
            for volume in new.values():
                await in_thread(self._sync_point, volume)
            self._report("compared the rest of a former primary replica" if partial else "finished a replica resync")
        self._equal, self.defers = set(volumes.values()), any(map(self._has_other_provenance, volumes.values()))
        if checkpoints_later:
            self._changed()
            with contextlib.suppress(OSError):  # The replica has been told of a fault.
                await in_thread(self._group.checkpoint)
        for volume in filter(self._has_other_provenance, volumes.values()):
            self._changed()
            await self._verify(volume)
        self.defers, self.has_verified = False, True

    def _has_other_provenance(self, volume: Volume) -> bool:
        return self._links[volume].provenance != volume.damage.provenance

    async def _verify(self, volume: Volume) -> None:
        """Scrub a volume, so that the replicas with the best provenance repair the others, and then mark all alike."""
        pacer, region = Pacer(self._limit), 0
        links = [link for link in self._group.links(volume) if link.identical]
        while True:
            links = [link for link in links if not link.is_broken]
            best = Provenance(min([volume.damage.provenance, *(link.provenance for link in links)]))
            with contextlib.suppress(OSError):  # The fault of another replica must not cost this secondary.
                walk = walk_volume(self._group, volume, links, region)
                while step := await in_thread(next, walk, None):
                    region = step[0]
                    await in_thread(pacer.rest, step[1], yields=True)
                await in_thread(mark_all, self._group, volume, links, best)
                log.info("compared unverified data with another replica", **self._fields, checksums=best.name.lower())
                identical = [link for link in self._group.links(volume) if link.identical and not link.is_broken]
                if all(link in links or link.provenance == best for link in identical):
                    return
                links, region = identical, 0  # Another replica has joined meanwhile, and may have copied damage.
            await asyncio.sleep(_OPEN_S)

    async def _finish(self, root: Volume, new: Iterable[Volume], partial: list[VolumeResync]) -> None:
        message = wire.Finish(list(self._group.volumes), is_partial=bool(partial))
        await in_thread(finish, self._links[root], message, self.progress)
        for volume in new:
            await in_thread(share_findings, volume, self._links[volume])
        # From here on the secondary may be recorded as in sync. Earlier flushes are covered by the next one.
        self._strict = True
        for link in self._links.values():
            link.strict, link.identical = True, not partial
        await in_thread(self._group.barrier)
        for resync in partial:
            await in_thread(resync.cover_reads)
        await in_thread(_flush, list(self._links.values()))

    def _report(self, event: str) -> None:
        compared, sent = format_size(self.progress.done_bytes), format_size(self.progress.sent_bytes)
        log.info(
            event, **self._fields, compared=compared, sent=sent, s=round(time.monotonic() - self.progress.began, 2)
        )

    async def _await_other_secondaries(self) -> None:
        """Wait until all in-sync secondaries are linked, so that no resync overwrites the only intact block."""
        async for _ in Polling(3 * _OPEN_S, EXPORT_POLL_S):
            if all(len(self._group.links(volume)) >= self._synced() for volume in self._links):
                return

    def _link_broke(self, volume: Volume, problem: str) -> None:
        if volume in self._links:  # Otherwise the volume was removed.
            self.break_off(problem)

    async def _connect(self, name: str, volume: Volume) -> None:
        address, secure = parse_server(self.to.address)
        export = volume_export_name(copy_name(self._disk, self.to.epoch), name)
        deadline = time.monotonic() + _OPEN_S
        while True:
            try:
                channel = await in_thread(dial, address, export, self._tls.context() if secure else None)
                break
            except NoSuchExport:
                if time.monotonic() > deadline:
                    raise
                await asyncio.sleep(EXPORT_POLL_S)

        def broke(problem: str) -> None:
            with contextlib.suppress(RuntimeError):  # The event loop has ended.
                self._loop.call_soon_threadsafe(self._link_broke, volume, problem)

        link = self._links[volume] = Link(channel, broke, strict=self._strict)
        link.server = self.to.replica
        await in_thread(self._group.link, volume, link)


def _check_kept_power(link: Link) -> None:
    """Refuse a secondary that has lost unflushed writes, because it would confirm their flush before its resync."""
    if not queries.send(link, queries.ReadChunk(0, cached=True)).decode(ChunkCopy, 3 * _OPEN_S).is_current:
        raise ConnectionError("it may have lost power, and with it the unflushed writes")


def _flush(links: list[Link]) -> None:
    for answer in [link.ask(wire.FLUSH) for link in links]:
        answer.get()
