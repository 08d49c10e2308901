"""One disk of a pool: its state, and the execution of the steps that concern it."""

import asyncio
import contextlib
import functools
import secrets
import threading
import time
from collections.abc import AsyncGenerator, Awaitable, Callable, Mapping
from pathlib import Path
from typing import TypeVar, TypeVarTuple

from plasmacloud.base.boot_id import boot_id
from plasmacloud.base.errors import PlasmaError, reported_as
from plasmacloud.base.logging import get_logger
from plasmacloud.base.tasks import cancel_all
from plasmacloud.vmc.model.grants import Ending
from plasmacloud.vmc.model.invariants import Violation
from plasmacloud.vmc.model.live_restores import ARRIVALS, STILL_RESTORING
from plasmacloud.vmc.model.records import export_name
from plasmacloud.vmc.model.scrubs import DataDamage, ScrubSubject
from plasmacloud.vmc.model.storage_records import ROOT, Copies
from plasmacloud.vmc.storage.builtin.decisions.state import (
    Adopt,
    Commit,
    Condition,
    MirrorState,
    OpenArrivals,
    OpenIncoming,
    ReplicaState,
    Step,
    StepDown,
)
from plasmacloud.vmc.storage.builtin.decisions.volume_steps import is_usable
from plasmacloud.vmc.storage.builtin.disk.disk_files import FileStatus
from plasmacloud.vmc.storage.builtin.disk.moments import MomentSource
from plasmacloud.vmc.storage.builtin.disk.pool import Pool
from plasmacloud.vmc.storage.builtin.disk.replica import Replica
from plasmacloud.vmc.storage.builtin.disk.volume_tasks import RETRY_S, VolumeTasks
from plasmacloud.vmc.storage.builtin.engine.export import DiskExport
from plasmacloud.vmc.storage.builtin.engine.moment import Moment, parse_checkpoint
from plasmacloud.vmc.storage.builtin.files.directory import DiskMetadata
from plasmacloud.vmc.storage.builtin.replication.mirrors import MirrorStatus
from plasmacloud.vmc.storage.builtin.sites.journal import capture_between_rounds
from plasmacloud.vmc.storage.builtin.sites.sender import Sender
from plasmacloud.vmc.storage.builtin.sites.standby import Standby
from plasmacloud.vmc.storage.shared.disks import steps
from plasmacloud.vmc.storage.shared.disks.steps import DiskState
from plasmacloud.vmc.storage.shared.disks.volume_changes import AmendSpec, Grow, MakeVolume, RemoveVolume, Restore
from plasmacloud.vmc.storage.shared.workers import in_thread, spawn

_QUICK_S = 0.5
"""A disk that is created within this time is published without a progress report."""

Args = TypeVarTuple("Args")
T = TypeVar("T")
log = get_logger("pool")


class Disk:
    """The disk of one VM, whose existing volumes have these ``sizes``.

    In a server without workers, it is its own `DiskHandle`.
    """

    is_ready = True

    def __init__(self, pool: Pool, metadata: DiskMetadata, sizes: Mapping[str, int] | None = None) -> None:
        self.lock = asyncio.Lock()
        self.incarnation = secrets.token_hex(8)
        self.replica = Replica(pool, metadata, sizes or {})
        self._files = self.replica.files
        self.name = self._files.name
        self._vm = metadata.vm
        self._uuid = metadata.uuid
        self.pool = pool
        self._tasks = VolumeTasks(pool, self.replica, functools.partial(pool.changed, metadata.vm))
        self._exports: dict[int, DiskExport] = {}  # by generation
        self._opened_ns = 0
        self._closed = 0
        self._closed_ns = 0
        self._progress = ""
        self._problem = ""
        self._problem_of = 0
        self._retry_at = 0.0
        self._making: asyncio.Task[None] | None = None
        self.site_key = ""
        self.site_end: Sender | Standby | None = None
        self.applying = threading.Lock()
        """This lock is held while a round of replication from another site changes the volumes."""

    def replace_site_end(self, key: str = "", end: Sender | Standby | None = None) -> None:
        """Cut the connection that replicates this disk between sites, so that it begins no further write."""
        if self.site_end is not None:
            self.site_end.closed = True
            spawn(self.site_end.close)
        self.site_key, self.site_end = key, end

    def state(self) -> DiskState:
        """Return the state on which `steps.next_step` decides."""
        return DiskState(
            exists=ROOT in self._files.group.volumes,
            generation=self._files.metadata.generation,
            open=frozenset(self._exports),
            lost_generation=self._lost_generation(),
            opened_ns=self._opened_ns,
            closed=self._closed,
            closed_ns=self._closed_ns,
            progress=self._progress,
            problem=self._problem if time.monotonic() < self._retry_at else "",
            problem_of=self._problem_of,
        )

    def replica_state(self) -> ReplicaState:
        return self._tasks.add_to(self.replica.state())

    @property
    def is_blank(self) -> bool:
        """Whether this server has nothing of the disk: no file, no metadata and no step in progress."""
        metadata = self._files.metadata
        is_busy = self.lock.locked() or self._making is not None or self._exports or self.replica.mirrors
        has_volumes = self._files.sizes or self._files.linked
        return not (
            is_busy or has_volumes or metadata.epoch or metadata.generation or metadata.marks or metadata.suspect
        )

    @property
    def may_settle(self) -> bool:
        """Whether all in-sync secondaries are linked, so that reads may resolve blocks left doubtful by a crash."""
        return any(not export.closed for export in self._exports.values()) or not self.replica.awaits_comparison

    def is_primary_in(self, term: int | None) -> bool:
        """Return whether anyone but a guest may use this replica as the primary. Any thread may ask.

        ``term`` is what `Pool.term_of` has just read. This is the one gate of snapshots, backups, sites and repairs.
        """
        replica = self.replica.state()
        may_be_outranked = replica.shared and (replica.term != term or replica.condition is Condition.UNVERIFIED)
        is_primary = term is not None and not (replica.was_secondary or may_be_outranked)
        return is_primary and is_usable(replica.record, self.state(), replica) and self.may_settle

    def volumes(self) -> dict[str, Path]:
        """Return the files of the volumes by name."""
        return {name: volume.path for name, volume in self._files.group.volumes.items()}

    def file_status(self) -> FileStatus:
        files = self._files
        return FileStatus(
            metadata=files.metadata,
            linked=files.linked,
            definition=files.definition,
            has_history=bool(files.history),
            has_unsaved_record=files.has_unsaved_record,
            lacks_space=self.replica.lacks_space,
            is_faulty=self.replica.is_faulty,
            resync_error=self.replica.resync_error,
        )

    def mirrors(self) -> dict[str, MirrorStatus]:
        return {name: mirror.status() for name, mirror in self.replica.mirrors.items()}

    def exports(self) -> list[DiskExport]:
        """Return the exports to guests and to the primary."""
        return [*self._exports.values(), *self.replica.receivers()]

    def damage(self) -> list[DataDamage]:
        """Return the unrepaired damage. A secondary reports none, because its primary may have a good copy."""
        volumes = {} if self._files.metadata.copied else self._files.group.volumes
        summaries = (volume.damage.summary(ScrubSubject("disk", self.name, name)) for name, volume in volumes.items())
        return [summary for summary in summaries if summary is not None]

    async def confirm(self) -> bool:
        return True

    async def run(self, function: Callable[["Disk", *Args], Awaitable[T]], *arguments: *Args) -> T:
        return await function(self, *arguments)

    def post(self, function: Callable[["Disk", *Args], None], *arguments: *Args) -> None:
        function(self, *arguments)

    def stream(
        self, function: Callable[["Disk", *Args], AsyncGenerator[T, None]], *arguments: *Args
    ) -> AsyncGenerator[T, None]:
        return function(self, *arguments)

    async def use_files(self, method: Callable[..., object], *arguments: object) -> object:
        """Call a blocking method of `DiskFiles`."""
        return await in_thread(method, self._files, *arguments)

    async def committed(self, incarnation: str, before: Copies | None, copies: Copies) -> None:
        """Tell the replica of a commit as the primary. Ignore it if the disk was reloaded since it was chosen."""
        if incarnation == self.incarnation:
            self.replica.committed(before, copies)

    async def distrust(self, serial: int) -> None:
        await self.replica.distrust(serial)

    def _lost_generation(self) -> int:
        boot, generation = self._files.metadata.unflushed or (boot_id(), 0)
        has_failed_sync = self.replica.lost_writes or generation == self.replica.lost_generation
        return generation if has_failed_sync or boot != boot_id() else 0

    async def do(self, step: Step, generation: int) -> None:
        """Execute a step for the owner's ``generation``. A failure is recorded, and the step is retried later."""
        if isinstance(step, OpenIncoming | Adopt | steps.Remove):
            self.replace_site_end()
        try:
            match step:
                case steps.Note(seen):
                    await self._files.update_metadata(generation=seen, unopened=True)
                case steps.Close(generations, rest):
                    await self._close(generations)
                    if rest:
                        with contextlib.suppress(OSError):  # The replica has been told of the fault.
                            await in_thread(self._files.group.close)
                case steps.Make(image, size_bytes):
                    self._making = asyncio.create_task(self._make(image, size_bytes, generation))
                    await asyncio.wait({self._making}, timeout=_QUICK_S)
                case steps.Open(wanted):
                    await self._open(wanted)
                case steps.Remove():
                    await self._remove()
                case StepDown(generations, reconnects):
                    await self._step_down(generations, reconnects=reconnects)
                case MakeVolume() | Grow() | RemoveVolume() | Restore():
                    await self._tasks.start(step)
                case OpenArrivals():
                    self.replica.open_arrivals()
                case Adopt():
                    await self._tasks.abandon()
                    await self.replica.do(step)
                    self._closed, self._closed_ns = step.generation, time.time_ns()
                case steps.Write() | Commit() | AmendSpec() | Violation():
                    raise AssertionError("records are written by the server")
                case _:
                    await self.replica.do(step)
        except (PlasmaError, OSError) as error:
            self._failed(error, generation)

    async def reopen(self) -> None:
        """Reopen the export after a restart, so that the guest resumes even if the store is unreachable.

        This is safe because only this server could have published a higher generation than the recorded one. A disk
        that another server may have taken over stays closed until the store has been read.
        """
        async with self.lock:
            metadata = self._files.metadata
            was_open = metadata.generation and not metadata.unopened
            expected = {*(self._files.record.volumes if self._files.record else ()), *self._files.unavailable}
            if ARRIVALS in expected - self._files.sizes.keys():
                return  # Without the map of its live restore, the guest would read blocks that have not arrived.
            if was_open and not metadata.shared and not self._lost_generation() and self.state().exists:
                try:
                    await self._open(metadata.generation)
                except OSError as error:
                    log.warning("cannot reopen the NBD export of a disk", disk=self.name, problem=str(error))

    async def end_guest(self, generation: int, ending: Ending) -> bool:
        """Apply the `Ending` of a guest that shuts down without a network. Raises ``OSError``.

        Return False if the guest's generation has no open export here.
        """
        is_served = generation in self._exports and not self._exports[generation].closed
        if is_served and ending is not Ending.OFFER:
            await self.replica.abandon_secondaries(acknowledges=ending is Ending.WRITE_ALONE)
        return is_served

    def disconnect_hosts(self) -> None:
        """Cut the exports at once, so that hosts turn to the new primary while a step still waits for a hung disk."""
        self.replace_site_end()
        for export in self._exports.values():
            export.cut()

    async def open_moment(self, label: str, since: str) -> MomentSource:
        return MomentSource.of(await self.capture(label, since))

    async def capture(self, label: str = "", since: str = "") -> Moment:
        """Return a crash-consistent view of all volumes, with the chunks written ``since`` an earlier checkpoint.

        With a ``label``, the in-sync secondaries capture the same moment. Raises `PlasmaError` if this server is not
        the primary, or is changing the volumes. The caller must close the moment.
        """
        refusal = PlasmaError(f"the disk {self.name} is not served by this server now", hint="try again")
        term, state = await self.pool.term_of(self.name), self.replica_state()
        if state.task or not self.is_primary_in(term):
            raise refusal
        if ARRIVALS in state.sizes:
            raise PlasmaError(f"the disk {self.name} {STILL_RESTORING}", hint="try again when that has finished")
        with reported_as(PlasmaError, f"cannot capture the disk {self.name}", OSError, KeyError):
            await self._files.update_metadata()
            moment = await in_thread(
                capture_between_rounds,
                self._files.group,
                self.applying,
                list(state.sizes),
                label,
                parse_checkpoint(since),
            )
        with contextlib.ExitStack() as unless_confirmed:
            unless_confirmed.callback(moment.close)
            # A replaced primary has outdated data, and opening the volumes may have revealed a fault.
            if await self.pool.term_of(self.name) != term or not self.is_primary_in(term):
                raise refusal
            unless_confirmed.pop_all()
        return moment

    async def checkpoint(self) -> None:
        """Record a checkpoint if a secondary is in sync, so that its next resync is small."""
        if any(mirror.state is MirrorState.READY for mirror in self.replica.mirrors.values()):
            with contextlib.suppress(OSError):  # The replica has been told of the fault.
                await in_thread(self._files.group.checkpoint, only_if_written=True)

    async def stop(self) -> None:
        """Close and sync the disk, so that its guest need not restart if this machine reboots. Raises ``OSError``."""
        self.disconnect_hosts()
        await self._cancel_tasks()
        await self.replica.stop()
        if self._files.metadata.unflushed and not self._lost_generation() and self.state().exists:
            await in_thread(self._files.group.sync)
            await in_thread(self._files.group.close)
            if not self._lost_generation():  # A volume that was opened only now may have revealed a loss.
                await self._files.update_metadata(unflushed=None)
        if self._files.has_unsaved_record:
            await in_thread(self._files.save_record)

    async def _cancel_tasks(self) -> None:
        await self._tasks.abandon()
        if self._making is not None:
            await cancel_all(self._making)

    def _failed(self, error: Exception, generation: int) -> None:
        before = self._problem, self._problem_of
        self._problem = f"the pool's disk: {error.strerror or error}" if isinstance(error, OSError) else str(error)
        self._problem_of = generation
        self._retry_at = time.monotonic() + RETRY_S
        if isinstance(error, OSError):
            self.replica.cannot_write()
        if before != (self._problem, generation):  # Log it once, not on every retry.
            log.warning("cannot serve a disk", disk=self.name, generation=generation, problem=self._problem)

    async def _open(self, generation: int) -> None:
        assert generation == self._files.metadata.generation, "an export is opened for the highest generation only"
        assert not self._exports, "only one generation may be open"
        if isinstance(self.site_end, Standby):
            self.replace_site_end()
        await self.replica.use_again()  # This guest starts from what the files hold now.
        # A shared directory is write-through, because another server may take it over.
        shared, has_map = self.pool.files.shared, ARRIVALS in self._files.sizes
        is_prepared = await in_thread(self._prepare, None if shared else (boot_id(), generation))
        if not is_prepared or ROOT not in self._files.group.volumes or (has_map and ARRIVALS not in self._files.sizes):
            return
        export = DiskExport(
            export_name(self._vm, self._uuid, generation),
            self._files.group,
            write_through=shared,
            guest=self._uuid,
            arrivals=self.replica.open_arrivals(),
            on_idle=self.replica.note_idle,
        )
        self._exports[generation] = self.pool.exports[export.name] = export
        self._opened_ns = time.time_ns()
        self._problem = ""

    def _prepare(self, unflushed: tuple[str, int] | None) -> bool:
        """Open the volumes, and return whether the guest may use them. They may reveal that it has lost writes."""
        self._files.write_metadata()
        self._files.notice_missing()
        if not self._files.open_volumes() or self._lost_generation() == self._files.metadata.generation:
            return False
        self._files.write_metadata(unflushed=unflushed, unopened=False)
        return True

    async def _close(self, generations: frozenset[int]) -> None:
        """Close these exports, and wait until none of their writes is in flight, for as long as the disk hangs."""
        for generation in generations:
            self._exports[generation].cut()
        await in_thread(self._files.group.barrier)
        for generation in generations:
            del self.pool.exports[self._exports.pop(generation).name]
        self._closed, self._closed_ns = max(generations, default=self._closed), time.time_ns()

    async def _step_down(self, generations: frozenset[int], *, reconnects: bool) -> None:
        """Disconnect the hosts first, so that no write that only this server has is acknowledged."""
        self.pool.closed_exports.note(self._exports.values(), reopens=reconnects)
        self.disconnect_hosts()
        await self._cancel_tasks()
        await self.replica.remove_mirrors()
        await self._close(generations)
        if reconnects:
            log.info("reconnecting the replicas of a disk after a network interruption", disk=self.name)
        else:
            log.warning("another server has taken over as the primary of this disk", disk=self.name)

    async def _make(self, image: str, size_bytes: int, generation: int) -> None:
        self._set_progress(f"creating the disk from the image {image}" if image else "creating a blank disk")
        try:
            await self.pool.make_volume(self._files, ROOT, image, size_bytes, self._set_progress)
        except (PlasmaError, OSError) as error:
            self._failed(error, generation)
        finally:
            self._making = None
            self._set_progress("")

    def _set_progress(self, progress: str) -> None:
        if progress != self._progress:
            self._progress = progress
            self.pool.changed(self._vm)

    async def _remove(self) -> None:
        await self._cancel_tasks()
        await self.replica.remove_mirrors()
        await in_thread(self._files.remove)
        self.replica.forget_faults()
        log.info("deleted a replica of a disk", disk=self.name)
