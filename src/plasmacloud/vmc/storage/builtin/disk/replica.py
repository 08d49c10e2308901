"""This server's replica of one disk. It executes the replication steps of a primary or a secondary."""

import asyncio
import contextlib
import errno
import functools
import time
from collections.abc import Awaitable, Callable, Collection, Mapping
from typing import Final

from msgspec.structs import replace

from plasmacloud.base.boot_id import boot_id
from plasmacloud.base.errors import PlasmaError
from plasmacloud.base.failure_timeouts import failure_timeout_s
from plasmacloud.base.logging import get_logger
from plasmacloud.base.waiting import backoff_s
from plasmacloud.vmc.model.live_restores import ARRIVALS
from plasmacloud.vmc.model.records import copy_name
from plasmacloud.vmc.model.storage_records import ROOT, Copies
from plasmacloud.vmc.storage.builtin.decisions.state import (
    Adopt,
    Attach,
    CloseIncoming,
    DeriveChecksums,
    Detach,
    MirrorState,
    OpenIncoming,
    ReplicaState,
    ReplicaStep,
    SaveHistory,
    Share,
)
from plasmacloud.vmc.storage.builtin.disk.disk_files import DiskFiles
from plasmacloud.vmc.storage.builtin.disk.moments import MomentSource
from plasmacloud.vmc.storage.builtin.disk.pool import Pool
from plasmacloud.vmc.storage.builtin.disk.receiver import Receiver
from plasmacloud.vmc.storage.builtin.engine.arrivals import Arrivals
from plasmacloud.vmc.storage.builtin.engine.moment import Moment
from plasmacloud.vmc.storage.builtin.engine.recent_writes import Knowledge, history_tag, new_point
from plasmacloud.vmc.storage.builtin.engine.volume import Volume
from plasmacloud.vmc.storage.builtin.engine.volume_checksums import Fault
from plasmacloud.vmc.storage.builtin.files.directory import DiskMetadata
from plasmacloud.vmc.storage.builtin.replication.hangs import HUNG_S, LOCAL, SLOW_S, HangDetector
from plasmacloud.vmc.storage.builtin.replication.mirrors import Mirror
from plasmacloud.vmc.storage.shared.disks.membership import secondaries
from plasmacloud.vmc.storage.shared.workers import in_thread, spawn

_PAUSE_S: Final = 1.0
_LONGEST_PAUSE_S: Final = 15.0
_FORGIVE_S: Final = 600.0
_ABSENCE_S: Final = 3600.0
"""For how long an absent replica's sync points are kept while another secondary is in sync."""
_REFUSAL_S = 2.0
"""A disk counts as out of space for this long after a refused write. The guest's host retries sooner."""

log = get_logger("pool")


class Replica:
    """The local replica of a disk, whose existing volumes have these ``sizes``."""

    def __init__(self, pool: Pool, metadata: DiskMetadata, sizes: Mapping[str, int]) -> None:
        self.files = DiskFiles(pool.files, metadata, sizes, self._on_fault)
        self.mirrors: dict[str, Mirror] = {}
        self.resync_error = ""
        """Why the last resync from this primary failed, until a further secondary is in sync."""
        self.arrivals: Arrivals | None = None
        self.lost_writes = False
        """A sync has failed, so writes that a guest has not flushed may be gone."""
        self.lost_generation = 0
        """The generation that lost those writes, kept after `use_again` because the metadata may not have it."""
        self._pool = pool
        self._changed = functools.partial(pool.changed, metadata.vm)
        self._loop = asyncio.get_running_loop()
        self._incoming: dict[int, Receiver] = {}
        self._failed = metadata.failed
        self._cannot_write = False
        self._hangs = False
        self._was_intact = True  # whether it had its unflushed writes at its last takeover
        self.lacks_space = False
        self._is_syncing = self._is_tending = False
        self._detector = HangDetector()
        self._term: int | None = None
        self._synced = 0  # the number of in-sync secondaries in this primary's last commit
        self._keeps_points_until = 0.0
        self._fresh: dict[str, int] = {}
        self._verified_by = frozenset[str]()
        self._failures: dict[str, tuple[int, float]] = {}  # by server: failures in a row, and when to try it again
        self._retry_at = 0.0
        self._problem = ""  # the last logged error

    def state(self) -> ReplicaState:
        """Return the state on which `steps.next_step` decides, without the fields that `VolumeTasks` adds."""
        metadata, definition, now = self.files.metadata, self.files.definition, time.monotonic()
        mirrors, failures, arrivals = self.mirrors.copy(), self._failures.copy(), self.arrivals  # Any thread may ask.
        if any(volume.checksums.has_failed_sync for volume in self.files.group.volumes.values()):
            metadata = replace(metadata, crcs="lost")
        return ReplicaState(
            sizes=self.files.sizes,
            has_unavailable_volumes=bool(self.files.unavailable),
            live_restore=None if arrivals is None else arrivals.state,
            awaits_backup=arrivals is not None and arrivals.keeps_guest_waiting,
            incoming=frozenset(self._incoming),
            epoch=metadata.epoch,
            was_secondary=metadata.copied,
            intact=metadata.boot_id in ("", boot_id()),
            condition=replace(metadata, failed=self._failed).condition,
            ailing=self._cannot_write or self._hangs,
            shared=metadata.shared,
            term=self._term,
            mirrors={name: mirror.view() for name, mirror in mirrors.items()},
            fresh=self._fresh,
            avoided=frozenset(name for name, (_, retry_at) in failures.items() if now < retry_at),
            pausing=now < self._retry_at,
            history=self.files.history,
            record=self.files.record,
            site=None if definition is None else definition.spec.site,
            ahead=metadata.ahead,
            verified_by=self._verified_by if self.files.is_unverified else None,
        )

    @property
    def is_faulty(self) -> bool:
        """Whether a local error, rather than a slow server, explains a failed resync to this replica."""
        return self._failed or self._cannot_write or self._hangs or bool(self._problem)

    def receivers(self) -> list[Receiver]:
        return list(self._incoming.values())

    def committed(self, before: Copies | None, copies: Copies) -> None:
        """Record that this server has committed ``copies``, in which it is the primary."""
        if before is None or copies.term != before.term or len(copies.synced) > len(before.synced):
            self.resync_error = ""
        self._synced = len(copies.synced)
        self._keeps_points_until = time.monotonic() + _ABSENCE_S * (len(copies.holders) > len(copies.complete))
        for name in self.mirrors.keys() & copies.synced:
            self.mirrors[name].is_recorded = True
        if before is None or copies.term != before.term:
            self._term, self._fresh = copies.term, {}
            # A record from a store that went back in time may list replicas that have since missed writes.
            if before and not before.forced and set(self.files.history[-1:]) <= set(before.known_history):
                for volume in self.files.group.volumes.values():
                    volume.name_witnesses(frozenset(before.complete) - {copies.server})
        new = (name for name in secondaries(copies) if before is None or copies.link_epoch(name) > before.epoch)
        fresh = self._fresh | {name: copies.link_epoch(name) for name in new}
        self._fresh = {name: epoch for name, epoch in fresh.items() if name in secondaries(copies)}

    def open_arrivals(self) -> Arrivals | None:
        """Return the map of a live restore, if the disk has one. All in-sync secondaries must be linked."""
        if self.arrivals is None and ARRIVALS in self.files.sizes:
            self.arrivals = Arrivals(self.files.group, self._changed_in_thread)
            spawn(self.arrivals.load)
        return self.arrivals

    def close_arrivals(self) -> None:
        if self.arrivals is not None:
            self.arrivals.closed, self.arrivals = True, None

    # -- faults -----------------------------------------------------------------------------------------------------

    def watch_for_hangs(self, silent: Collection[str] = ()) -> None:
        """Detect hung replicas, except those on ``silent`` servers. Call this every `hangs.TICK_S`."""
        working = {name: each for name, each in self.mirrors.items() if each.state is not MirrorState.BROKEN}
        waiting_s = {LOCAL: self.files.group.activity.oldest_s()} | {n: it.oldest_s() for n, it in working.items()}
        if max(waiting_s.values()) >= SLOW_S:  # Give the others the same work, in case all disks are slow.
            self.sync_in_background()
            for mirror in working.values():
                mirror.probe()
        hung = self._detector.observe(waiting_s, silent)
        for name in hung & working.keys():
            working[name].break_off(f"its disk has not responded for {failure_timeout_s(HUNG_S):g} s")
        if self._hangs != (LOCAL in hung):
            self._hangs = LOCAL in hung
            if self._hangs:
                log.warning(
                    "the local replica of a disk does not respond",
                    disk=self.files.name,
                    for_s=failure_timeout_s(HUNG_S),
                )
            self._changed()

    def watch_space(self) -> None:
        """Notice when writes begin or cease to be refused for lack of space. Call this periodically."""
        if self.lacks_space != (time.monotonic() < self.files.group.refused_at + _REFUSAL_S):
            self.lacks_space = not self.lacks_space
            if self.lacks_space:
                log.warning("refusing writes that need space, because the drive is full", disk=self.files.name)
            self._changed()

    def sync_in_background(self) -> None:
        """Start to sync, so that a takeover has little left to sync and a failing disk is noticed."""

        def sync() -> None:
            for volume in self.files.group.volumes.values():
                volume.sync_quietly()
            self._is_syncing = False

        if not self._is_syncing and any(volume.is_dirty for volume in self.files.group.volumes.values()):
            self._is_syncing = True
            spawn(sync)

    def tend_in_background(self) -> None:
        """Start to check that the volumes exist, and to call `Volume.tend` for those that need it."""

        def tend() -> None:
            for volume in volumes:
                with contextlib.suppress(OSError):  # `_on_fault` has been told.
                    self._tend(volume)
            self._is_tending = False

        if not self._is_tending and (volumes := list(self.files.group.volumes.values())):
            self._is_tending = True
            spawn(tend)

    def note_idle(self) -> None:
        """Record a sync point, so that a secondary that leaves now is known to have every write. Any thread may ask."""
        with contextlib.suppress(RuntimeError):  # The event loop has ended.
            self._loop.call_soon_threadsafe(self.tend_in_background)

    def _tend(self, volume: Volume) -> None:
        volume.check_present()
        if volume.needs_tending:
            self._sync_point(volume, volume.tend)
        if (changes := volume.changes) is not None:
            changes.recent.compact()
            has_peer = any(link.identical for link in self.files.group.links(volume))
            if has_peer and not changes.stored_point.endswith(history_tag(self.files.history)):
                self._sync_point(volume)

    def _sync_point(self, volume: Volume, sync: Callable[[], None] | None = None) -> None:
        point, keeps_oldest = new_point(self.files.history), time.monotonic() < self._keeps_points_until
        self.files.group.sync_point(volume, point, sync or volume.sync_checksums, keeps_oldest=keeps_oldest)

    async def stop_deferring(self) -> None:
        """Abort the resyncs with a deferred comparison, and allow no new ones, because the volumes will change."""
        await in_thread(self._disown, Knowledge.ACKNOWLEDGED)
        for mirror in self.mirrors.values():
            if mirror.defers:
                mirror.break_off("the volumes change before its comparison has ended")

    def _disown(self, up_to: Knowledge) -> None:
        with self.files.group.lock:
            for volume in self.files.group.volumes.values():
                with contextlib.suppress(OSError):  # A failed volume loses its log before it is used again.
                    volume.file()
                if (changes := volume.changes) is not None:
                    changes.recent.disown(up_to)

    @property
    def awaits_comparison(self) -> bool:
        """Whether a crash may have left doubtful blocks, and a replica that could resolve them is not linked yet."""
        if not any(volume.checksums.uncertain for volume in self.files.group.volumes.values()):
            return False
        is_connecting = any(mirror.state is MirrorState.CONNECTING for mirror in self.mirrors.values())
        return self.files.metadata.shared and (is_connecting or len(self.mirrors) < max(1, self._synced))

    def _on_fault(self, fault: Fault, error: OSError) -> None:
        """Note a fault of the local disk. This runs in the thread that met it, before a client learns of it."""
        is_new = not self._cannot_write if fault is Fault.WRITE else not self._failed
        if is_new and fault not in (Fault.CHECKSUMS, Fault.UNFLUSHED):
            problem = f"{fault.value}: {error.strerror or error}"
            log.error("the local replica of a disk has failed", disk=self.files.name, error=problem)
        if fault is Fault.WRITE:
            self._cannot_write = True
        elif fault is Fault.CHECKSUMS:
            self._log_problem("checksums of the local replica of a disk are missing or unreadable", error)
        elif fault is Fault.UNFLUSHED:
            self._log_problem("the local replica of a disk may have lost unflushed writes", error)
        elif is_new or (fault is Fault.SYNC and not self.lost_writes):
            self._failed = True
            self.lost_writes |= fault is Fault.SYNC
            spawn(self._note_failure)
        self._changed_in_thread()

    def _changed_in_thread(self) -> None:
        with contextlib.suppress(RuntimeError):  # The event loop has ended.
            self._loop.call_soon_threadsafe(self._changed)

    def _note_failure(self) -> None:
        unflushed = self.files.metadata.unflushed
        lost = {"unflushed": ("", unflushed[1])} if self.lost_writes and unflushed else {}  # as after a power cut
        try:
            self.files.write_metadata(failed=True, **lost)
        except OSError as error:
            log.error("the failure of a replica cannot be recorded beside it", disk=self.files.name, error=str(error))

    async def distrust(self, serial: int) -> None:
        """Mark the replica as suspect, because it is older than ``serial``. A resync or promotion clears this."""
        self._failed = True
        try:
            await self.files.update_metadata(suspect=True, failed=True, shared=True, serial=serial)
        except OSError:
            self.files.metadata = replace(self.files.metadata, suspect=True, failed=True, shared=True, serial=serial)

    def cannot_write(self) -> None:
        """Note that a step has failed on the local disk, which is a reason to let another replica take over."""
        self._cannot_write = True

    def forget_faults(self) -> None:
        """Clear the recorded faults, because the files were deleted or are about to be resynced."""
        self._failed = self.lost_writes = self._cannot_write = False
        self.lost_generation = 0

    async def use_again(self) -> None:
        """Let a new guest start from what the files hold after a failed sync. Raises ``OSError``."""
        if self.lost_writes:
            _, self.lost_generation = self.files.metadata.unflushed or ("", 0)
            self.close_arrivals()
            await in_thread(self.files.group.reset)
            self.lost_writes = False

    # -- steps ------------------------------------------------------------------------------------------------------

    async def do(self, step: ReplicaStep) -> None:
        """Execute a step. A failed step is retried."""
        try:
            await self._do(step)
            self._problem = ""
        except (PlasmaError, OSError) as error:
            self._retry_at = self._check_again_in(_PAUSE_S)
            if isinstance(step, Share) and step.shared:
                for mirror in self.mirrors.values():  # Only the joining secondary has one.
                    mirror.break_off(f"cannot write the disk's metadata: {error}")
            if isinstance(step, Adopt | SaveHistory):
                self._cannot_write = True
            self._log_problem("a replication step failed; retrying", error, step=type(step).__name__)

    def _log_problem(self, event: str, error: Exception, **facts: str) -> None:
        if str(error) != self._problem:
            self._problem = str(error)
            log.warning(event, disk=self.files.name, **facts, problem=self._problem)

    def _do(self, step: ReplicaStep) -> Awaitable[None]:
        match step:
            case Share(shared):
                return self.files.update_metadata(shared=shared, ahead=False)
            case SaveHistory(record):
                return in_thread(self.files.write_history, record)
            case DeriveChecksums():
                for mirror in self.mirrors.values():  # A resync decides at its start whether the data is unverified.
                    mirror.break_off("the primary has lost checksums")
                return in_thread(self.files.derive_checksums)
            case OpenIncoming():
                return self._open_incoming(step)
            case CloseIncoming(epochs):
                return self._close_incoming(epochs)
            case Adopt():
                return self._adopt(step)
            case Attach():
                return self._attach(step)
            case Detach(replica):
                return self._detach(replica)

    def break_off(self, server: str, created_at: float) -> None:
        """Break the mirror to an unreachable server, if it is the one from ``created_at``. No backoff follows."""
        if (mirror := self.mirrors.get(server)) is not None and mirror.created_at == created_at:
            self.forgive(server)
            mirror.break_off("its server does not respond")
            mirror.is_peers_fault = False

    async def abandon_secondaries(self, *, acknowledges: bool) -> None:
        """Complete an isolated guest's requests without the secondaries. They fail unless ``acknowledges``."""
        for mirror in self.mirrors.values():
            mirror.break_off("the guest shuts down in isolation")
        if acknowledges and self.mirrors:
            await self.files.update_metadata(ahead=True)
        for mirror in self.mirrors.values():
            mirror.release(0 if self.files.metadata.ahead else errno.EIO)

    def forgive(self, server: str) -> None:
        """Reset the resync backoff of a server that has returned."""
        self._failures.pop(server, None)

    async def remove_mirrors(self) -> None:
        """Stop being the primary. The hosts must have been disconnected, because held writes are released."""
        self._term, self._fresh = None, {}
        self.close_arrivals()
        while self.mirrors:
            await self.mirrors.popitem()[1].close()

    async def stop(self) -> None:
        """Close everything at shutdown, so that this replica is whole even after a reboot. Raises ``OSError``."""
        await self.remove_mirrors()
        await self._close_incoming(frozenset(self._incoming))
        if self.files.metadata.boot_id == boot_id() and not self._failed:
            await in_thread(self.files.group.sync)  # This includes the volumes that only a killed process has used.
        await in_thread(self.files.group.close)
        if self.files.metadata.boot_id == boot_id() and not self._failed:
            await self.files.update_metadata(boot_id="")

    async def _attach(self, step: Attach) -> None:
        fresh, self._fresh = self._fresh, {name: epoch for name, epoch in self._fresh.items() if name != step.replica}
        await self.files.update_metadata()  # discards the change logs that release 0.2.0 has made invalid
        if not self.mirrors:
            self._cannot_write = False  # Nothing has diverged, and the next write will tell.
            await self.use_again()
        if not await in_thread(self.files.open_volumes):
            self._fresh = fresh
            return
        pool, unflushed = self._pool, self.files.metadata.unflushed
        self.mirrors[step.replica] = Mirror(
            self.files.name,
            self.files.group,
            step,
            pool.tls,
            pool.limit,
            self._changed,
            lambda: self._synced,
            self._sync_point,
            has_unflushed=unflushed[0] == boot_id() if unflushed else self._was_intact,
        )

    async def _detach(self, server: str) -> None:
        mirror = self.mirrors.pop(server)
        if mirror.has_verified and self.files.is_unverified:
            self._verified_by |= {server}
        await mirror.close()
        self.resync_error = mirror.resync_error or self.resync_error
        count, last_at = self._failures.get(server, (0, 0.0))
        count = count + 1 if mirror.is_peers_fault and time.monotonic() < last_at + _FORGIVE_S else 0
        self._failures[server] = count, self._check_again_in(backoff_s(count, _PAUSE_S, _LONGEST_PAUSE_S))
        log.info("removed a secondary replica", disk=self.files.name, server=server, secondaries=len(self.mirrors))

    async def _close_incoming(self, epochs: frozenset[int]) -> None:
        for epoch in epochs:
            receiver = self._incoming[epoch]
            receiver.cut()
            self._pool.exports.pop(receiver.name, None)
            await in_thread(receiver.drop_unfinished_moments)  # This also waits for the last write.
            del self._incoming[epoch]
        if epochs:
            spawn(self._recover_quietly)

    def _recover_quietly(self) -> None:
        with contextlib.suppress(OSError):  # It is repeated before the replica is used.
            self.files.staged.recover(unless=lambda: bool(self._incoming), keeps=True)

    def _check(self, *, keeps_stages: bool = False) -> None:
        """Complete an interrupted resync, and sync. A failed sync marks the replica as failed."""
        self.files.write_metadata()
        self.files.notice_missing()
        if self.files.unavailable and self.files.staged.is_sealed():
            self.files.write_metadata(partial=True)  # The resync can be completed on only some of the volumes.
        with contextlib.suppress(OSError):
            self.files.group.sync()
            self.files.open_volumes()
        for volume in self.files.group.volumes.values() if self.files.metadata.crcs == "lost" else ():
            with contextlib.suppress(OSError):  # A resync or a stage could not write to these pages.
                volume.discard_unreadable_checksums()
        if not self._failed:
            self.files.staged.recover(keeps=keeps_stages)

    async def _adopt(self, step: Adopt) -> None:
        self.close_arrivals()
        had_power = self.files.has_kept_power
        await self._close_incoming(step.epochs)
        await in_thread(self._check)
        if had_power and not self.files.has_kept_power:
            return  # The step is chosen again, because the guest must restart.
        if step.forced and self._failed:
            await in_thread(self.files.group.reset)
            await in_thread(self.files.staged.recover)
            self.forget_faults()
        if self._failed or ROOT not in self.files.sizes:
            return  # The disk is handed back, or waits for the operator.
        if step.forced:
            await in_thread(self._disown, Knowledge.ALL)
        self._was_intact = self.state().intact
        unflushed = ("", step.lost_generation) if step.lost_generation else None
        role = {"epoch": step.epoch, "boot_id": "", "copied": False, "unflushed": unflushed}
        await in_thread(self.files.write_history, step.record, failed=False, suspect=False, **role)
        self._cannot_write = False

    async def _open_incoming(self, step: OpenIncoming) -> None:
        self.close_arrivals()
        files = self.files
        unavailable = files.unavailable  # An in-sync replica does not need these, or it would have left.
        if files.linked and not step.in_sync:
            await in_thread(files.prepare_rebuild)
        await in_thread(self._check, keeps_stages=True)
        is_stuck = any(it.needs_reset for it in files.group.volumes.values())  # An earlier attempt forgot its fault.
        is_faulty = self._failed or is_stuck or files.metadata.crcs == "lost"
        if step.in_sync and (is_faulty or ROOT not in files.sizes or files.unavailable - unavailable):
            return  # It now leaves the in-sync set.
        self._verified_by = frozenset()
        for volume in files.group.volumes.values():
            volume.damage.derivation = None  # It would miss what the guest reads from another primary.
        metadata, exists = files.metadata, ROOT in files.sizes and not files.unavailable
        intact = metadata.boot_id in ("", boot_id())
        if is_faulty:
            await in_thread(files.group.reset)
            await in_thread(files.staged.recover)
        staged = step.keep_usable and exists and not metadata.partial
        staged = staged and not await in_thread(files.staged.choose_in_place)
        if not staged:
            await in_thread(files.staged.recover)
        await files.update_metadata(
            epoch=step.epoch,
            boot_id=metadata.boot_id if step.in_sync and not intact else boot_id(),
            copied=True,
            shared=True,
            unflushed=None,
            failed=False,
            suspect=metadata.suspect or is_faulty,
            crcs=files.metadata.crcs and "kept",
            partial=not (step.in_sync or staged),
        )
        self.forget_faults()
        self._term, self._fresh = None, {}
        await in_thread(self._prepare_root, step.size_bytes)
        receiver = Receiver(copy_name(files.name, step.epoch), files, self._resynced, self._captured)
        self._incoming[step.epoch] = receiver
        try:
            if staged:
                await in_thread(files.staged.begin)
        except OSError:
            del self._incoming[step.epoch]
            raise
        self._pool.exports[receiver.name] = receiver

    def _prepare_root(self, size_bytes: int) -> None:
        with self.files.group.lock:
            root = self.files.group.volumes.get(ROOT) or self.files.create(ROOT, 0)
            self.files.resize_for_resync(ROOT, root, max(size_bytes, root.size_bytes))

    def _resynced(self) -> None:
        self.files.discard_unavailable()
        self.files.write_metadata(partial=False, suspect=False, ahead=False, boot_id=boot_id())

    def _captured(self, label: str, moment: Moment) -> None:
        self._loop.call_soon_threadsafe(self._pool.captured, self.files.name, label, MomentSource.of(moment))

    def _check_again_in(self, after_s: float) -> float:
        """Have the disk checked again after a pause, and return the end of that pause."""
        self._loop.call_later(after_s + 0.01, self._changed)
        return time.monotonic() + after_s
