"""The life cycle of a ChainFire member: restoring its state, running the replica and its tasks, and shutting down.

A member knows nothing about processes, signals or client sockets; its `ClientListener` accepts clients. Its
`Environment` provides access to the machine, and the event loop provides time and threads.

A graceful shutdown transfers leadership to an up-to-date member, finishes the requests in progress and writes a last
checkpoint. A crash is safe too, because everything that was acknowledged is on disk.
"""

import asyncio
import contextlib
import random
from collections.abc import Callable, Coroutine
from functools import partial
from pathlib import Path
from typing import Any, Protocol

import msgspec

from plasmacloud.base.errors import PlasmaError, StorageError
from plasmacloud.base.logging import get_logger
from plasmacloud.base.tasks import cancel_all
from plasmacloud.base.units import format_duration
from plasmacloud.chainfire.config import ServerConfig
from plasmacloud.chainfire.datadir import DataDir, open_data_dir
from plasmacloud.chainfire.environment import Environment
from plasmacloud.chainfire.membership.peer_certificates import with_certificates
from plasmacloud.chainfire.membership.peer_identity import Evidence, KnownIdentity, PeerRegistry
from plasmacloud.chainfire.replica.checkpoints import Checkpointer
from plasmacloud.chainfire.replica.compactor import Compactor
from plasmacloud.chainfire.replica.corruption_check import CorruptionCheck
from plasmacloud.chainfire.replica.replica import Replica
from plasmacloud.chainfire.snapshots.flow import Received, SnapshotFlow
from plasmacloud.chainfire.state import cluster_version
from plasmacloud.chainfire.state.cluster_state import ClusterState
from plasmacloud.chainfire.state.member_commands import CommandKind
from plasmacloud.chainfire.state.members import Publication, format_id
from plasmacloud.chainfire.state.state_machine import StateMachine
from plasmacloud.chainfire.state.state_meta import mark_of_state
from plasmacloud.chainfire.wal_directory import check_link, place_log
from plasmacloud.raft.raft import Raft
from plasmacloud.raft_storage.disk import OsDisk
from plasmacloud.raft_storage.entry import HardState
from plasmacloud.raft_storage.install import begin_install, finish_pending, forget_asides
from plasmacloud.raft_storage.record_store import RecordStore
from plasmacloud.raft_storage.snapshot import SnapshotInfo, write_snapshot
from plasmacloud.raft_storage.wal import Wal
from plasmacloud.raft_storage.wal_errors import DiskFull
from plasmacloud.raft_storage.wal_format import Identity, LogMark
from plasmacloud.raft_storage.wal_pool import SLOW_DISK_S
from plasmacloud.rpc.status import StatusCode

_AGAIN_S = 0.1
_FOUNDER_QUIET_S = 1.0  # gives peers time to refuse a sole founder that has lost its disk and starts again
_CLOSE_S = 5.0  # how long the last checkpoint may take, and closing the log after a fatal error

log = get_logger("chainfire")


class ClientListener(Protocol):
    """The client-facing server. It is created after the state is restored and closed before the member's files."""

    async def open(self) -> None:
        """Start accepting clients, once the peer transport runs. Raises `ConfigError` if it cannot listen."""

    def set_serving(self, serving: bool) -> None:
        """Set whether the member has a leader and can serve requests."""

    async def drain(self) -> None:
        """Stop accepting clients and give the requests in progress time to finish."""

    async def close(self) -> None:
        """Disconnect all clients. This is also called after `drain`, and if `open` failed or was never called."""


class ReplicaFailed(PlasmaError):
    """The replica stopped because of an internal error."""


class RunningMember:
    """All components of one running member. Call `open`, `start` and `run`, and always `close`.

    The attributes are set by `open`.
    """

    log_class = Wal
    machine_class = StateMachine
    raft_class = Raft
    replica_class = Replica
    register_class = PeerRegistry
    check_class = CorruptionCheck

    data: DataDir
    wal: Wal
    store: RecordStore
    machine: StateMachine
    raft: Raft
    peers: PeerRegistry
    replica: Replica
    checkpointer: Checkpointer
    state_check: CorruptionCheck
    snapshots: SnapshotFlow
    listener: ClientListener

    def __init__(
        self, config: ServerConfig, environment: Environment, listener: "Callable[[RunningMember], ClientListener]"
    ) -> None:
        self.config = config
        self.environment = environment
        self.identity = Identity(config.cluster.cluster_id, config.member.id)
        self._make_listener = listener
        self._loop = asyncio.get_running_loop()
        self.fatal: asyncio.Future[None] = self._loop.create_future()  # completes only with an error
        self.fatal.add_done_callback(asyncio.Future.exception)  # mark it retrieved: it is logged, and `run` raises it
        self._received: asyncio.Future[Received] = self._loop.create_future()
        self._led = asyncio.Event()
        self._periodic_at = 0.0
        self._closers = contextlib.AsyncExitStack()

    # Startup

    def open(self, received: Received | None = None) -> None:
        """Open the data directory and restore the state. This blocks, and raises `ConfigError` or `StorageError`.

        ``received`` is a snapshot to install first.
        """
        config, environment = self.config, self.environment
        started_ns = environment.now_ns()
        self.data = open_data_dir(
            config.data_dir,
            name=config.member.name,
            cluster_id=config.cluster.cluster_id,
            member_id=config.member.id,
            now_ns=started_ns,
            # A joining member learns the cluster version from a snapshot.
            founding_version=(config.founding_version or config.tuning.newest_version)
            if config.cluster.members
            else cluster_version.FIRST,
            repair=partial(self._finish_installation, received),
            disk=environment.disk,
            randbits=environment.randbits,
        )
        self._closers.callback(self.data.close)
        if config.wal_dir is not None and (placed := place_log(config.data_dir, config.wal_dir)):
            log.info("log placed in its own directory", directory=str(placed))
        self._restore()
        log.info(
            "restored",
            name=config.member.name,
            member=format_id(config.member.id),
            cluster=format_id(config.cluster.cluster_id),
            applied=self.machine.applied_index,
            last_index=self.wal.last_index(),
            revision=self.machine.store.revision,
            took=format_duration((environment.now_ns() - started_ns) / 1e9),
        )
        self.peers = self.register_class.open(
            self.data.peers,
            config.cluster.cluster_id,
            evidence=self._evidence,
            on_fatal=self._on_fatal,
            disk=environment.disk,
        )
        self._closers.callback(self.peers.close)
        self.replica = self.replica_class(
            config,
            data=self.data,
            judge=with_certificates(self.peers.judge, config.contacts, lambda: self.machine.cluster),
            wal=self.wal,
            machine=self.machine,
            raft=self.raft,
            transport=environment.transport,
            alarms=environment.alarms,
            stopwatch=environment.stopwatch,
            on_leader_change=self._on_leader_change,
            on_fatal=self._on_fatal,
        )
        self.checkpointer = Checkpointer(
            self.replica, self.store, self.wal, interval_s=config.checkpoint_interval_s, on_fatal=self._on_fatal
        )
        self._closers.push_async_callback(self.checkpointer.close)
        check = self.check_class(self.replica, self.store, self.wal, interval_s=config.corrupt_check_s)
        self.replica.state_check = self.state_check = check
        self.listener = self._make_listener(self)
        self._closers.push_async_callback(self.listener.close)
        self._closers.push_async_callback(self.replica.stop)
        self.replica.snapshots = self.snapshots = self._snapshot_flow()
        self._closers.push_async_callback(self.snapshots.close)

    async def start(self) -> None:
        """Connect to the peers and start accepting clients. Raises `ConfigError` if an address cannot be used."""
        alone_and_new = self.wal.recovery.created and len(self.config.cluster.members) == 1
        await self.replica.start(quiet_s=_FOUNDER_QUIET_S if alone_and_new else 0.0)
        await self.listener.open()
        self.replica.on_tick = self._run_periodic_tasks
        self._start_task(self.checkpointer.run())
        self._start_task(self.state_check.run())
        self._start_task(Compactor(self.machine.store).run())

    def _start_task(self, work: Coroutine[Any, Any, None]) -> None:
        task = self._loop.create_task(work)
        task.add_done_callback(self._task_ended)
        self._closers.push_async_callback(_end, task)

    def _task_ended(self, task: "asyncio.Task[None]") -> None:
        """Treat the failure of a background task as fatal: checkpoints or maintenance would silently stop."""
        if not task.cancelled() and (error := task.exception()) is not None:
            self._on_fatal(error if isinstance(error, Exception) else ReplicaFailed(repr(error)))

    def _finish_installation(self, received: Received | None, path: Path) -> None:
        """Install a received snapshot, and finish any installation that a crash interrupted."""
        disk = self.environment.disk
        if isinstance(disk, OsDisk):  # simulated disks have no links
            check_link(path)
        if received is not None:
            begin_install(path, received.path, identity=self.identity, prepared=True, disk=disk)
        finished = finish_pending(path, disk=disk, segment_bytes=self.config.tuning.segment_bytes)
        if finished is not None:
            log.info("snapshot installed", what=finished.what)

    def _restore(self) -> None:
        """Restore the log, the applied state and Raft from disk."""
        config, environment, tuning = self.config, self.environment, self.config.tuning
        self.store = environment.stores.open(self.data.state, identity=self.identity)
        self._closers.callback(self.store.close)
        self.machine = machine = self._restore_machine()
        # Founders start after entry 1, which holds only the founding membership. A joining member lacks even that
        # entry, so it always gets a snapshot first, which is the only way it learns the membership.
        begun = LogMark(min(machine.applied_index, 1), min(machine.applied_term, 1), machine.cluster.conf.encode())
        self.wal = wal = self.log_class.open(
            self.data.wal,
            identity=self.identity,
            disk=environment.disk,
            workers=environment.workers,
            stopwatch=environment.stopwatch,
            segment_bytes=tuning.segment_bytes,
            window_bytes=tuning.window_bytes,
            initial_mark=begun,
        )
        self._closers.callback(lambda: wal.close(_CLOSE_S if self.fatal.done() else SLOW_DISK_S))
        wal.on_fatal = self._on_fatal
        wal.on_space = _on_space
        if wal.hard_state.term < wal.term(wal.last_index()):
            wal.append_blocking(HardState(wal.term(wal.last_index()), 0, wal.log_mark.index), [])
        if not wal.log_mark.index <= machine.applied_index <= wal.last_index():
            raise StorageError(
                f"the applied state in {self.data.state} is at index {machine.applied_index}, but the log in "
                f"{self.data.wal} covers {wal.log_mark.index} to {wal.last_index()}",
                hint="one of the two was replaced by another copy; restore both from the same backup, or move the data "
                "directory away and let the member join again while the others have a quorum",
            )
        self.raft = self.raft_class(
            msgspec.structs.replace(
                tuning.raft,
                id=config.member.id,
                election_ticks=config.election_ticks,
                heartbeat_ticks=config.heartbeat_ticks,
                lazy_commit=True,
            ),
            wal,
            wal.hard_state,
            machine.cluster.conf,
            machine.applied_index,
            random.Random(f"{config.member.id}/{self.data.incarnation}"),
        )

    def _restore_machine(self) -> StateMachine:
        """Restore the applied state, saving a founder's first checkpoint before the log exists.

        The founders are recorded nowhere else, so later starts need not repeat them in their flags.
        """
        config, store = self.config, self.store
        founded = ClusterState.founded(config.cluster, self.data.founding_version)
        machine = self.machine_class.restore(
            store, cluster_id=config.cluster.cluster_id, member_id=config.member.id, founding=founded
        )
        machine.set_slice(config.tuning.slice_keys)
        machine.peer_scheme = config.security.peer_scheme
        if machine.applied_index == 0 and founded.members:
            machine.skip(1, 1)
            first = machine.take_checkpoint()
            store.commit(first.puts, first.deletes, first.meta)
            machine.checkpoint_done()
        return machine

    def _snapshot_flow(self) -> SnapshotFlow:
        replica, config, wal = self.replica, self.config, self.wal
        return SnapshotFlow(
            self.data.path,
            self.data.snapshots,
            self.identity,
            make=self.make_snapshot,
            applied=lambda: self.state_check.held_index,
            continues=lambda index: index + 1 >= wal.first_index(),
            send=replica.send_snapshot_frame,
            report=replica.raft.report_snapshot,
            has_space=lambda: not replica.space.disk_is_full,
            on_received=self._on_received,
            on_fatal=self._on_fatal,
            name_of=lambda member: replica.cluster.name_of(member),
            disk=self.environment.disk,
            stores=self.environment.stores,
            config=msgspec.structs.replace(config.tuning.transfer, rate_bytes_s=config.snapshot_rate_bytes_s),
        )

    async def make_snapshot(self, path: Path) -> SnapshotInfo:
        """Write the current state to a snapshot file. Raises `StorageError`, for example if the disk is full."""
        if self.state_check.is_corrupt:
            raise StorageError(f"the data of this member is corrupt: {self.state_check.reason}")
        await self.checkpointer.save_now()
        write = partial(
            write_snapshot,
            self.store,
            path,
            cluster_id=self.config.cluster.cluster_id,
            describe=mark_of_state,
            disk=self.environment.disk,
        )
        return await self._loop.run_in_executor(None, write)

    # Running

    async def run(self, stop: asyncio.Event) -> Received | None:
        """Serve until ``stop`` is set, then transfer leadership and drain.

        Returns a received snapshot if the member must restart to install it. Raises `StorageError` if the disk fails.
        """
        ready = self._loop.create_task(self._announce())
        ready.add_done_callback(self._task_ended)
        stopped = self._loop.create_task(stop.wait())
        first: list[asyncio.Future[Any]] = [stopped, self.fatal, self._received]
        try:
            await asyncio.wait(first, return_when=asyncio.FIRST_COMPLETED)
            if self.fatal.done():
                self.fatal.result()  # raises
            if self._received.done() and not stop.is_set():
                return self._received.result()
            await self._leave()
            return None
        finally:
            for task in (ready, stopped):
                task.cancel()
            await asyncio.gather(ready, stopped, return_exceptions=True)

    async def _announce(self) -> None:
        """Publish this member's client addresses once there is a leader, then log that it is ready."""
        config = self.config
        while True:
            await self._led.wait()
            member, store_id = config.member, self.data.life.store_id
            publication = Publication(member.id, config.advertise_client, member.name, store_id)
            answer: asyncio.Future[None] = self._loop.create_future()
            self.replica.submit(CommandKind.PUBLISH, publication.encode(), _FutureWaiter(answer))
            try:
                await answer
            except _NotPublished:
                await asyncio.sleep(_AGAIN_S)  # no leader in time; retry
                continue
            log.info("ready to serve clients", clients=str(config.listen_client))
            forget = partial(forget_asides, config.data_dir, disk=self.environment.disk)
            try:
                await self._loop.run_in_executor(None, forget)
            except StorageError as error:
                log.warning("cannot delete the backup copy of the replaced data", reason=str(error))
            return

    def _run_periodic_tasks(self, now: float) -> None:
        """Run the membership, version, history and timing tasks several times a second, while the replica is awake."""
        if now < self._periodic_at:
            return
        tasks = self.replica.leader_tasks
        self._periodic_at = now + 0.75 * tasks.beat_s  # ticks do not come exactly on time
        tasks.check_members()
        self.replica.versions.check_version()
        tasks.check_history()
        tasks.adjust_timing(self.wal.metrics)

    def _evidence(self, member_id: int) -> Evidence:
        """Return the store ID and incarnation that the replicated state records for a member."""
        machine = self.machine
        member, session = machine.cluster.get(member_id), machine.sessions.get(member_id)
        known = KnownIdentity(member.store_id if member else 0, session.incarnation if session else 0)
        return Evidence(known, departed=member_id in machine.cluster.departed)

    def _on_received(self, received: Received) -> None:
        if not self._received.done():
            self._received.set_result(received)

    def _on_leader_change(self, leader: int, term: int) -> None:
        if leader == self.config.member.id:
            log.info("became leader", term=term)
        elif leader:
            log.info("leader changed", leader=self.replica.cluster.name_of(leader), term=term)
        else:
            log.warning("no leader", term=term)
        if leader != self.config.member.id:
            self.snapshots.stop_sending("this member is no longer the leader")
        if leader:
            self._led.set()
        else:
            self._led.clear()
        self.listener.set_serving(leader != 0)

    def _on_fatal(self, error: Exception) -> None:
        if self.fatal.done():
            return
        if isinstance(error, PlasmaError):
            log.error("fatal error; stopping", error=str(error))
        else:
            log.error("internal error; stopping (this is a bug)", exc_info=error)
            error = ReplicaFailed(
                f"the member stopped because of an internal error: {type(error).__name__}: {error}",
                hint="its data is intact; please report the log of this member",
            )
        self.fatal.set_exception(error)

    # Shutdown

    async def _leave(self) -> None:
        """Transfer leadership, finish pending requests and write a last checkpoint."""
        replica, config = self.replica, self.config
        if replica.is_leader and (target := replica.handover_target()):
            moved = await replica.hand_over(target, 2 * config.election_timeout_s)
            log.info("leadership handed over" if moved else "leadership transfer timed out", to=format_id(target))
        self.listener.set_serving(False)
        replica.refuse_new()
        await self.listener.drain()
        try:
            async with asyncio.timeout(_CLOSE_S):
                await self.checkpointer.save()
        except TimeoutError:
            log.warning("the last checkpoint took too long; the next start replays the log")

    async def close(self) -> None:
        """Release everything that was opened, however far `open`, `start` and `run` got."""
        try:
            await self._closers.aclose()
        except StorageError as error:
            if not self.fatal.done():
                raise
            log.error("shutdown after a fatal error also failed", error=str(error))


class MemberSupervisor:
    """The supervisor of a member, which restarts it whenever it has received a snapshot."""

    def __init__(
        self,
        config: ServerConfig,
        environment: Environment,
        listener: Callable[[RunningMember], ClientListener],
        *,
        member_class: type[RunningMember] = RunningMember,
    ) -> None:
        self.member: RunningMember | None = None  # the current incarnation
        self._config = config
        self._environment = environment
        self._listener = listener
        self._member_class = member_class

    async def run(self, stop: asyncio.Event) -> None:
        """Serve until told to stop. Raises `ConfigError` and `StorageError`."""
        received: Received | None = None
        while True:
            self.member = member = self._member_class(self._config, self._environment, self._listener)
            try:
                member.open(received)
                await member.start()
                arrived = await member.run(stop)
            finally:
                await member.close()
                self.member = None
            if arrived is None:
                return
            # While the snapshot was verified and prepared, another leader may have sent all its entries and more, so
            # the log may now start after it. The snapshot is then obsolete, and the next start removes it.
            received = arrived if arrived.info.index > member.state_check.held_index else None


async def _end(task: "asyncio.Task[None]") -> None:
    await cancel_all(task)


class _NotPublished(PlasmaError):
    """The publish command was not executed or has an unknown outcome."""


class _FutureWaiter:
    """A waiter that completes a future, so that a coroutine can await a command."""

    def __init__(self, answer: "asyncio.Future[None]") -> None:
        self._answer = answer

    @property
    def done(self) -> bool:
        return self._answer.done()

    def reply(self, _body: bytes) -> None:
        if not self._answer.done():
            self._answer.set_result(None)

    def fail(self, _code: StatusCode, message: str) -> None:
        if not self._answer.done():
            self._answer.set_exception(_NotPublished(message))


def _on_space(problem: StorageError | None) -> None:
    if problem is None:
        log.info("the disk has space for the log again")
    elif isinstance(problem, DiskFull):
        log.warning("no space to prepare the next log segment", error=str(problem))
    else:
        log.warning("the next log segment cannot be prepared", error=str(problem))
