"""The replica: the I/O layer that connects a member's pure components.

All decisions are made elsewhere: in `raft` (leadership and commit), `ProposalQueue` and `ReadQueue` (pending requests),
and `StateMachine` (commands). This module moves bytes between them, the log, the peers and the clients, on one event
loop. Proposing, applying and ticking have their own modules (`proposer`, `applier`, `tick_timer`).

Requests, frames and completed disk writes that arrive in one event loop iteration are only queued. One run of the
*pump* then serves them together: one log entry for all commands, one disk write, one frame to each follower and one
read round. Higher load makes the batches larger, so the cost per request falls.

Durability order: an entry or a vote is acknowledged (``Ready.after_sync``, and the leader's own share in the commit
index through ``Raft.advance``) only once the log reports it on disk. The applied state is written later, in
checkpoints, and the log is truncated only after a checkpoint has finished.
"""

import asyncio
from collections.abc import Callable, Mapping
from functools import partial
from typing import TypeVar

from plasmacloud.base.errors import PlasmaError
from plasmacloud.base.logging import get_logger
from plasmacloud.base.precise_timer import AlarmFactory
from plasmacloud.chainfire.config import ServerConfig
from plasmacloud.chainfire.datadir import DataDir
from plasmacloud.chainfire.membership.peer_identity import MemberRejected, rejection_error
from plasmacloud.chainfire.membership.policy import JoinProgress
from plasmacloud.chainfire.membership.view import MembershipView, min_match_index
from plasmacloud.chainfire.replica import frames
from plasmacloud.chainfire.replica.applier import Applier
from plasmacloud.chainfire.replica.client_requests import ClientRequests
from plasmacloud.chainfire.replica.corruption_check import CorruptionCheck
from plasmacloud.chainfire.replica.disk_space import DiskSpace
from plasmacloud.chainfire.replica.handover import best_successor
from plasmacloud.chainfire.replica.leader_tasks import LeaderTasks
from plasmacloud.chainfire.replica.lease_tasks import LeaseTasks
from plasmacloud.chainfire.replica.peer_addresses import PeerAddresses, own_address
from plasmacloud.chainfire.replica.proposer import Proposer
from plasmacloud.chainfire.replica.request_stats import RequestStats
from plasmacloud.chainfire.replica.stalled_log import StalledLog
from plasmacloud.chainfire.replica.tick_timer import TickTimer
from plasmacloud.chainfire.replica.version_tasks import VersionTasks, own_release
from plasmacloud.chainfire.replica.waiters import (
    LAGS,
    NO_LEADER,
    NO_SPACE,
    STOPPING,
    TOO_MANY_REQUESTS,
    ReadWaiter,
    Waiter,
)
from plasmacloud.chainfire.snapshots.flow import SnapshotFlow
from plasmacloud.chainfire.state.cluster_state import ClusterState
from plasmacloud.chainfire.state.cluster_version import peer_versions
from plasmacloud.chainfire.state.member_commands import CommandKind
from plasmacloud.chainfire.state.members import format_id
from plasmacloud.chainfire.state.state_machine import StateMachine
from plasmacloud.raft.codec import decode_message, encode_message
from plasmacloud.raft.messages import Message, MessageType
from plasmacloud.raft.raft import Raft, Ready
from plasmacloud.raft_storage.wal import Wal
from plasmacloud.rpc.peer.admission import PeerValidator
from plasmacloud.rpc.peer.interface import TransportFactory
from plasmacloud.rpc.peer.wire import PeerRefusal, RefusalCode
from plasmacloud.rpc.status import StatusCode

_LEADERLESS_S = 0.9  # refuse requests after this long without a leader, or three election timeouts if longer
_EXPIRE_TICKS = 5
_FOLLOWER_TICKS = 12  # the most ticks that an idle follower sleeps through: longer than a heartbeat interval
_AS_USER = int(CommandKind.AS_USER)

T = TypeVar("T")

log = get_logger("chainfire")


class Replica:
    """The driver of one member. The server calls `start` and `stop`; the services use the rest."""

    proposer_class = Proposer
    lease_tasks_class = LeaseTasks
    space_class = DiskSpace
    version_tasks_class = VersionTasks

    def __init__(
        self,
        config: ServerConfig,
        *,
        data: DataDir,
        judge: PeerValidator,
        wal: Wal,
        machine: StateMachine,
        raft: Raft,
        transport: TransportFactory,
        alarms: AlarmFactory,
        stopwatch: Callable[[], float],
        on_leader_change: Callable[[int, int], None],
        on_fatal: Callable[[Exception], None],
    ) -> None:
        """Create the replica. ``on_fatal`` is called once if it stops because of a fatal error."""
        self.config = config
        self.member_id = config.member.id
        self.machine = machine
        self.raft = raft
        self._wal = wal
        self._data = data
        self._on_leader_change = on_leader_change
        self._on_fatal = on_fatal
        self._loop = asyncio.get_running_loop()
        version_min, version = peer_versions(machine.cluster, config.tuning.newest_version)
        founding = machine.cluster.founding_version if machine.cluster.conf.voters else 0
        self.release = own_release(config.tuning.newest_version, founding, hold=config.hold_version)
        self.transport = transport(
            version=version,
            version_min=version_min,
            cluster_id=config.cluster.cluster_id,
            member_id=self.member_id,
            name=config.member.name,
            store_id=data.life.store_id,
            incarnation=data.life.incarnation,
            earlier=data.life.earlier,
            address=str(own_address(config, machine.cluster)),
            release=self.release,
            judge=judge,
            on_refused=self._on_refused,
            on_stranger=self._on_stranger,
            on_frame=self._on_frame,
            on_batch_end=self._on_frames,
            on_lost=self._on_peer_lost,
            on_connected=self._on_peer_connected,
        )
        self._peer_addresses = PeerAddresses(config, self.transport)
        self.request_stats = RequestStats()
        self.requests = ClientRequests(config, data.incarnation, self.request_stats)
        self._reads = self.requests.reads
        self.space = self.space_class(self, wal)
        self._proposer = self.proposer_class(
            self,
            raft=raft,
            transport=self.transport,
            machine=machine,
            space=self.space,
            writes=self.requests.writes,
            changes=self.requests.changes,
            tuning=config.tuning,
            alarms=alarms,
            stopwatch=stopwatch,
        )
        self._applier = Applier(self, raft=raft, machine=machine, proposer=self._proposer, requests=self.requests)
        self.leader_tasks = LeaderTasks(
            self, config=config, raft=raft, machine=machine, transport=self.transport, release=self.release
        )
        self.versions = self.version_tasks_class(self, machine=machine, newest_version=config.tuning.newest_version)
        self.leases = self.lease_tasks_class(self, first_number=data.incarnation, tick_s=_EXPIRE_TICKS * config.tick_s)
        self._readys_in_flight = 0
        self._stalled_log = StalledLog(_EXPIRE_TICKS * config.tick_s, config.election_timeout_s)
        self._pump_scheduled = False
        self._frames_matter = False  # frames other than Raft messages have arrived
        self._running = False
        self._stopping = False
        self._leader_seen = (0, 0)  # (leader, term)
        self._leader_known_at = self._loop.time()
        self._leaderless = False  # no leader for longer than a failover takes
        self._ticks = 0
        self._timer = TickTimer(config.tick_s, self._deliver_ticks)
        self.on_tick: Callable[[float], None] | None = None  # called with the time after ticks were delivered
        self.min_match_index = 0  # every member has the log up to here
        self.snapshots: SnapshotFlow | None = None  # set by the server before `start`
        self.state_check: CorruptionCheck  # likewise

    # What the server and the services use

    async def start(self, quiet_s: float = 0.0) -> None:
        """Listen for the other members, dial them, and begin to tick, ``quiet_s`` seconds later."""
        self.follow_members()
        await self.transport.start(self.config.listen_peer.host, self.config.listen_peer.port)
        self._running = True
        self._timer.start(quiet_s)
        self.wake()

    def submit(self, kind: int, body: bytes, waiter: Waiter, user: bytes = b"") -> None:
        """Execute a command exactly once through the leader, and deliver the result to the waiter.

        ``user`` is the sender (`auth_commands.encode_user`). The command is refused if they lack permission.
        """
        if self._cannot_serve(waiter):
            return
        if self.space.refuses(kind, body):
            waiter.fail(StatusCode.RESOURCE_EXHAUSTED, NO_SPACE)
            return
        if user:
            body = b"%b%c%b" % (user, kind, body)
            kind = _AS_USER
        self.requests.submit(kind, body, waiter)
        self.wake()

    def read(self, waiter: ReadWaiter) -> None:
        """Call ``waiter.run`` when the local state includes everything acknowledged before this call."""
        if self._cannot_serve(waiter):
            return
        if self.requests.sheds_read():
            waiter.fail(StatusCode.RESOURCE_EXHAUSTED, TOO_MANY_REQUESTS)
            return
        self.requests.read(waiter)
        self.wake()

    def _cannot_serve(self, waiter: Waiter | ReadWaiter) -> bool:
        if not (self._stopping or self._leaderless or self.space.lags):
            return False
        reason = STOPPING if self._stopping else NO_LEADER if self._leaderless else LAGS
        waiter.fail(StatusCode.UNAVAILABLE, reason)
        return True

    def confirm(self, waiter: ReadWaiter) -> None:
        """Queue a leadership confirmation for lease renewals. Unlike `read`, it is not refused under overload."""
        self.requests.read(waiter)
        self.wake()

    @property
    def stopping(self) -> bool:
        """Whether the member has stopped accepting requests."""
        return self._stopping

    @property
    def leaderless(self) -> bool:
        """Whether there has been no leader for so long that requests fail immediately."""
        return self._leaderless

    @property
    def between_leaders(self) -> bool:
        """Whether this member has had a leader, and the time that a failover may take has not run out."""
        return self.request_stats.leaders_seen > 0 and not self._leaderless

    @property
    def change_waits(self) -> bool:
        """Whether a membership command from this member is pending."""
        return len(self.requests.changes.queue) > 0

    @property
    def leader_id(self) -> int:
        """The leader as this member knows it; 0: none."""
        return self.raft.leader_id

    @property
    def reachable_leader_id(self) -> int:
        """The leader, or 0 if this member cannot send to it: it may then hear heartbeats, but it falls behind."""
        return self.leader_id if self.is_leader or self.transport.is_connected(self.leader_id) else 0

    @property
    def is_leader(self) -> bool:
        """Whether this member believes that it is the leader."""
        return self.raft.leader_id == self.member_id

    @property
    def raft_term(self) -> int:
        """The term reported in replies: that of the last applied entry, as in etcd.

        Clients such as Patroni abandon a member whose term decreases between replies. Replies to writes are built by
        the state machine, which knows no other term.
        """
        return self.machine.applied_term

    @property
    def cluster(self) -> ClusterState:
        """The membership as of the local state."""
        return self.machine.cluster

    async def at_entry_boundary(self, work: Callable[[], T]) -> T:
        """Call ``work`` when no entry is partly applied and return its result (`Applier.at_entry_boundary`)."""
        return await self._applier.at_entry_boundary(work)

    def membership_view(self) -> MembershipView:
        """Return this member's current view of the cluster."""
        return self.leader_tasks.view()

    def snapshot_percent(self) -> Mapping[int, int]:
        """Return the progress of outgoing snapshot transfers, by member ID."""
        return {} if self.snapshots is None else self.snapshots.percent()

    def join_progress(self) -> Mapping[int, JoinProgress]:
        """Return the progress of each learner. The result is empty unless this member is the leader."""
        return self.leader_tasks.progress()

    async def hand_over(self, target: int, timeout: float) -> bool:
        """Transfer leadership; True when another member leads before the timeout. Only on the leader."""
        self._timer.catch_up()
        self.raft.transfer_leader(target)
        self.wake()
        deadline = self._loop.time() + timeout
        while self._loop.time() < deadline:
            if not self.is_leader and self.raft.leader_id != 0:
                return True
            if not self.transport.is_connected(target):
                return False
            await asyncio.sleep(min(0.001, self.config.tick_s))
        return False

    def handover_target(self) -> int:
        """Return the best voter to transfer leadership to, or 0 if none is reachable."""
        return self.space.successor() or best_successor(self.raft, self.transport.is_connected)

    async def stop(self) -> None:
        """Fail all pending requests and close the peer connections. The log stays open."""
        self._stopping = True
        self.requests.stop()
        self.leases.close()
        self._running = False
        self._timer.stop()
        self._proposer.close()
        await self.transport.close()

    def refuse_new(self) -> None:
        """Stop accepting requests. Those in progress are finished."""
        self._stopping = True

    def pending(self) -> tuple[int, int]:
        """Return the numbers of unanswered commands and reads of this member's clients."""
        commands, reads = self.requests.pending()
        return commands, reads + self.leases.pending()

    # Events: each is recorded and wakes the pump

    def wake(self) -> None:
        """Schedule the pump for the end of this event loop iteration."""
        if not self._pump_scheduled:
            self._pump_scheduled = True
            self._loop.call_soon(self._pump)

    def _on_frames(self) -> None:
        """Handle the end of a batch of received frames. A follower pumps at once instead of waiting for more."""
        if self.raft.leader_id == self.member_id:
            if self._frames_matter or self.raft.has_ready() or self._leader_seen != (self.member_id, self.raft.term):
                self.wake()  # most replies beyond the majority change nothing
        elif not self._pump_scheduled:
            self._pump()

    def _on_frame(self, sender: int, frame: bytes) -> None:
        self._timer.catch_up()
        kind = frame[:1]
        if kind == frames.RAFT:
            message = decode_message(frame[1:])
            if message.sender != sender or message.to != self.member_id:
                raise PlasmaError(f"raft message from {message.sender:x} to {message.to:x} on the wrong connection")
            if message.entries and not self.space.takes(message.entries):
                return
            try:
                self.raft.step(message)
            except Exception as error:  # noqa: BLE001 - see _fail
                self._fail(error)
            return
        self._frames_matter = True
        if kind == frames.COMMANDS:
            self._proposer.forwarded(sender, frame[1:])
        elif kind == frames.CHANGE:
            self._proposer.on_forwarded_change(frame[1:])
        elif kind == frames.SNAPSHOT:
            if self.snapshots is not None:
                self.snapshots.on_frame(sender, frame[1:])
        elif kind == frames.LEASE_QUERIES:
            self.leases.on_queries(sender, frame[1:])
        elif kind == frames.LEASE_ANSWERS:
            self.leases.on_answers(frame[1:])
        elif kind == frames.SPACE:
            self.space.on_space_report(sender, frame)
        elif kind == frames.ADDRESS:
            self._peer_addresses.on_address(sender, frame[1:])
        elif kind == frames.FLOOR:
            self.min_match_index = frames.read_index(frame)
        elif kind == frames.STATE:
            self.state_check.on_report(sender, frame)
        elif kind == frames.REBUILD:
            if self.snapshots is not None and self.is_leader:
                self.snapshots.request(sender, frames.read_index(frame))
        else:
            raise PlasmaError(f"unknown frame type {kind!r}")

    def _on_peer_lost(self, member_id: int) -> None:
        if self._running:
            self._timer.catch_up()
            self.raft.peer_lost(member_id)
            self.wake()

    def _on_refused(self, accuser: int, refusal: PeerRefusal) -> None:
        """Stop because a peer reports that this member has lost data or was removed."""
        if self._running and refusal.code is RefusalCode.AMNESIA:
            self._data.withdraw()
        member = self.cluster.get(accuser)
        self._fail(rejection_error(member.name if member else format_id(accuser), self.member_id, refusal))

    def _on_peer_connected(self, member_id: int) -> None:
        self._peer_addresses.introduce(member_id, self.cluster)
        if member_id == self.raft.leader_id:
            self.requests.send_again_soon()
            self.leases.leader_changed()
            self.wake()
        if self.snapshots is not None:
            self.snapshots.connected(member_id)

    # Time

    def _deliver_ticks(self, count: int, missed: int, now: float) -> None:
        if not self._running:
            return
        polls = (self._ticks + count) // _EXPIRE_TICKS > self._ticks // _EXPIRE_TICKS
        self._ticks += count
        try:
            for _ in range(count - 1):
                self.raft.tick()
            self.raft.tick(missed)
            if self.snapshots is not None:
                self.snapshots.tick()
            if polls:
                self._expire(now)
            if self.on_tick is not None:
                self.on_tick(now)
        except Exception as error:  # noqa: BLE001 - see _fail
            self._fail(error)
            return
        self._timer.schedule(self._idle_ticks())
        late = self.leases.waits or self.requests.is_due(now)
        if late or self.raft.has_ready() or self._reads.has_waiting:
            self.wake()

    def _idle_ticks(self) -> int:
        """Return the number of ticks after which this member has to wake up."""
        if (
            not self.requests.is_idle
            or self.leases.pending()
            or (self.snapshots is not None and self.snapshots.is_busy)
        ):
            return 1
        return min(self.raft.quiet_ticks(), _EXPIRE_TICKS if self.is_leader else _FOLLOWER_TICKS)

    def _expire(self, now: float) -> None:
        self.space.poll()
        self._transfer_if_disk_hangs()
        self._peer_addresses.poll(self.cluster, now)
        if self.raft.leader_id != 0:
            self._leader_known_at = now
        # Requests wait out a failover, but fail at once in a cluster that has lost its quorum.
        self._leaderless = now - self._leader_known_at > max(_LEADERLESS_S, 3 * self.config.election_timeout_s)
        self.requests.expire(now, leaderless=self._leaderless)
        self.leases.poll(now)
        if self.raft.leader_id != 0:
            self._retry_read_rounds(self._reads.due_for_retry(now))

    def _transfer_if_disk_hangs(self) -> None:
        is_overtaken = self.is_leader and self._readys_in_flight > 0 and self.raft.commit > self.machine.applied_index
        if self._stalled_log.must_transfer(is_overtaken=is_overtaken) and (target := self.handover_target()):
            # Nothing is logged, because the log file is usually on the same disk.
            self.raft.transfer_leader(target)

    # The pump

    def _pump(self) -> None:
        self._timer.catch_up()
        self._pump_scheduled = self._frames_matter = False
        if self._running:
            try:
                self._serve()
                if self._timer.planned > 1:
                    self._timer.schedule(self._idle_ticks())
            except Exception as error:  # noqa: BLE001 - see _fail
                self._fail(error)

    def _fail(self, error: Exception) -> None:
        """Stop at once. After a failure of the log, the state or Raft, any further message could be a false promise."""
        if self._running:
            self._running = False
            self._on_fatal(error)

    def _serve(self) -> None:
        if self._leader_seen != (self.raft.leader_id, self.raft.term):
            self._leader_changed()
            self._proposer.send()  # commands that waited for a leader are sent with the first entry of its term
        self._drive()
        if self._leader_seen != (self.raft.leader_id, self.raft.term):
            self._leader_changed()
        self._proposer.send()
        self.leases.send()
        self._ask_reads()
        self._drive()
        self.transport.flush()  # the others work while this member applies
        self._applier.run()
        self.leases.settle()
        if self.requests.answer_reads(self.machine.applied_index):
            self.wake()

    def _drive(self) -> None:
        """Process Raft's pending output: messages, log writes and committed entries."""
        raft = self.raft
        while raft.has_ready():
            ready = raft.ready()
            self._send(ready.messages)
            if ready.must_sync:
                self.transport.flush()  # the others' disks need not wait for this one
            if ready.must_sync or (ready.number and self._readys_in_flight):
                self._readys_in_flight += 1
                self._wal.append(ready.hard_state, ready.entries, partial(self._on_durable, ready))
            else:
                self._finish(ready)
            self._applier.take(ready.committed)
            for context, index in ready.read_states:
                self._reads.confirmed(context, index)

    def _on_durable(self, ready: Ready) -> None:
        self._readys_in_flight -= 1
        self._stalled_log.write_finished()
        if self._running:
            try:
                self._finish(ready)
                self.transport.flush()
            except Exception as error:  # noqa: BLE001 - see _fail
                self._fail(error)
            self.wake()

    def _finish(self, ready: Ready) -> None:
        self.raft.advance(ready)
        self._send(ready.after_sync)

    def _send(self, messages: list[Message]) -> None:
        for message in messages:
            if message.type is MessageType.SNAPSHOT:
                assert self.snapshots is not None
                log.debug(
                    "member needs a snapshot",
                    member=self.cluster.name_of(message.to),
                    log_begins=self._wal.first_index(),
                )
                self.snapshots.request(message.to)
            elif not self.transport.send(message.to, frames.RAFT + encode_message(message)):
                self.raft.peer_unreachable(message.to)

    def _leader_changed(self) -> None:
        self._leader_seen = (self.raft.leader_id, self.raft.term)
        self._on_leader_change(*self._leader_seen)
        if self.raft.leader_id != 0:
            self.request_stats.leaders_seen += 1
            self._leader_known_at, self._leaderless = self._loop.time(), False
            self.requests.send_again_soon()
            self.leases.leader_changed()
            self._retry_read_rounds(self._reads.due_for_retry(self._loop.time(), all_of_them=True))

    def _ask_reads(self) -> None:
        while self._reads.has_waiting and self.raft.leader_id != 0:
            self.raft.read_index(self._reads.start_round(self._loop.time()))

    def _retry_read_rounds(self, contexts: list[int]) -> None:
        for context in contexts:
            self.raft.read_index(context)

    def follow_members(self) -> None:
        """Dial the members of the cluster, unless this one has left it."""
        if self.member_id in self.cluster.departed:
            if not self._running:
                raise MemberRejected(
                    f"{self.config.member.name} has been removed from the cluster",
                    hint="to bring this machine back as a new member, start it with an empty --data-dir and --join",
                )
            # The others may still need this member to acknowledge the entry. Once they have applied the removal they
            # refuse it, and it exits (`_on_refused`).
            log.warning("this member has been removed from the cluster")
            return
        self._peer_addresses.follow(self.cluster)

    def raise_version(self, version: int) -> bool:
        """Propose the next cluster version on the leader. Return False if that must wait."""
        self.wake()
        return self._proposer.propose_version(version)

    def follow_version(self) -> None:
        """Refuse peers that do not support the newly raised cluster version."""
        log.info("cluster version upgraded", version=self.cluster.version)
        self.transport.require_version(peer_versions(self.cluster)[0])

    def _on_stranger(self, member_id: int, address: str) -> None:
        self._peer_addresses.welcome(member_id, address, self.cluster)

    # Snapshots and log truncation

    def send_snapshot_frame(self, member_id: int, frame: bytes) -> bool:
        self.wake()  # the pump flushes
        return self.transport.send(member_id, frames.SNAPSHOT + frame)

    def share_min_match_index(self) -> None:
        """On the leader, broadcast the index up to which all members have the log (`min_match_index`)."""
        if not self.is_leader:
            return
        self.min_match_index = min_match_index(self.membership_view())
        frame = frames.floor(self.min_match_index)
        for member in self.cluster.members:
            if member.id != self.member_id:
                self.transport.send(member.id, frame)
