"""The storage server: watches the records, and executes for each VM the steps that `decisions.steps` chooses.

Each VM has its own task, so that a failover never waits for another VM's disk. The event loop touches no disk.
The disks live in worker processes (see `processes`), or else in threads of this process.
"""

import asyncio
import contextlib
import functools
import math
import time
from collections.abc import Coroutine, Mapping
from typing import Final

import msgspec

from plasmacloud.base.errors import ConfigError
from plasmacloud.base.logging import get_logger
from plasmacloud.base.tasks import cancel_all, run_until_first_ends
from plasmacloud.client import Client, ClientError
from plasmacloud.client.types import KeyValue
from plasmacloud.vmc.model.drive_load import LOAD_OPTION
from plasmacloud.vmc.model.drives import DRIVE_DRAINS
from plasmacloud.vmc.model.failover_settings import FAILOVER, failover_settings_in
from plasmacloud.vmc.model.grants import GRANT_OPTION
from plasmacloud.vmc.model.invariant_alerts import RETRY_REFUSED_S, raise_alert
from plasmacloud.vmc.model.invariants import Violation
from plasmacloud.vmc.model.pool_settings import POOL_SETTINGS
from plasmacloud.vmc.model.records import ALIVE, COPIES, DEATHS, EXPORTS, HOSTS, VMS
from plasmacloud.vmc.model.replica_status import SERVER_REPORTS
from plasmacloud.vmc.model.snapshots import SNAPSHOTS
from plasmacloud.vmc.model.storage_records import REPLICA_HOLD, STORAGE_STOPS, Copies, DiskServer
from plasmacloud.vmc.model.store_identity import ROLLBACK_MARK, RollbackMarker, StoreIdentity, mark_of
from plasmacloud.vmc.qemu_programs import Qemu
from plasmacloud.vmc.storage.builtin.decisions.primary_steps import hand_over_unloaded
from plasmacloud.vmc.storage.builtin.decisions.state import Commit, Condition, PoolView, Step, StepDown
from plasmacloud.vmc.storage.builtin.decisions.steps import is_surplus, judged, next_step
from plasmacloud.vmc.storage.builtin.decisions.volume_steps import clear_finished_rollback
from plasmacloud.vmc.storage.builtin.disk.disk import Disk
from plasmacloud.vmc.storage.builtin.disk.disk_handle import DiskHandle, name_witnesses, read_states
from plasmacloud.vmc.storage.builtin.disk.pool import Pool
from plasmacloud.vmc.storage.builtin.drives.manager import DriveManager
from plasmacloud.vmc.storage.builtin.drives.usage import UsageMeter
from plasmacloud.vmc.storage.builtin.engine.listener import NbdListener
from plasmacloud.vmc.storage.builtin.engine.pacing import RateLimit
from plasmacloud.vmc.storage.builtin.files.directory import DiskMetadata, PoolDirectory
from plasmacloud.vmc.storage.builtin.files.health import DriveHealth
from plasmacloud.vmc.storage.builtin.files.shared_directory import watch_lock
from plasmacloud.vmc.storage.builtin.integrity.stored_files import StoredFiles
from plasmacloud.vmc.storage.builtin.peers.peer_monitor import PeerMonitor
from plasmacloud.vmc.storage.builtin.peers.peers import SETTLE_S
from plasmacloud.vmc.storage.builtin.processes.local_disks import LocalDisks
from plasmacloud.vmc.storage.builtin.processes.messages import DriveView, ServerView
from plasmacloud.vmc.storage.builtin.processes.spawner import Spawner
from plasmacloud.vmc.storage.builtin.processes.worker_pool import WorkerPool
from plasmacloud.vmc.storage.builtin.scrub.checksummer import convert_pool
from plasmacloud.vmc.storage.builtin.scrub.scrubber import Scrubber
from plasmacloud.vmc.storage.builtin.server.definitions import Definitions
from plasmacloud.vmc.storage.builtin.server.feeder_sessions import FeederSessions
from plasmacloud.vmc.storage.builtin.server.grant_server import GrantServer
from plasmacloud.vmc.storage.builtin.server.isolated_guests import IsolatedGuests
from plasmacloud.vmc.storage.builtin.server.load_history import LoadHistory
from plasmacloud.vmc.storage.builtin.server.placement_view import VM_PREFIXES, PlacementView
from plasmacloud.vmc.storage.builtin.server.quarantine import Quarantine
from plasmacloud.vmc.storage.builtin.server.rate_control import RateControl
from plasmacloud.vmc.storage.builtin.server.rebalancer import Rebalancer
from plasmacloud.vmc.storage.builtin.server.record_writer import RecordWriter
from plasmacloud.vmc.storage.builtin.server.registration import Registration
from plasmacloud.vmc.storage.builtin.server.serials import Serials
from plasmacloud.vmc.storage.builtin.settings import PoolSettings
from plasmacloud.vmc.storage.builtin.snapshots.manager import SnapshotManager
from plasmacloud.vmc.storage.shared.disks import placement
from plasmacloud.vmc.storage.shared.disks.copy_schedule import MoveQueue, RepairQueue, priority_of
from plasmacloud.vmc.storage.shared.disks.membership import members
from plasmacloud.vmc.storage.shared.disks.record_view import RETRY_S, RecordView, decoded, vm_of
from plasmacloud.vmc.storage.shared.disks.steps import Vm, Write
from plasmacloud.vmc.storage.shared.disks.volume_changes import AmendSpec
from plasmacloud.vmc.storage.shared.error_throttle import ErrorThrottle
from plasmacloud.vmc.storage.shared.nbd import wire
from plasmacloud.vmc.storage.shared.tls import PoolTls, log_hosts_without_certificates

_PREFIXES: Final = (
    *(prefix for prefix in placement.PREFIXES if prefix != SERVER_REPORTS),
    ALIVE,
    DEATHS,
    DRIVE_DRAINS,
    EXPORTS,
    FAILOVER,
    HOSTS,
    POOL_SETTINGS,
    REPLICA_HOLD,
    ROLLBACK_MARK,
    STORAGE_STOPS,
)
_RECHECK_S: Final = 1.0
_PAUSE_WITHIN_S: Final = 2.0
_STOP_S: Final = 20.0

log = get_logger("pool")


class PoolServer:
    """Serves a pool's directory through ``listener``. ``own`` has the constant fields of the server's record."""

    def __init__(
        self,
        client: Client,
        own: DiskServer,
        files: PoolDirectory,
        qemu: Qemu,
        listener: NbdListener,
        tls: PoolTls,
        settings: PoolSettings,
        spawner: Spawner | None,
    ) -> None:
        self._client = client
        self._record, self._name, self._server = own, own.pool, own.name
        self._listener = listener
        self._wake = asyncio.Event()
        self._rate = RateControl(settings.resync_rate, own.address)
        self.stored = StoredFiles(files.directory, tls, self._linked_addresses)
        self._pool = Pool(
            files=files,
            qemu=qemu,
            changed=self._mark_due,
            exports=listener.exports,
            closed_exports=listener.closed_exports,
            tls=tls,
            stored=self.stored,
            limit=self._rate.limit,
            checksum_limit=RateLimit(settings.scrub_rate),
        )
        self._health = DriveHealth(files.directory)
        self._health.update_space()
        self._guest_authorities = frozenset[str]()
        self._workers = None if spawner is None else WorkerPool(spawner, self._pool, listener, self._view_for_workers)
        self._disk_set = self._workers or LocalDisks(self._pool, lambda: self._monitor.silent())
        self.disks: Mapping[str, DiskHandle] = self._disk_set.disks
        self._drives = DriveManager(self._pool, self._server, settings.drives, self._health, self.disks)
        self._usage = UsageMeter(files.directory, self._health, files.drives, self.disks)
        self._load = LoadHistory(self._disk_set.read_load)
        self._rebalancer = Rebalancer(client, own.pool)
        self.scrubber = Scrubber(client, own, self._pool, self.disks, settings)
        self._monitor: PeerMonitor = PeerMonitor(client, self._server, tls, self.disks, self._wake.set)
        self._registration = Registration(client, own, files.images, settings, self._describe)
        self.feeders = FeederSessions(self.disks)
        self._errors = ErrorThrottle("read the store")
        self.snapshots = SnapshotManager(client, own.pool, own.name, self._pool, self.disks)
        self._pool.term_of = self._read_term
        self._pool.captured, self._pool.snapshot_source = self.snapshots.keep, self.snapshots.source
        self._isolated, marker = (
            IsolatedGuests(self.disks),
            None if files.shared else files.directory / "grants",
        )
        self._grants = GrantServer(client, self._server, marker, self._isolated)
        self._records = RecordView(client, self._grants.before_write)
        self._writer = RecordWriter(self._server, self._records)
        self._serials = Serials(client, self._server, self.disks, files.directory / "store-receipt")
        self._rollbacks = RollbackMarker(client)
        self._definitions = Definitions(client, self._server, self.disks, lambda: (self._watched, self._placement))
        self._working: dict[str, asyncio.Task[None]] = {}  # by VM
        self._giving_up: dict[str, asyncio.Task[None]] = {}  # by VM: see `_give_up_if_hung`
        self._due: set[str] = set()  # VMs to check next
        self._watched: Mapping[str, KeyValue] = {}
        self._view = PlacementView()
        self._placement = self._view.update({}, ())
        self._unclaimed: dict[str, dict[str, int]] = {}  # by disk: the volumes that have no metadata
        self._witnessed: dict[str, str] = {}  # by disk: the incarnation that was told its in-sync replicas
        self._changed_keys: set[str] = set()
        self._unread_keys: set[str] = set()  # the changes that the placement does not include yet
        self._own_vms: set[str] = set()  # the VMs for which `_concerns` holds
        self._needs_all_records = True  # whether a placement decision of this server depends on foreign disks
        self._pool_view = PoolView(name=self._server, pool=own.pool, address=own.address, tls=tls.required)
        self._quarantine = Quarantine(files.directory / "quarantine", time.monotonic())
        self._repairs, self._moves = RepairQueue(), MoveQueue(own.pool)
        self._moving: dict[str, float] = {}  # by disk that may move: the deadline of its guest's pause, or infinity
        self._recheck_at = 0.0  # when to check all its own VMs again

    async def run(self) -> None:
        """Serve until cancelled. Raises `PlasmaError` if the server cannot start."""
        upkeep, serving = asyncio.create_task(self._disk_set.run()), asyncio.create_task(self._serve())
        try:
            done, _ = await asyncio.wait({upkeep, serving}, return_when=asyncio.FIRST_COMPLETED)
            done.pop().result()
        finally:
            await cancel_all(serving)  # This syncs the disks, for which their workers must still run.
            await cancel_all(upkeep)

    async def _serve(self) -> None:
        self._listener.options[GRANT_OPTION] = self._grants.option_handler()
        self._listener.options[wire.OPT_STORED_FILE] = self.stored.respond
        self._listener.options[LOAD_OPTION] = self._load.option_handler()
        self._client.share_watch([*_PREFIXES, SNAPSHOTS])
        files = self._pool.files
        await self._drives.check()
        volumes = files.volumes()
        # Primaries cost more than secondaries, so each worker should get its share of both.
        for name, metadata in sorted(files.read_metadata().items(), key=lambda item: item[1].copied):
            self._disk_set.add(name, metadata, volumes.pop(name, {}))
        self._unclaimed = volumes
        try:
            await self._disk_set.reopen()
            log.info("serving disks", pool=self._name, address=self._record.address, disks=len(self.disks))
            async with asyncio.TaskGroup() as tasks:
                for job in (self._registration.run(), self._health.run(), self._quarantine.run(), self._follow()):
                    tasks.create_task(job)
                tasks.create_task(self._monitor.probes.run())
                tasks.create_task(self.snapshots.follower.run())
                tasks.create_task(self.scrubber.run())
                tasks.create_task(convert_pool(self._pool))
                tasks.create_task(self.scrubber.offers.run())
                tasks.create_task(self._serials.run())
                tasks.create_task(self._drives.run())
                tasks.create_task(self._usage.run())
                tasks.create_task(self._load.run())
                tasks.create_task(self._rate.run())
                tasks.create_task(self._rebalancer.run(self._servers_to_balance))
                tasks.create_task(self._definitions.run())
                if files.shared:
                    tasks.create_task(watch_lock(files))
                if self._pool.tls.required:
                    tasks.create_task(log_hosts_without_certificates(self._client))
        finally:
            self._listener.close()
            await cancel_all(*self._working.values(), *self._giving_up.values())
            stops = (asyncio.wait_for(disk.run(Disk.stop), _STOP_S) for disk in self.disks.values())
            for problem in await asyncio.gather(*stops, return_exceptions=True):
                if problem is not None:
                    log.warning("cannot sync a replica at shutdown", problem=str(problem) or "timeout")
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self._serials.advance(), _RECHECK_S)

    def _describe(self) -> DiskServer:
        mirrors = [(name, mirror) for name, disk in self.disks.items() for mirror in disk.mirrors().values()]
        server = msgspec.structs.replace(
            self._record,
            free_bytes=self._health.rounded_free_bytes,
            total_bytes=self._health.total_bytes,
            full=self._health.is_full,
            problem=self._health.problem,
            resyncs={disk: mirror.progress for disk, mirror in mirrors if mirror.progress is not None},
            resync_errors={name: it for name, disk in self.disks.items() if (it := disk.file_status().resync_error)},
            restores=self.feeders.describe(),
            uploading_bytes=self.snapshots.promises.total_bytes,
            scrub=self.scrubber.status(),
            links=self._monitor.peers.report(),
            file_systems=self._usage.report(),
            uncopied_snapshots=self.snapshots.follower.uncopied,
            lost_power=tuple(name for name, disk in self.disks.items() if not disk.replica_state().intact),
            faulty_replicas=tuple(name for name, disk in self.disks.items() if disk.file_status().is_faulty),
        )
        return self._drives.describe(server)

    def _servers_to_balance(self) -> dict[str, DiskServer]:
        servers = self._placement.places.active(self._name) if self._registration.leads else {}
        return {name: server for name, server in servers.items() if not self._placement.is_drained(name)}

    def _linked_addresses(self) -> list[str]:
        return [peer.address for peer in self._pool_view.peers.values() if peer.answers is not False]

    async def _read_term(self, disk: str) -> int | None:
        copies = decoded((await self._client.get(COPIES + disk)).first, Copies)
        if copies is None or copies.deleted or copies.awaited or self._server in copies.diverged:
            return None
        return copies.term if copies.server == self._server and disk not in self._serials.unchecked else None

    def _view_for_workers(self) -> ServerView:
        drives = self._pool.files.drives.all
        return ServerView(
            silent_servers=self._monitor.silent(),
            peer_addresses=frozenset(self._linked_addresses()),
            guest_authorities=self._guest_authorities,
            drives=tuple(DriveView(each.path, each.drive_class, each.folder, each.health.problem) for each in drives),
        )

    # -- watching the store -----------------------------------------------------------------------------------------

    async def _follow(self) -> None:
        """Check the VMs whenever a record changes."""
        while True:
            try:
                await self._serials.check()
                async with self._client.mirror(_PREFIXES) as mirror:
                    self._changed_keys.update(self._watched)  # Any key of an earlier mirror may be gone.
                    mirror.subscribe(self._changed_keys.update)
                    self._records.mirror = self._registration.mirror = mirror
                    self._grants.follow(mirror)
                    self._errors.succeeded()
                    while True:
                        await self._rollbacks.update(mirror)
                        self._wake.clear()
                        revision = mirror.revision
                        self._dispatch()
                        await run_until_first_ends(mirror.changed(revision, _RECHECK_S), self._wake.wait())
            except ClientError as error:
                self._errors.failed(error)
                await asyncio.sleep(RETRY_S)
            except ConnectionError:  # A worker has ended during the check of the serial numbers.
                await asyncio.sleep(RETRY_S)

    def _dispatch(self) -> None:
        """Start a task for each VM that needs a step. Changed VMs are checked at once, and local ones periodically."""
        if not self._registration.is_current:
            self._recheck_at = 0.0
            self._monitor.peers.restart_absences(time.monotonic())
            return
        self._refresh()
        self._survey_peers()
        if time.monotonic() >= self._recheck_at:
            self._recheck_at = time.monotonic() + _RECHECK_S
            self._due |= self._own_vms
            if self._needs_all_records:
                self._schedule_copies()
            self._forget_foreign_disks()
        due, self._due = self._records.with_new_names(self._due | self._monitor.waiting), set()
        self._monitor.waiting.clear()
        has_unready_disks = not all(disk.is_ready for disk in self.disks.values())
        for name in due:
            if name not in self._working and any(self._next(vm) is not None for vm in self._claim(name)):
                self._start(self._working, name, self._work(name))
            elif name in self._working or has_unready_disks:
                self._give_up_if_hung(name)

    def _claim(self, name: str) -> list[Vm]:
        """Return the VMs of this name that concern this server, and note whether to check the name periodically."""
        own = [vm for vm in self._records.vms(name) if self._concerns(vm)]
        (self._own_vms.add if own else self._own_vms.discard)(name)
        return own

    def _forget_foreign_disks(self) -> None:
        for name, disk in list(self.disks.items()):
            if disk.is_blank and self._own_vms.isdisjoint(
                self._records.with_new_names({disk.file_status().metadata.vm})
            ):
                self._disk_set.remove(name)
                self._quarantine.forget(name)
                self._witnessed.pop(name, None)
                self._monitor.forget(name)

    def _concerns(self, vm: Vm) -> bool:
        """Return whether this server has a part of the VM's disk, or may have to create or delete the disk."""
        disk, copies = self.disks.get(vm.disk or ""), vm.copies
        has_unloaded_files = vm.disk in self._unclaimed or vm.disk in self._pool.files.unreadable
        listed = () if copies is None else (*members(copies), *copies.holders, *copies.awaited, *copies.diverged)
        if has_unloaded_files or self._server in listed or (disk is not None and not disk.is_blank):
            return True
        return vm.spec is not None and vm.spec.pool == self._name and (vm.spec.deleted or copies is None)

    def _is_foreign(self, key: str) -> bool:
        """Return whether a record belongs to a VM that neither concerns this server nor did so before."""
        if not key.startswith(VM_PREFIXES) or vm_of(key) in self._own_vms:
            return False
        if key.startswith(COPIES):
            copies = self._records.copies(key)
            return copies is not None and not self._concerns(Vm(name=copies.vm, copies=copies))
        return not any(map(self._concerns, self._records.vms(vm_of(key))))

    def _refresh(self) -> None:
        """Bring the placement up to date with the watched records, unless only those of foreign VMs have changed."""
        assert self._records.mirror is not None
        relevant = [key for key in self._changed_keys if not self._is_foreign(key)]
        is_outdated = bool(relevant or (self._changed_keys and self._needs_all_records))
        self._unread_keys |= self._changed_keys
        self._changed_keys.clear()
        if not is_outdated:
            return
        self._due.update(vm_of(key) for key in relevant if key.startswith(VM_PREFIXES))
        self._watched, view = self._records.mirror.current, self._view.cluster_records
        self._records.index(self._watched, self._unread_keys)
        self._placement, self._unread_keys = self._view.update(self._watched, self._unread_keys), set()
        self._drives.follow(view, self._placement, self._name)
        hosts = (host.record for host in self._placement.inventory.hosts.values())
        self._guest_authorities = frozenset(host.guest_ca for host in hosts if host is not None and host.guest_ca)
        self._listener.trust_guests_of(self._guest_authorities)
        self._needs_all_records = any(
            map(self._awaits_placement, self._records.with_new_names(self._own_vms | self._due))
        )
        self._schedule_copies()
        self._rate.follow(view)
        peers = self._monitor.peers
        peers.settings, peers.hosts = failover_settings_in(view), self._placement.inventory.hosts
        peers.stopped = {key.removeprefix(STORAGE_STOPS) for key in view if key.startswith(STORAGE_STOPS)}
        peers.zones = self._placement.inventory.zones
        peers.register(self._placement.places.active(self._name), self._placement.machines, time.monotonic())
        self._survey_peers()
        self._wake.set()

    def _schedule_copies(self) -> None:
        now = time.monotonic()  # Ordering the moves takes a pass over all disks, so only a server with one does it.
        turns = self._moves.turns(self._placement, now) if self._needs_all_records else set()
        self._due.update(vm_of(COPIES + disk) for disk in (*(turns ^ self._moving.keys()), *self._repairs.waiting))
        self._moving = {disk: self._moving.get(disk, math.inf) for disk in turns}

    def _may_hand_over(self, vm: Vm, disk: str) -> bool:
        """Return whether a moving disk may change its primary: its guest has paused, or has missed the deadline."""
        if disk in self._moving:
            is_asked, now = vm.export is not None and vm.export.moving, time.monotonic()
            self._moving[disk] = min(self._moving[disk], now + _PAUSE_WITHIN_S) if is_asked else math.inf
        return self._placement.is_still(vm.name) or time.monotonic() > self._moving.get(disk, 0.0)

    def _awaits_placement(self, name: str) -> bool:
        """Return whether a VM's disk has yet to be created, or waits for its turn to move from this primary."""
        copies = self._placement.copies_of(name)
        if copies is None:
            return name in self._placement.inventory.vms
        return copies.server == self._server and self._placement.is_misplaced(copies)

    def _survey_peers(self) -> None:
        """Update the view of the other servers."""
        assert self._records.mirror is not None
        view = msgspec.structs.replace(
            self._pool_view,
            leads=self._registration.leads,
            holds=REPLICA_HOLD in self._watched,
            settled=self._registration.held_s >= SETTLE_S,
            starting=self._registration.age_s < SETTLE_S,
            store_id=StoreIdentity(self._records.mirror.cluster_id, mark_of(self._watched.get(ROLLBACK_MARK))).store_id,
        )
        view = self._monitor.survey(view, has_store=self._registration.held.is_set())
        view = view.with_peers([self._server], failing=bool(self._health.problem))
        if view != self._pool_view:
            self._pool_view, self._recheck_at = view, 0.0
        if self._workers is not None:
            self._workers.share_view()

    def _start(self, tasks: dict[str, asyncio.Task[None]], name: str, job: Coroutine[object, object, None]) -> None:
        tasks[name] = asyncio.create_task(job)
        tasks[name].add_done_callback(functools.partial(self._task_ended, tasks, name))

    def _task_ended(self, tasks: dict[str, asyncio.Task[None]], name: str, task: asyncio.Task[None]) -> None:
        del tasks[name]
        if not task.cancelled() and (error := task.exception()) is not None:
            log.error("internal error in the task of a disk", vm=name, exc_info=error)
        else:
            self._mark_due(name)

    def _mark_due(self, name: str) -> None:
        self._due.add(name)
        self._wake.set()

    # -- executing steps --------------------------------------------------------------------------------------------

    def _disk(self, vm: Vm) -> DiskHandle | None:
        """Return the VM's disk, or None if the VM has no owner or an invalid disk name."""
        if vm.disk is None:
            return None
        if vm.disk not in self.disks:
            try:
                metadata = DiskMetadata(vm=vm.original_name or vm.name, uuid=vm.uuid)
                if vm.disk in self._pool.files.unreadable:
                    metadata = DiskMetadata.replacement(metadata.vm, metadata.uuid)
                self._disk_set.add(vm.disk, metadata, self._unclaimed.pop(vm.disk, {}))
            except ConfigError:
                return None
        return self.disks[vm.disk]

    def _next(self, vm: Vm) -> Step | None:
        disk = self._disk(vm)
        if disk is None or not disk.is_ready or disk.name in self._serials.unchecked or self._rollbacks.is_pending:
            return None
        step = self._choose_step(vm, disk)
        # A server without its lease may have been replaced. A restored store would accept its writes nonetheless.
        return None if isinstance(step, Commit | Write) and not self._registration.is_current else step

    def _choose_step(self, vm: Vm, disk: DiskHandle) -> Step | None:
        copies, (state, replica) = vm.copies, read_states(disk)
        view = msgspec.structs.replace(self._pool_view, incarnation=disk.incarnation)
        is_member = copies is not None and self._server in members(copies)
        if copies is not None and not is_member and self._server not in copies.holders and not replica.epoch:
            return next_step(vm, state, replica, view)
        if copies is not None and self._witnessed.get(disk.name) != disk.incarnation:
            self._witnessed[disk.name] = disk.incarnation
            if self._server in copies.complete and copies.store_id in (0, view.store_id) and not copies.awaited:
                disk.post(name_witnesses, copies)
        wanted = self._placement.wanted(vm.name)
        serves = copies is not None and copies.server == self._server
        is_short = copies is not None and len(copies.complete) < wanted
        is_faulty = replica.ailing or replica.condition is not Condition.SOUND
        needs_order = copies is None or (serves and (is_short or vm.disk in self._moving or is_faulty))
        view = msgspec.structs.replace(
            view.with_peers(self._drives.failing_servers(disk), failing=True),
            wanted=wanted,
            order=self._placement.order(vm.name) if needs_order else (),
            may_move=vm.disk in self._moving,
            guest_is_idle=self._may_hand_over(vm, disk.name),
        )
        view = self._monitor.for_disk(vm, disk, replica, view, self._placement)
        if is_member and copies is not None and copies.epoch >= replica.epoch:
            self._quarantine.exempt(disk.name)
        elif copies is not None and is_surplus(copies, replica, view) and not self._is_needed(disk, copies):
            is_due = self._quarantine.has_ended(disk.name, view.store_id, replica.epoch, time.monotonic())
            is_full = self._health.is_full or self._drives.is_on_full_drive(disk)
            view = msgspec.structs.replace(view, may_discard=is_due or is_full)
        step = next_step(vm, state, replica, view)
        if not (copies and serves and is_short and (step.copies if isinstance(step, Commit) else copies).joining):
            self._repairs.withdraw(disk.name)
        elif not self._repairs.admits(copies, priority_of(self._placement, copies), time.monotonic()):
            step = next_step(vm, state, replica, msgspec.structs.replace(view, copying=True))
        return clear_finished_rollback(vm.current_spec, copies) if step is None and copies and serves else step

    def _is_needed(self, disk: DiskHandle, copies: Copies) -> bool:
        """Return whether an outdated replica may repair the disk, or save a full copy if the disk moves here."""
        if not self.scrubber.offers.has_offered(disk, copies):
            return True
        is_placed = self._server in self._placement.places.servers
        return not is_placed or self._server in self._placement.order(copies.vm)[: self._placement.wanted(copies.vm)]

    async def _work(self, name: str) -> None:
        """Execute steps until nothing is left to do for this VM."""
        began = time.perf_counter()
        while True:
            self._refresh()
            busy = next((vm for vm in self._records.vms(name) if self._next(vm) is not None), None)
            disk = None if busy is None else self._disk(busy)
            if disk is None:
                return
            async with disk.lock:
                vm = next((vm for vm in self._records.vms(name) if vm.disk == disk.name), None)
                step = None if vm is None else self._next(vm)
                if vm is not None and step is not None:
                    await self._execute(vm, disk, step, began)
            await asyncio.sleep(0)

    async def _execute(self, vm: Vm, disk: DiskHandle, step: Step, began: float) -> None:
        """Execute a step that has just been chosen. A record is written only if the disk confirms its state."""
        if isinstance(step, Violation):
            await self._refuse(step)
            return
        if not isinstance(step, Write | Commit | AmendSpec):
            await disk.do(step, vm.owner.generation if vm.owner is not None else 0)
            return
        seen, incarnation = self._writer.conditions(vm, step), disk.incarnation
        if not await disk.confirm():
            return
        if isinstance(step, Write):
            await self._writer.publish(vm, step.export, seen, began)
        elif isinstance(step, Commit):
            await self._writer.commit(vm, disk, step, seen, incarnation)
        else:
            await self._records.put(VMS + vm.name, step.spec, *seen)

    async def _refuse(self, violation: Violation) -> None:
        await raise_alert(self._client, violation)
        await asyncio.sleep(RETRY_REFUSED_S)

    def _give_up_if_hung(self, name: str) -> None:
        """Give up a replica whose current step waits for a hung disk, or that no worker can load.

        This needs no lock and no confirmation, because another server may take over at any time anyway.
        """
        for vm in self._records.vms(name):
            disk = self.disks.get(vm.disk or "")
            if disk is None or vm.copies is None or name in self._giving_up:
                continue
            if disk.is_ready and not disk.lock.locked():
                continue
            if not (disk.replica_state().ailing or self._health.problem or self._drives.failing_servers(disk)):
                continue
            if disk.incarnation:
                step = self._choose_step(vm, disk)
            else:
                step = judged(hand_over_unloaded(vm.copies, self._pool_view), vm, disk.replica_state(), self._pool_view)
            if isinstance(step, Violation):
                self._start(self._giving_up, name, self._refuse(step))
            elif isinstance(step, StepDown):
                disk.post(Disk.disconnect_hosts)
            elif isinstance(step, Commit) and self._server not in step.copies.complete and not vm.copies.deleted:
                commit = self._writer.commit(vm, disk, step, self._writer.conditions(vm, step), disk.incarnation)
                self._start(self._giving_up, name, commit)
