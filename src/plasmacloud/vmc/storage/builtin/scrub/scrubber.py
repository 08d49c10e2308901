"""Runs a storage server's scrubs, on request and on a schedule, and reports their progress and results.

A server scrubs its own snapshots and images, and all in-sync replicas of the disks whose primary it is. If a
disk gets another primary meanwhile, this server continues its scrub through the new primary.

A drive is therefore also read by the scrubs of other servers. A request does not restart a scrub that is in progress.
"""

import asyncio
import contextlib
import copy
import time
from collections.abc import AsyncGenerator, Mapping
from pathlib import Path
from typing import Final

import msgspec

from plasmacloud.base.files.durable_file import write_durably
from plasmacloud.base.logging import get_logger
from plasmacloud.base.tasks import cancel_all, run_until_first_ends
from plasmacloud.base.units import format_size
from plasmacloud.base.waiting import until_tick_s
from plasmacloud.client import Client, ClientError
from plasmacloud.vmc.model.bad_blocks import UNVERIFIED_ADVICE
from plasmacloud.vmc.model.records import COPIES, decode_record
from plasmacloud.vmc.model.replica_status import read_replica_status
from plasmacloud.vmc.model.scrubs import (
    SCRUB_REQUESTS,
    DataDamage,
    Problem,
    ScrubRequest,
    ScrubRun,
    ScrubStatus,
    ScrubSubject,
    WalkProgress,
)
from plasmacloud.vmc.model.snapshots import SNAPSHOTS, decode_snapshots
from plasmacloud.vmc.model.storage_records import ROOT, Copies, DiskServer
from plasmacloud.vmc.storage.builtin.disk.disk_handle import DiskHandle
from plasmacloud.vmc.storage.builtin.disk.pool import Pool
from plasmacloud.vmc.storage.builtin.engine.pacing import pause_s
from plasmacloud.vmc.storage.builtin.files.directory import read_json
from plasmacloud.vmc.storage.builtin.images.peers import Peers
from plasmacloud.vmc.storage.builtin.scrub import bad_blocks, disk_scrub, origins
from plasmacloud.vmc.storage.builtin.scrub.disk_scrub import follow_walk
from plasmacloud.vmc.storage.builtin.scrub.offers import Offers, use_offer
from plasmacloud.vmc.storage.builtin.scrub.state import ScrubState
from plasmacloud.vmc.storage.builtin.scrub.walks import walk_file
from plasmacloud.vmc.storage.builtin.settings import LOOK_S, PoolSettings
from plasmacloud.vmc.storage.shared.chunks import CHUNK_BYTES
from plasmacloud.vmc.storage.shared.disks.record_view import decoded
from plasmacloud.vmc.storage.shared.images.connection import Connection
from plasmacloud.vmc.storage.shared.images.protocol import (
    Answer,
    DiskNotHere,
    ImageRefused,
    IntegrityRequest,
    ListBadBlocks,
    OfferReplica,
    ScrubVolume,
)
from plasmacloud.vmc.storage.shared.images.session import Session
from plasmacloud.vmc.storage.shared.images.volume_io import CopyProgress
from plasmacloud.vmc.storage.shared.workers import in_thread

_PROGRESS_S: Final = 3.0
_SAVE_S: Final = 10.0
_SETTLE_S: Final = 30.0
"""How long to wait for a disk's secondaries to be connected, as after a restart."""
_MAX_REPORTED: Final = 50

log = get_logger("pool")


class Scrubber:
    """The scrubs of ``server``. ``disks`` is by name."""

    def __init__(
        self, client: Client, server: DiskServer, pool: Pool, disks: Mapping[str, DiskHandle], settings: PoolSettings
    ) -> None:
        self._peers = Peers(client, server.pool, server.name, pool.tls)
        self.origins = origins.OriginRepairs(client, server, disks, pool.stored, self._peers)
        self.offers = Offers(server.name, self._peers)
        self._client = client
        self._server = server
        self._disks = disks
        self._stored = pool.stored
        self._settings = settings
        self._path = pool.files.directory / "scrub.json"
        self._state = read_json(self._path, ScrubState) or ScrubState()
        self._task: asyncio.Task[None] | None = None
        self._labels: dict[ScrubSubject, str] = {}
        self._saved_at = 0.0
        self._progress: ScrubRun | None = None
        self._progress_at = 0.0
        for each in self._state.damage:  # Clones must not use these files unread.
            if each.subject.kind != "disk" and each.problem is not Problem.TRUNCATED:
                self._stored.damage_of(each.subject).record_state(each.offset // CHUNK_BYTES, each.problem)

    def status(self) -> ScrubStatus:
        """Return what to publish. The progress changes only now and then, because many processes watch the record."""
        state = self._state
        if state.running is None or self._progress is None or time.monotonic() >= self._progress_at + _PROGRESS_S:
            self._progress, self._progress_at = copy.copy(state.running), time.monotonic()
        current = [each.summary(subject) for subject, each in self._stored.damage.copy().items()]
        current += [each for disk in self._disks.values() for each in disk.damage()]
        primaries = {
            name for name, disk in self._disks.items() if state.damage and not disk.file_status().metadata.copied
        }
        saved = [each for each in state.damage if each.subject.kind != "disk" or each.subject.name in primaries]
        damage = {each.subject: each for each in sorted(filter(None, (*saved, *current)), key=lambda it: it.chunks)}
        return ScrubStatus(
            request=state.request,
            running=self._progress,
            last=state.last,
            cancelled=state.cancelled,
            damage=tuple(
                msgspec.structs.replace(damage[subject], label=self._labels.get(subject, ""))
                for subject in sorted(damage)[:_MAX_REPORTED]
            ),
        )

    async def run(self) -> None:
        """Run requested and scheduled scrubs until cancelled."""
        try:
            await self._save()
            await run_until_first_ends(self._follow_requests(), self._repair_copies())
        finally:
            await self._interrupt()

    async def answer(self, request: IntegrityRequest, session: Session) -> Answer:
        """Answer a request about a disk whose primary this server is. Raises `PlasmaError` and ``OSError``."""
        copies = await self._find_disk(ScrubSubject("disk", request.disk))
        if copies.server != self._server.name or request.disk not in self._disks:
            raise DiskNotHere
        if isinstance(request, ScrubVolume):
            subject = ScrubSubject("disk", request.disk, request.volume)
            async with contextlib.aclosing(self._volume_steps(subject, request.region)) as steps:
                async for step in steps:
                    await session.respond(Answer(step=step._replace(damage=None)))  # This server reports the damage.
                    await session.receive(ScrubVolume)
            return Answer()
        if isinstance(request, ListBadBlocks) and request.lacking:
            return Answer(originals=await self._disks[request.disk].run(origins.find_originals, request))
        if isinstance(request, OfferReplica):
            await use_offer(self._disks[request.disk], copies, request.server, session)
        choice = None if isinstance(request, OfferReplica) else request.resolution
        work = self._disks[request.disk].run(bad_blocks.examine, copies, choice)
        report, damage = await session.reporting(work, CopyProgress())
        self._state.damage = [
            each for each in self._state.damage if (each.subject.kind, each.subject.name) != ("disk", request.disk)
        ] + damage
        await self._save()
        return Answer(bad_blocks=report)

    async def _repair_copies(self) -> None:
        while True:
            await asyncio.sleep(_SETTLE_S)
            for subject in await self.origins.repair():
                self._set_damage(subject, None)

    async def _follow_requests(self) -> None:
        while True:
            with contextlib.suppress(ClientError):  # The storage server logs that the store is unreachable.
                async with self._client.mirror([SCRUB_REQUESTS]) as mirror:
                    while True:
                        revision = mirror.revision
                        await self._decide(decoded(mirror.view.get(SCRUB_REQUESTS + self._server.pool), ScrubRequest))
                        await self._label_damage()
                        await mirror.changed(revision, until_tick_s(LOOK_S))
            await asyncio.sleep(LOOK_S)

    async def _decide(self, request: ScrubRequest | None) -> None:
        state = self._state
        if request is not None and request.id != state.request:
            if request.cancel:
                await self._interrupt()
                state.end(time.time_ns(), cancelled=True)
            elif state.running is None:
                state.start(time.time_ns())
            state.request = request.id
            await self._save()
        elif state.is_due(time.time_ns(), self._settings.scrub_interval_s):
            state.start(time.time_ns())
        if state.running is not None and (self._task is None or self._task.done()):
            self._task = asyncio.create_task(self._scrub(state.running))

    async def _label_damage(self) -> None:
        """Look up the names by which users know the damaged snapshots."""
        subjects = {each.subject for each in self.status().damage if each.subject.kind == "snapshot"}
        if subjects - self._labels.keys():
            disks = (await read_replica_status(self._client, with_trash=True)).copies
            snapshots = decode_snapshots(await self._client.get(SNAPSHOTS, prefix=True))
            labels = {each.id: f"{each.name} of {disks[each.disk].vm}" for each in snapshots if each.disk in disks}
            self._labels = {subject: labels.get(subject.name, "") for subject in subjects}

    async def _interrupt(self) -> None:
        if self._task is not None:
            await cancel_all(self._task)

    async def _scrub(self, run: ScrubRun) -> None:
        state = self._state
        try:
            if state.pending is None:
                await self.origins.repair()
                state.pending = await self._plan(run)
                log.info("starting a scrub", files=len(state.pending), size=format_size(run.total_bytes))
            while state.pending:
                subject = state.pending[0]
                try:
                    await (self._scrub_volume if subject.kind == "disk" else self._scrub_file)(subject, run)
                except FileNotFoundError:  # It was deleted meanwhile.
                    self._set_damage(subject, None)
                except (OSError, ImageRefused) as error:
                    _skip(run, subject, getattr(error, "strerror", "") or str(error) or "timeout")
                state.pending, state.region = state.pending[1:], 0
            await self._label_damage()
        except ClientError:
            return  # The scrub continues when the store is reachable again.
        except Exception as error:
            log.error("a scrub has failed", exc_info=error)
            _skip(run, "all remaining files", str(error))
        state.end(time.time_ns())
        facts = {
            "repaired_chunks": run.repaired_chunks,
            "damaged_files": len(state.damage),
            "skipped": len(run.skipped),
        }
        log.info("finished a scrub", read=format_size(run.done_bytes), **facts)
        await self._save()

    async def _plan(self, run: ScrubRun) -> list[ScrubSubject]:
        """Return the files to scrub, and estimate their size."""
        disks = (await read_replica_status(self._client, with_trash=True)).of(self._server.pool)
        volumes = [
            ScrubSubject("disk", name, volume)
            for name, copies in sorted(disks.items())
            if copies.server == self._server.name
            for volume in (ROOT, *copies.volumes)
        ]
        files = await in_thread(self._stored.scan)
        run.total_bytes = sum(status.st_blocks * 512 for status in files.values())
        for path in filter(None, map(self._volume_path, volumes)):
            with contextlib.suppress(OSError):
                run.total_bytes += (await in_thread(path.stat)).st_blocks * 512
        subjects = [*volumes, *sorted(files)]
        self._state.damage = [each for each in self._state.damage if each.subject in subjects]
        return subjects

    def _volume_path(self, subject: ScrubSubject) -> Path | None:
        disk = self._disks.get(subject.name)
        return None if disk is None else disk.volumes().get(subject.volume)

    async def _scrub_volume(self, subject: ScrubSubject, run: ScrubRun) -> None:
        """Scrub a volume, and continue after restarts and takeovers until there is no progress for a while."""
        wanted, deadline = len((await self._find_disk(subject)).synced), time.monotonic() + _SETTLE_S
        while True:
            region = self._state.region
            try:
                if (await self._walk(subject, self._volume_steps(subject, region), run)).secondaries < wanted:
                    _skip(run, subject, "a secondary replica is not connected")
                disk = self._disks.get(subject.name)
                if disk is not None and await disk.run(disk_scrub.is_unverified, subject.volume):
                    _skip(run, subject, UNVERIFIED_ADVICE)
                return
            except (OSError, ImageRefused) as error:
                if self._state.region > region:
                    deadline = time.monotonic() + _SETTLE_S
                elif isinstance(error, FileNotFoundError) or time.monotonic() > deadline:
                    raise
            await asyncio.sleep(LOOK_S)

    async def _volume_steps(self, subject: ScrubSubject, region: int) -> AsyncGenerator[WalkProgress, None]:
        """Yield the progress of a volume's scrub on its primary, which begins once the secondaries are connected."""
        deadline = time.monotonic() + _SETTLE_S
        while (copies := await self._find_disk(subject)).server == self._server.name:
            if self._volume_path(subject) is None:
                raise OSError("its file is missing") if copies.size_bytes else FileNotFoundError()
            disk, wanted = self._disks[subject.name], len(copies.synced)
            is_settled = disk.is_ready and await disk.run(disk_scrub.count_secondaries, subject.volume) >= wanted
            if is_settled or time.monotonic() > deadline:
                async with disk.lock:
                    await disk.run(disk_scrub.discard_invalid_checksums, subject.volume)
                async with contextlib.aclosing(disk.stream(disk_scrub.scrub_volume, subject, region)) as steps:
                    async for step in steps:
                        yield step
                return
            await asyncio.sleep(LOOK_S)
        if (endpoint := {each.server: each for each in await self._peers.online()}.get(copies.server)) is None:
            raise OSError(f"its primary has moved to {copies.server}, which is offline")
        request = ScrubVolume(disk=subject.name, volume=subject.volume, region=region)
        async with Connection(endpoint) as primary:
            while remote_step := (await primary.ask(request)).step:
                yield remote_step

    async def _find_disk(self, subject: ScrubSubject) -> Copies:
        """Return a disk's record. Raises ``FileNotFoundError`` unless it has the volume."""
        stored = (await self._client.get(COPIES + subject.name)).first
        copies = None if stored is None else decode_record(stored.value, Copies)
        if copies is None or copies.deleted or subject.volume not in (ROOT, *copies.volumes):
            raise FileNotFoundError
        return copies

    async def _scrub_file(self, subject: ScrubSubject, run: ScrubRun) -> None:
        if subject.kind == "snapshot":
            size_bytes = (await in_thread(self._stored.path(subject).stat)).st_size
            for snapshot in decode_snapshots(await self._client.get(SNAPSHOTS, prefix=True)):
                if snapshot.id == subject.name and (lost := snapshot.sizes.get(subject.volume, 0) - size_bytes) > 0:
                    chunks = -(-lost // CHUNK_BYTES)
                    self._set_damage(
                        subject,
                        DataDamage(subject=subject, problem=Problem.TRUNCATED, offset=size_bytes, chunks=chunks),
                    )
                    return
        walk = walk_file(self._stored, subject, self._state.region)
        await self._walk(subject, follow_walk(subject, walk, self._stored.damage_of(subject), self._state.region), run)

    async def _walk(
        self, subject: ScrubSubject, steps: AsyncGenerator[WalkProgress, None], run: ScrubRun
    ) -> WalkProgress:
        """Pace and record the steps of one file's scrub, and return the last step."""
        earlier_repairs, began = run.repaired_chunks, time.monotonic()
        async with contextlib.aclosing(steps):
            async for step in steps:
                run.done_bytes += step.read_bytes
                run.repaired_chunks = earlier_repairs + step.repaired_chunks
                if step.damage is None or subject.kind == "disk":  # A volume keeps its own list of damage.
                    self._state.region = step.region
                if began > self._saved_at + _SAVE_S:
                    await self._save()
                await asyncio.sleep(pause_s(began, step.read_bytes, self._settings.scrub_rate))
                began = time.monotonic()
        self._set_damage(subject, step.damage)
        return step

    def _set_damage(self, subject: ScrubSubject, damage: DataDamage | None) -> None:
        others = [each for each in self._state.damage if each.subject != subject]
        self._state.damage = others if damage is None else [*others, damage]

    async def _save(self) -> None:
        self._saved_at = time.monotonic()
        with contextlib.suppress(OSError):  # A full drive is scrubbed all the same.
            await in_thread(write_durably, self._path, msgspec.json.encode(self._state))


def _skip(run: ScrubRun, subject: ScrubSubject | str, reason: str) -> None:
    log.warning("a scrub could not check a file completely", file=str(subject), reason=reason)
    run.skipped = (*run.skipped, f"{subject}: {reason}")[:_MAX_REPORTED]
