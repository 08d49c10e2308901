"""Invariants of a member's internal bookkeeping.

Most of this state is never sent to a peer, so rules about messages cannot see it, and an error in it causes damage only
much later and rarely. Examples are the durable log index, pending membership changes, the count of uncommitted bytes,
the log truncation mark and the set of removed members. Each is compared with the simulated disk, the log or the state
machine as soon as it changes.
"""

from collections.abc import Iterator, Mapping
from typing import TYPE_CHECKING

from plasmacloud.chainfire.replica.session_queue import SessionQueue
from plasmacloud.chainfire.replica.waiters import Waiter
from plasmacloud.chainfire.state.cluster_state import ClusterState
from plasmacloud.chainfire.state.state_meta import META_NAME, decode_state_meta
from plasmacloud.raft.membership import ConfState
from plasmacloud.raft.state import StateRole
from plasmacloud.raft_storage.entry import EntryKind
from plasmacloud.raft_storage.wal_recovery import segment_name
from plasmacloud.sim.runtime.disk import SimDisk
from plasmacloud.sim.violation import Violation

if TYPE_CHECKING:
    from plasmacloud.chainfire.replica.replica import Replica
    from plasmacloud.chainfire.running_member import RunningMember
    from plasmacloud.raft.raft import Raft

_LARGE_LOG_BYTES = 1 << 20  # with a limit this high, a run never truncates the log because of its size
LOOK_TICKS = 5  # interval between checks of pending requests
_OVERDUE_TICKS = 25
_MOMENT_S = 1e-6
_KEPT_QUESTIONS = 64


def check_durable(member: "RunningMember") -> None:
    """Check that entries considered durable were written by the WAL and would survive a power loss."""
    durable, wal = member.raft.log.durable, member.wal
    if wal.durable_index < durable:
        raise Violation(
            "what counts as durable is on the disk",
            f"member {member.raft.id:x} considers entry {durable} durable, but its WAL ends at {wal.durable_index}",
        )
    index, disk = wal._index, member.environment.disk
    if durable <= index.base_index or not isinstance(disk, SimDisk):
        return
    place = index.location(durable)
    if not disk.would_survive(wal.path / segment_name(place >> 32), place & 0xFFFFFFFF):
        raise Violation(
            "what counts as durable is on the disk",
            f"member {member.raft.id:x} considers entry {durable} durable, but a power loss could discard it",
        )


def check_segments(member: "RunningMember") -> None:
    """Check that deleted log segments are covered by the durable mark, so that no recovery needs them."""
    wal = member.wal
    if wal._segments[0].last_index > wal.durable_mark:
        raise Violation(
            "truncation is durable before a segment is deleted",
            f"member {member.raft.id:x} deleted the log before segment {wal._segments[0].segment}, up to entry "
            f"{wal._segments[0].last_index}, but its durable mark is at {wal.durable_mark}",
        )


def check_hard_state(member: "RunningMember") -> None:
    """Check that the term, vote and commit index considered durable were written by the WAL writer."""
    durable, written = member.raft._hard_state_durable, member.wal._writer._hard_state
    voted = durable.term == written.term and durable.vote not in (0, written.vote)
    if durable.term > written.term or voted or durable.commit > written.commit:
        raise Violation(
            "what counts as durable is on the disk",
            f"member {member.raft.id:x} considers {durable} durable, but its WAL has written {written}",
        )


def check_spoken(member: "RunningMember", term: int) -> None:
    """Check that a member has persisted a term before it votes or acknowledges in that term."""
    written = member.wal._writer._hard_state.term
    if written < term:
        raise Violation(
            "a term is durable before it is used",
            f"member {member.raft.id:x} sent a message in term {term}, but has persisted only term {written}",
        )


def check_candidate(raft: "Raft") -> None:
    """Check that a candidate counts votes in the latest configuration that it knows to be committed."""
    changes = raft.log.memberships
    if changes and changes[0] <= raft.log.commit:
        raise Violation(
            "a candidate has applied all membership changes",
            f"member {raft.id:x} is {raft.role.value} but has not applied the committed membership entry {changes[0]}",
        )


def check_in_force(raft: "Raft") -> None:
    """Check that a membership entry's commit is durable before the entry takes effect."""
    index, durable = raft.log.applied + 1, raft._hard_state_durable.commit
    if durable < index:
        raise Violation(
            "a configuration in force is never forgotten",
            f"member {raft.id:x} applied membership entry {index}, but its durable commit index is {durable}",
        )


def check_memberships(member: "RunningMember") -> None:
    """Check the log's list of unapplied membership entries. Only entries in memory are inspected."""
    raft = member.raft
    log = raft.log
    known = list(log.memberships)
    if len(known) > 1 and known[-2] > log.commit:
        raise Violation(
            "one membership change at a time",
            f"member {raft.id:x} has several uncommitted membership entries: {known}",
        )
    within = known == sorted(set(known)) and log.applied < known[0] and known[-1] <= log.last_index
    wrong = [index for index in known if within and _kind(member, index) not in (None, EntryKind.MEMBERSHIP)]
    if wrong or not within:
        raise Violation(
            "a log tracks its membership changes",
            f"member {raft.id:x} wrongly lists {wrong or known} as pending membership entries "
            f"(applied {log.applied}, last {log.last_index})",
        )


def _kind(member: "RunningMember", index: int) -> EntryKind | None:
    """Return the kind of a log entry, or None if the entry is not in memory."""
    log, window = member.raft.log, member.wal._index.window
    if index >= log._offset:
        return log._tail[index - log._offset].kind
    if window.first_index <= index <= member.wal.last_index():
        return window.get(index, index + 1, 1)[0].kind
    return None


def check_uncommitted(raft: "Raft") -> None:
    """Check that a fully committed log counts no uncommitted bytes. A leak would eventually block proposals."""
    if raft.log.commit == raft.log.last_index and raft._uncommitted_bytes:
        raise Violation(
            "uncommitted bytes are counted",
            f"leader {raft.id:x} has committed its whole log up to {raft.log.commit}, but still counts "
            f"{raft._uncommitted_bytes} uncommitted bytes",
        )


def check_mark(member: "RunningMember", states: Mapping[int, tuple[object, ...]], floor_before: int) -> None:
    """Check a new log truncation mark.

    ``states`` maps each applied index to the members' state summary, whose last item is the configuration.
    ``floor_before`` is the index that all members were known to have one loop iteration earlier.
    """
    mark, raft = member.wal.log_mark, member.raft
    state = states.get(mark.index)
    if state is not None:
        term, conf = state[0], state[-1]
        assert isinstance(conf, ConfState)
        if mark.term != term or mark.conf != conf.encode():
            raise Violation(
                "a truncation mark matches its index",
                f"member {raft.id:x} marked entry {mark.index} with term {mark.term}, {ConfState.decode(mark.conf)}; "
                f"expected term {term}, {conf}",
            )
    tuning, floor = member.config.tuning, member.snapshots.floor
    if tuning.max_log_bytes < _LARGE_LOG_BYTES:
        return
    if floor is not None and mark.index - floor <= tuning.max_entries and raft.log.first_index > floor + 1:
        raise Violation(
            "the log keeps entries after a snapshot in transit",
            f"member {raft.id:x} is sending a snapshot at index {floor}, but its log starts at {raft.log.first_index}",
        )
    shared = max(floor_before, member.replica.min_match_index)
    if mark.index - shared <= tuning.max_entries and raft.log.first_index > shared + 1:
        raise Violation(
            "the log keeps entries that a follower lacks",
            f"member {raft.id:x} truncated its log although a peer may have only entry {shared}; "
            f"it now starts at {raft.log.first_index}",
        )


def check_saved(member: "RunningMember", states: Mapping[int, tuple[object, ...]]) -> None:
    """Check that a new checkpoint holds the state at its index. ``states`` is the same as for `check_mark`."""
    saved = member.checkpointer._saved
    state = states.get(saved.index)
    if state is None:
        return
    encoded = member.store.meta(META_NAME)
    if encoded is None:
        return  # no checkpoint has been written yet
    meta = decode_state_meta({META_NAME: encoded})
    told = (saved.term, saved.conf)
    cluster = ClusterState.decode(meta.cluster)
    written = (meta.applied_term, meta.change_crc, meta.revision, cluster.version, cluster.conf)
    if told != (state[0], state[-1]) or (meta.applied_index == saved.index and written != state):
        raise Violation(
            "a checkpoint matches its index",
            f"member {member.raft.id:x} checkpointed index {saved.index} as {told}, {written}; expected {state}",
        )


def check_departed(member: "RunningMember") -> None:
    """Check that removed members have no session, so that their commands are no longer applied."""
    machine = member.machine
    departed = machine.cluster.departed
    if departed and not departed.keys().isdisjoint(machine.sessions):
        present = ", ".join(f"{origin:x}" for origin in departed.keys() & machine.sessions.keys())
        raise Violation(
            "removed members are ignored",
            f"member {member.raft.id:x} still accepts commands from removed members {present}",
        )


def check_leavers(member: "RunningMember", before: ConfState, conf: ConfState) -> None:
    """Check that members dropped from the configuration are recorded as removed, so that they can be notified."""
    unknown = before.all_members() - conf.all_members() - member.machine.cluster.departed.keys()
    if unknown:
        left = ", ".join(f"{each:x}" for each in sorted(unknown))
        raise Violation(
            "removed members are ignored", f"member {member.raft.id:x} did not record the removal of {left}"
        )


class ProposalCheck:
    """Checks that every command that a leader considers proposed, and would drop as a duplicate, is in its log.

    The check runs every `LOOK_TICKS` ticks and has two steps. A command considered proposed at one check must be in the
    log by then, so it must have been executed once the log is applied up to that point.
    """

    def __init__(self, replica: "Replica") -> None:
        self._replica = replica
        self._term = 0
        self._claims: dict[tuple[int, int, int], tuple[int, int]] = {}  # (last log index then, ticks overdue)

    def ticked(self, raft: "Raft") -> None:
        """Run the periodic check, which may raise `Violation`."""
        before = self._claims if raft.term == self._term else {}
        self._term, self._claims = raft.term, {}
        if not raft.takes_proposals:
            return  # its record of proposals may still be from an earlier term
        for origin, (incarnation, last_seq) in self._replica._proposer._proposed.items():
            claim = (origin, incarnation, last_seq)
            end, ticks = before.get(claim, (raft.last_index, 0))
            due = raft.applied >= end and not self._executed(*claim)
            self._claims[claim] = (end, ticks + LOOK_TICKS if due else 0)
            if ticks > _OVERDUE_TICKS:
                raise Violation(
                    "what counts as proposed is in the log",
                    f"leader {raft.id:x} of term {raft.term} considers the commands of {origin:x} up to {last_seq} "
                    f"proposed, but they were not executed by applied index {raft.applied}",
                )

    def _executed(self, origin: int, incarnation: int, last_seq: int) -> bool:
        machine = self._replica.machine
        session = machine.sessions.get(origin)
        gone = origin in machine.cluster.departed
        return gone or (session is not None and tuple(session) >= (incarnation, last_seq))


class RetryCheck:
    """Checks every `LOOK_TICKS` ticks that a member retries requests whose response may have been lost."""

    def __init__(self, replica: "Replica") -> None:
        self._replica = replica
        self._overdue: dict[tuple[object, float], int] = {}  # overdue retries, and by how many ticks
        self._transfer = (0, 0)  # the leadership transfer's target and elapsed ticks, as the leader counts them
        self._transfer_ticks = 0
        self._asked: dict[int, float] = {}  # read context -> when it was last sent to the leader
        self._led: tuple[tuple[int, int], float] = ((0, 0), 0.0)  # (leader, term), and its earliest start time
        self._looked_at = 0.0

    def asked(self, context: int) -> None:
        """Record that a read index request was sent to the leader."""
        self._asked.pop(context, None)
        self._asked[context] = self._replica._loop.time()
        if len(self._asked) > _KEPT_QUESTIONS:  # keep the pending rounds, however old they are
            rounds = {each.context for each in self._replica._reads._rounds}
            self._asked = {context: at for context, at in self._asked.items() if context in rounds}

    def ticked(self, raft: "Raft") -> None:
        """Run the periodic check, which may raise `Violation`."""
        if self._replica._leader_seen != self._led[0]:  # a leader lost and regained in one iteration is no change
            self._led = self._replica._leader_seen, self._looked_at
        self._looked_at = self._replica._loop.time()
        self._overdue = {each: self._overdue.get(each, 0) + LOOK_TICKS for each in self._find_overdue(raft)}
        if max(self._overdue.values(), default=0) > _OVERDUE_TICKS:
            raise Violation(
                "pending requests are resent",
                f"member {raft.id:x} ({raft.role.value}, term {raft.term}) did not retry an overdue request",
            )
        transfer = (raft._transferee if raft.role is StateRole.LEADER else 0, raft._transfer_elapsed)
        same = transfer[0] and transfer[0] == self._transfer[0] and transfer[1] >= self._transfer[1]
        self._transfer, self._transfer_ticks = transfer, self._transfer_ticks + LOOK_TICKS if same else 0
        if self._transfer_ticks > 2 * (raft.config.election_ticks + LOOK_TICKS):
            raise Violation(
                "a transfer of leadership ends",
                f"leader {raft.id:x} of term {raft.term} has been transferring leadership for {self._transfer_ticks} "
                "ticks",
            )

    def _find_overdue(self, raft: "Raft") -> Iterator[tuple[object, float]]:
        replica, leader = self._replica, raft.leader_id
        if not leader or not replica._running:
            return
        now = replica._loop.time()
        since = self._led[1] - _MOMENT_S
        for each in replica._reads._rounds:
            unasked = leader != raft.id and self._asked.get(each.context, 0.0) < each.again_at - each.wait_s - _MOMENT_S
            if each.index is None and (each.again_at <= now or unasked):
                yield each.context, each.again_at
        if raft.takes_proposals if leader == raft.id else replica.transport.is_connected(leader):
            for session_queue in replica.requests.session_queues:
                if leader == raft.id and not replica.space.may_propose(replica._proposer._waiting_bytes):
                    continue  # the disk is too full for the pending commands
                if _has_forgotten(session_queue, now) or _was_not_told(session_queue, since):
                    yield session_queue, session_queue._again_at


def _has_forgotten(session_queue: SessionQueue[Waiter], now: float) -> bool:
    return session_queue.queue.in_flight_count > 0 and (
        session_queue.is_due(now) or session_queue._again_at == float("inf")
    )


def _was_not_told(session_queue: SessionQueue[Waiter], since: float) -> bool:
    """Return whether the in-flight commands were last sent before the current leader took over."""
    return session_queue.queue.in_flight_count > 0 and session_queue._again_at - session_queue._again_delay_s < since
