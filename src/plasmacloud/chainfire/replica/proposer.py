"""Forwarding of commands to the leader and, on the leader, batching them into log entries.

Commands of this member's clients wait in two session queues (`session_queue`); commands forwarded by other members wait
here. All queued writes become one entry. A membership change gets its own entry and waits until the previous one is
applied.

A member that sees no progress resends everything. Commands that the leader has already logged in its current term will
be committed or lost with that term, so they are not proposed again. Otherwise, once entries took longer than the resend
timeout, every resend would slow them down further.
"""

import asyncio
from collections import deque
from collections.abc import Callable
from typing import Protocol

from plasmacloud.base.logging import get_logger
from plasmacloud.base.precise_timer import AlarmFactory
from plasmacloud.chainfire.membership.view import MembershipView, admit
from plasmacloud.chainfire.replica import frames
from plasmacloud.chainfire.replica.batching import MAX_BYTES, UNTIL_ANSWERED, Batching
from plasmacloud.chainfire.replica.disk_space import DiskSpace
from plasmacloud.chainfire.replica.session_queue import SessionQueue
from plasmacloud.chainfire.replica.waiters import Waiter
from plasmacloud.chainfire.state.commands import batch_span, check_batch, decode, encode_batch, join_batches
from plasmacloud.chainfire.state.member_commands import (
    VERSION_ORIGIN,
    CommandKind,
    RaiseVersion,
    encode_member_command,
    removes,
)
from plasmacloud.chainfire.state.state_machine import StateMachine
from plasmacloud.chainfire.tuning import Tuning
from plasmacloud.raft.errors import NotLeader, ProposalRefused
from plasmacloud.raft.raft import Raft
from plasmacloud.rpc.peer.interface import Transport

log = get_logger("chainfire")


class ProposerHost(Protocol):
    """The part of the replica that the proposer uses."""

    def wake(self) -> None:
        """Schedule the replica's pump for the end of this event loop iteration."""

    def handover_target(self) -> int:
        """Return the best voter to transfer leadership to, or 0 if none is reachable."""

    def membership_view(self) -> MembershipView:
        """Return this member's current view of the cluster."""


class Proposer:
    """A replica's proposer of commands. The replica calls `send` once per run of its pump."""

    def __init__(
        self,
        host: ProposerHost,
        *,
        raft: Raft,
        transport: Transport,
        machine: StateMachine,
        space: DiskSpace,
        writes: SessionQueue[Waiter],
        changes: SessionQueue[Waiter],
        tuning: Tuning,
        alarms: AlarmFactory,
        stopwatch: Callable[[], float],
    ) -> None:
        self._host = host
        self._raft = raft
        self._transport = transport
        self._machine = machine
        self._space = space
        self._entry_bytes = tuning.entry_bytes
        self._writes = writes
        self._changes = changes
        self._loop = asyncio.get_running_loop()
        self._forwarders: list[int] = []  # the senders of the forwarded batches
        self._forwarded: list[bytes] = []  # batches of other members, for the next entry
        self._proposed: dict[
            int, tuple[int, int]
        ] = {}  # in this term: origin -> (incarnation, last number without gap)
        self._proposed_term = 0
        self._gather_s = tuning.gather_s
        self._gathering = Batching(self._gather_s)
        self._stopwatch = stopwatch  # the loop's clock may count in milliseconds
        self._alarm = alarms(self._ring)
        self._alarm_set = False
        self._queued_changes: deque[bytes] = (
            deque()
        )  # membership commands, own and others', each for an entry of its own

    def forwarded(self, sender: int, batch: bytes) -> None:
        """Queue a batch of writes that another member forwarded. Raises `CommandError` if it is malformed."""
        check_batch(batch)
        self._forwarded.append(batch)
        self._forwarders.append(sender)

    def on_forwarded_change(self, batch: bytes) -> None:
        """Queue a membership command that another member forwarded. Raises `CommandError` if it is malformed."""
        check_batch(batch)
        self._queued_changes.append(batch)

    def applied(self, answered: int) -> None:
        """Record that entries were applied, which answered ``answered`` writes of this member's clients."""
        waiting = self._writes.queue.unsent_count
        if answered:
            self._gathering.answered(answered, waiting, self._stopwatch())
        if waiting or self._forwarded:
            self._host.wake()

    def close(self) -> None:
        """Release the batching timer."""
        self._alarm.close()

    def send(self) -> None:
        """Send due commands to the leader, or propose them if this member is the leader."""
        leader = self._raft.leader_id
        if leader == self._machine.member_id:
            self._propose_all()
            return
        # This member is no longer the leader; the senders will resend these.
        self._forwarded.clear()
        self._forwarders.clear()
        self._queued_changes.clear()
        if leader == 0 or not self._transport.is_connected(leader):
            return
        for session_queue, kind in ((self._writes, frames.COMMANDS), (self._changes, frames.CHANGE)):
            for batch in self._due(session_queue):
                self._transport.send(leader, kind + batch)

    def _due(self, session_queue: SessionQueue[Waiter]) -> list[bytes]:
        """Return the batches of a session queue that must be sent or resent now."""
        now = self._loop.time()
        batches = list(session_queue.again(now)) if session_queue.is_due(now) else []
        if session_queue.has_unsent:
            batches += session_queue.take(now)
        return batches

    def _propose_all(self) -> None:
        if not self._raft.takes_proposals:
            return
        if self._proposed_term != self._raft.term:
            self._proposed_term = self._raft.term
            self._proposed.clear()
            self._gathering = Batching(self._gather_s)
        if not self._space.may_propose(self._waiting_bytes):
            self._forwarded.clear()  # their senders will send them again
            self._forwarders.clear()
        elif not self._waits_for_more():
            self._propose_writes()
        self._queued_changes.extend(self._due(self._changes))
        if self._queued_changes and not self._raft.membership_pending:
            self._propose_change()

    def _waiting_bytes(self) -> int:
        return self._writes.queue.size_bytes + sum([len(batch) for batch in self._forwarded])

    def _propose_writes(self) -> None:
        batches, self._forwarded = self._forwarded, []
        batches += self._due(self._writes)
        batches = [batch for batch in batches if self._note_proposed(batch)]
        if batches:
            self._propose(batches)
        else:
            self._forwarders.clear()

    def _waits_for_more(self) -> bool:
        """Return whether the next entry should wait for more commands or for earlier replies (`batching`)."""
        queue = self._writes.queue
        unsent = queue.unsent_count
        wait_s = 0.0
        if (
            (unsent or self._forwarded)
            and self._gathering.worthwhile
            and queue.size_bytes <= MAX_BYTES
            and not self._writes.is_due(self._loop.time())
        ):
            wait_s = UNTIL_ANSWERED if self._answers_are_near() else self._gathering.wait_s(unsent, self._stopwatch())
        if self._alarm_set and not wait_s:
            self._alarm_set = False
            self._alarm.cancel()
        elif not self._alarm_set and 0.0 < wait_s < UNTIL_ANSWERED:
            self._alarm_set = True
            self._alarm.set(wait_s)
        return wait_s > 0.0

    def _answers_are_near(self) -> bool:
        """Return whether local clients are waiting for an entry that is being replicated or applied."""
        if not self._writes.queue.in_flight_count:
            return False
        return self._raft.applied < self._raft.last_index and self._machine.is_whole

    def _note_proposed(self, batch: bytes) -> bool:
        """Record a batch and return whether it has a command that is neither logged in this term nor executed."""
        origin, incarnation, first_seq, last_seq = batch_span(batch)
        done = 0
        known = self._proposed.get(origin)
        if known is not None and known[0] == incarnation:
            done = known[1]
        elif (session := self._machine.sessions.get(origin)) is not None and session[0] == incarnation:
            done = session[1]
        if last_seq <= done:
            return False
        if first_seq <= done + 1:  # a batch after a gap is not executed and must be proposed again
            self._proposed[origin] = (incarnation, last_seq)
        return True

    def _ring(self) -> None:
        self._alarm_set = False
        self._host.wake()

    def _propose(self, batches: list[bytes]) -> None:
        try:
            for data in join_batches(batches, self._entry_bytes):
                self._raft.propose(data)
            self._gathering.made(self._stopwatch())
            for member in self._forwarders:
                self._raft.notify_commit_now(member)
            self._forwarders.clear()
        except (NotLeader, ProposalRefused) as error:
            self._proposed.clear()
            log.debug("proposal refused, will be sent again", error=str(error))

    def _propose_change(self) -> None:
        """Propose the next membership command if it is due. `view.admit` may replace it with a refusal."""
        ((origin, incarnation, seq, ((kind, body),)),) = decode(self._queued_changes.popleft())
        if self._is_done(origin, incarnation, seq):
            self._host.wake()
            return
        leaver = removes(kind, body, self._machine.cluster.replaced_by)
        if leaver == self._machine.member_id and (target := self._host.handover_target()):
            # A leader transfers leadership before it is removed. The sender will retry with the next leader.
            log.info("transferring leadership before leaving the cluster", to=self._machine.cluster.name_of(target))
            self._raft.transfer_leader(target)
            return
        kind, body = admit(kind, body, self._host.membership_view())
        try:
            self._raft.propose_membership(encode_batch(origin, incarnation, seq, [(kind, body)]))
        except (NotLeader, ProposalRefused) as error:
            log.debug("membership change refused, will be sent again", error=str(error))

    def propose_version(self, version: int) -> bool:
        """Propose a new cluster version, or return False if that must wait. The caller checks that all are ready."""
        if self._raft.membership_pending:
            return False
        command = (CommandKind.RAISE_VERSION, encode_member_command(RaiseVersion(version)))
        try:
            self._raft.propose_membership(encode_batch(VERSION_ORIGIN, version, 1, [command]))
        except (NotLeader, ProposalRefused) as error:
            log.debug("cluster version upgrade refused; will retry", error=str(error))
            return False
        return True

    def _is_done(self, origin: int, incarnation: int, seq: int) -> bool:
        """Return whether a resent command has already been executed."""
        session = self._machine.sessions.get(origin)
        return session is not None and (incarnation, seq) <= (session.incarnation, session.last_seq)
