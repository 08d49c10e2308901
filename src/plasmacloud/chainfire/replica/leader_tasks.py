"""The leader's periodic maintenance: it carries out the decisions of `policy`.

The leader ends joint configurations, promotes learners that have caught up, reports silent members, removes learners
that never connected, and compacts excess history (`auto_compaction`). These commands take the same path as client
requests. Every member also adapts its election timeout to the measured latency (`election_timeout`).
"""

import asyncio
from collections.abc import Mapping
from typing import Protocol

from plasmacloud.base.logging import get_logger
from plasmacloud.base.units import format_duration
from plasmacloud.chainfire.config import ServerConfig
from plasmacloud.chainfire.membership.policy import (
    Decision,
    JoinProgress,
    MembershipPolicy,
    Promote,
    RemoveStaleLearner,
    ReportBack,
    ReportDead,
)
from plasmacloud.chainfire.membership.view import ACTIVE_S, MembershipView, build_view
from plasmacloud.chainfire.replica.auto_compaction import HistoryLimit, HistoryRetention
from plasmacloud.chainfire.replica.election_timeout import ElectionTiming
from plasmacloud.chainfire.replica.version_tasks import releases
from plasmacloud.chainfire.replica.waiters import Waiter
from plasmacloud.chainfire.state.member_commands import CommandKind, PromoteMember, RemoveMember, encode_member_command
from plasmacloud.chainfire.state.state_machine import StateMachine
from plasmacloud.raft.raft import Raft
from plasmacloud.raft_storage.wal_metrics import WalMetrics
from plasmacloud.rpc.peer.interface import Transport
from plasmacloud.rpc.peer.release import Release
from plasmacloud.rpc.proto.rpc_pb2 import CompactionRequest
from plasmacloud.rpc.status import StatusCode

_BEAT_S = 0.1

log = get_logger("chainfire")


class _Decided:
    """A waiter for an automatic membership change. A failure is logged, and the policy decides again."""

    done = False

    def __init__(self, what: str, policy: MembershipPolicy) -> None:
        self._what = what
        self._policy = policy

    def reply(self, _body: bytes) -> None:
        self._policy.settled()

    def fail(self, code: StatusCode, message: str) -> None:
        self._policy.settled()
        log.info("automatic membership change was refused", what=self._what, code=code.name, reason=message)


class _Compacting:
    """A waiter for an automatic compaction."""

    done = False

    def __init__(self) -> None:
        self.over = False

    def reply(self, _body: bytes) -> None:
        self.over = True

    def fail(self, code: StatusCode, message: str) -> None:
        self.over = True
        log.debug("automatic compaction failed; will retry", code=code.name, reason=message)


class LeaderHost(Protocol):
    """The part of the replica that the leader tasks use."""

    @property
    def is_leader(self) -> bool:
        """Whether this member believes that it is the leader."""

    @property
    def stopping(self) -> bool:
        """Whether the member has stopped accepting requests."""

    @property
    def change_waits(self) -> bool:
        """Whether a membership command from this member is pending."""

    def submit(self, kind: int, body: bytes, waiter: Waiter) -> None:
        """Execute a command."""

    def snapshot_percent(self) -> Mapping[int, int]:
        """Return the progress of outgoing snapshot transfers, by member ID."""


class LeaderTasks:
    """A replica's periodic tasks. Most act only while it is the leader."""

    def __init__(
        self,
        host: LeaderHost,
        *,
        config: ServerConfig,
        raft: Raft,
        machine: StateMachine,
        transport: Transport,
        release: Release,
    ) -> None:
        self._host = host
        self._config = config
        self._raft = raft
        self._machine = machine
        self._transport = transport
        self._release = release
        self._policy = MembershipPolicy(config.policy)
        self._loop = asyncio.get_running_loop()
        self._timing = ElectionTiming(config.election_timeout_s, keepalive_s=transport.keepalive_s, beat_s=self.beat_s)
        self._history = HistoryLimit(config.history_limit_bytes, machine.store.loaded_marks)
        self._retention = HistoryRetention(config.retention, machine.store.revision_times)
        self._compacting: _Compacting | None = None
        transport.on_round_trip = self._timing.round_trip

    @property
    def beat_s(self) -> float:
        """The interval between runs of the periodic tasks, in seconds."""
        return max(self._config.heartbeat_interval_s, _BEAT_S)

    @property
    def election_timeout_s(self) -> float:
        """The election timeout in force: the configured one, or more."""
        return self._config.election_timeout_s * self._timing.factor

    def view(self) -> MembershipView:
        """Return this member's current view of the cluster."""
        config, raft = self._config, self._raft
        return build_view(
            self._machine.cluster,
            raft.status(),
            tick_s=config.tick_s,
            active_s=max(ACTIVE_S, 4 * config.heartbeat_interval_s),
            change_pending=raft.membership_pending,
            snapshot_percent=self._host.snapshot_percent(),
            election_timeout_s=(self.election_timeout_s, config.election_timeout_s),
            releases=releases(config.member.id, self._release, self._transport.peers()),
        )

    def progress(self) -> Mapping[int, JoinProgress]:
        """Return the progress of each learner. The result is empty unless this member is the leader."""
        return self._policy.progress(self.view()) if self._host.is_leader else {}

    def adjust_timing(self, disk: WalMetrics) -> None:
        """Adapt the election timeout to network and disk latency. Call this every `beat_s` on every member."""
        config, raft, timing = self._config, self._raft, self._timing
        before, voters = timing.factor, raft.conf.all_voters()
        factor = timing.observe(
            self._loop.time(),
            others=voters - {config.member.id},
            quorum=len(voters) // 2 + 1,
            leader=raft.leader_id,
            syncs=disk.syncs,
            sync_seconds=disk.sync_seconds,
        )
        if factor == before:
            return
        log.info(
            "election timeout adjusted to network and disk",
            now=format_duration(self.election_timeout_s),
            configured=format_duration(config.election_timeout_s),
        )
        raft.set_timeouts(round(config.election_ticks * factor), config.heartbeat_ticks)
        self._policy.set_round(self.election_timeout_s)

    def check_history(self) -> None:
        """Compact the history if it exceeds its limit. Call this every `beat_s` on every member."""
        host, store = self._host, self._machine.store
        revision = self._history.compaction_target(store.written_bytes, store.revision)
        revision = max(revision, self._retention.compaction_target(self._loop.time(), store.revision))
        if revision <= max(store.compact_revision, 0) or not host.is_leader or host.stopping:
            return
        if self._compacting is None or self._compacting.over:
            self._compacting = _Compacting()
            body = CompactionRequest(revision=revision).SerializeToString()
            host.submit(CommandKind.COMPACT, body, self._compacting)

    def check_members(self) -> None:
        """Run the membership policy. Call this every `beat_s` on every member."""
        host = self._host
        if host.stopping:
            return
        if not host.is_leader:
            self._policy.stand_by(self._loop.time())
            return
        view = self.view()
        decisions = self._policy.decide(view, self._loop.time())
        if view.joint and not view.change_pending and not host.change_waits:
            host.submit(CommandKind.LEAVE_JOINT, b"", _Decided("leaving the joint configuration", self._policy))
        for decision in decisions:
            self._carry_out(decision)

    def _carry_out(self, decision: Decision) -> None:
        name = self._machine.cluster.name_of(decision.member_id)
        if isinstance(decision, ReportDead):
            log.warning("member is not responding", member=name, silent_s=round(decision.silent_s))
        elif isinstance(decision, ReportBack):
            log.info("member is responding again", member=name)
        elif isinstance(decision, Promote):
            log.info("promoting a learner that has caught up", member=name)
            body = encode_member_command(PromoteMember(decision.member_id))
            self._host.submit(CommandKind.MEMBER_PROMOTE, body, _Decided(f"promoting {name}", self._policy))
        else:
            why = decision.why if isinstance(decision, RemoveStaleLearner) else f"silent for {decision.silent_s:.0f} s"
            log.warning("removing a member", member=name, reason=why)
            body = encode_member_command(RemoveMember(decision.member_id))
            self._host.submit(CommandKind.MEMBER_REMOVE, body, _Decided(f"removing {name}", self._policy))
