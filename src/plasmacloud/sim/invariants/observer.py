"""Safety invariants, checked after every event loop iteration of every member.

The observer inspects each member's state (the replica, its log and its state machine) and its outgoing Raft messages.
It keeps the authoritative record of which entry was committed at each index, who led each term, which votes were
granted and how far each member has acknowledged. The first contradiction raises `Violation` and ends the run.

The rules are those of figure 3 of the Raft paper, the durability of votes and acknowledgements, and ChainFire's own
invariants. Only changed state is checked, so an idle iteration costs almost nothing.
"""

from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING

import msgspec

from plasmacloud.raft.membership import ConfState
from plasmacloud.raft.state import StateRole
from plasmacloud.sim.invariants.applied_states import AppliedStates
from plasmacloud.sim.invariants.durability import (
    check_candidate,
    check_departed,
    check_durable,
    check_hard_state,
    check_leavers,
    check_mark,
    check_memberships,
    check_saved,
    check_segments,
    check_spoken,
    check_uncommitted,
)
from plasmacloud.sim.invariants.execution import check_store
from plasmacloud.sim.model import Model
from plasmacloud.sim.runtime.trace import Trace
from plasmacloud.sim.violation import Violation

if TYPE_CHECKING:
    from plasmacloud.chainfire.running_member import RunningMember
    from plasmacloud.raft.raft import Raft

_HASH_EVERY = 64  # compare full state hashes at every nth index; the running checksum is always compared
_KEPT = 5000  # number of recent indexes for which records are kept


class Promise(msgspec.Struct):
    """The highest term and acknowledgement that a member has sent, which must survive its restarts."""

    term: int = 0
    acknowledged: int = 0  # up to this index, in `acknowledged_term`
    acknowledged_term: int = 0


class Seen(msgspec.Struct):
    """The state of a member incarnation at its last check."""

    member: object = None
    state: tuple[object, ...] = ()
    term: int = 0
    role: StateRole = StateRole.FOLLOWER
    commit: int = 0
    applied: int = 0
    durable: int = 0
    mark: object = None
    segment: object = None  # the oldest log segment
    saved: object = None
    floor: int = 0
    hard_state: object = None
    conf: ConfState | None = None
    matches: dict[int, int] = {}  # a leader's match index for each member


class Observer:
    """Records the global history of a cluster and checks each member against it."""

    def __init__(self, trace: Trace) -> None:
        self.elections = 0
        self.candidacies = 0  # number of elections started
        self.commit = 0  # the highest commit index known to any member
        self.leaders: dict[int, int] = {}  # term -> member
        self.model = Model()
        self.on_vote: dict[int, Callable[[], None]] = {}  # called once when the member requests or grants a vote
        self._trace = trace
        self._votes: dict[tuple[int, int], int] = {}  # (term, voter) -> candidate that received the vote
        self._pre_votes: set[tuple[int, int, int]] = set()  # (proposed term, voter, candidate)
        self._heirs: dict[tuple[int, int], int] = {}  # (term, leadership transfer target) -> log index that it needs
        self._terms = {0}  # terms that have had a candidate
        self._entries: dict[int, int] = {}  # committed: index -> term
        self._committed_in: dict[int, int] = {}  # index -> term of the first member to see it committed
        self._states = AppliedStates(_KEPT)
        self._confs: dict[int, ConfState] = {}  # index of a membership entry -> resulting configuration
        self.latest_conf = ConfState()
        self._latest_at = -1  # the index at which `latest_conf` took effect
        self._left: set[int] = set()
        self._promises: dict[int, Promise] = {}
        self.on_begin: Callable[[RunningMember], None] = lambda _: None  # called when a member starts
        self.on_version: Callable[[int], None] = lambda _: None  # called with a member's cluster version
        self._joints: set[ConfState] = set()
        self._lost: dict[int, Promise] = {}  # promises that members made before they lost their disks
        self._seen: dict[int, Seen] = {}

    # Outgoing messages

    def promised(self, member_id: int, term: int, transport: object = None) -> None:
        """Record that a member sent a message in ``term``. ``transport`` identifies the sending incarnation."""
        member = self._speaking(member_id, transport)
        if member is not None:
            check_spoken(member, term)
        promise = self._promises.get(member_id)
        if promise is None:
            promise = self._promises[member_id] = Promise()
        promise.term = max(promise.term, term)

    def voted(self, voter: int, term: int, candidate: int) -> None:
        """Record a granted vote. Raises `Violation` if the voter already voted for another candidate in the term."""
        self._notice_vote(voter)
        given = self._votes.setdefault((term, voter), candidate)
        if given != candidate:
            raise Violation(
                "a vote is never forgotten",
                f"member {voter:x} voted twice in term {term}: for {given:x} and then for {candidate:x}",
            )

    def took_part(self, member_id: int) -> None:
        """Check that the sender of a vote or acknowledgement has not lost its disk."""
        if member_id in self._lost:
            raise Violation(
                "a member that lost data stays silent",
                f"member {member_id:x} voted or acknowledged entries after losing its disk",
            )

    def pre_voted(self, voter: int, term: int, candidate: int) -> None:
        """Record a granted pre-vote for a future term."""
        self._pre_votes.add((term, voter, candidate))

    def stood(self, candidate: int, term: int, index: int, transport: object = None) -> None:
        """Record a vote request for a log that ends at ``index``. ``transport`` identifies the sending incarnation."""
        self._terms.add(term)
        self._notice_vote(candidate)
        raft = self._speaker(candidate, transport)
        if raft is None or raft.term != term or raft.role is StateRole.FOLLOWER:
            return  # no longer a candidate, so the vote is irrelevant
        if raft.log.durable < index:
            raise Violation(
                "a candidate's log is durable",
                f"candidate {candidate:x} requested votes in term {term} for a log up to {index}, but the log is "
                f"durable only up to {raft.log.durable}",
            )

    def _speaker(self, member_id: int, transport: object) -> "Raft | None":
        """Return the Raft state of the incarnation that owns ``transport``, or None if it is not yet observed."""
        member = self._speaking(member_id, transport)
        return None if member is None else member.raft

    def _speaking(self, member_id: int, transport: object) -> "RunningMember | None":
        seen = self._seen.get(member_id)
        if seen is None:
            return None
        member: RunningMember = seen.member  # type: ignore[assignment]
        return member if member.replica.transport is transport else None

    def _notice_vote(self, member_id: int) -> None:
        if self.on_vote and (on_vote := self.on_vote.pop(member_id, None)) is not None:
            on_vote()

    def record_transfer(self, member_id: int, term: int, index: int) -> None:
        """Record a leadership transfer to ``member_id``, which requires the target's log to reach ``index``."""
        self._heirs[term, member_id] = min(index, self._heirs.get((term, member_id), index))

    def acknowledged(self, member_id: int, term: int, index: int, leader: int, transport: object = None) -> None:
        """Record and check a follower's acknowledgement up to ``index``. ``transport`` identifies its incarnation."""
        if self.leaders.get(term) != leader:
            raise Violation(
                "only the leader of the term is followed",
                f"member {member_id:x} acknowledged entries to {leader:x}, which is not the leader of term {term}",
            )
        raft = self._speaker(member_id, transport)
        if raft is not None:
            self._check_acknowledged(raft, term, index, leader)
        self._counts(member_id, term, index)

    def _counts(self, member_id: int, term: int, index: int) -> None:
        """Record that the leader of ``term``, possibly the member itself, relies on it having ``index``."""
        promise = self._promises.setdefault(member_id, Promise())
        if (term, index) > (promise.acknowledged_term, promise.acknowledged):
            promise.acknowledged_term, promise.acknowledged = term, index

    def _check_acknowledged(self, raft: "Raft", term: int, index: int, leader: int) -> None:
        own, leads = raft.log, self._seen.get(leader)
        if raft.term != term:
            return  # sent to a former leader about the log at that time, so no longer relevant
        if own.durable < index:
            raise Violation(
                "what was acknowledged is durable",
                f"member {raft.id:x} acknowledged entry {index}, but its log is durable only up to {own.durable}",
            )
        if leads is None:
            return
        other: Raft = leads.member.raft  # type: ignore[attr-defined]
        known = own.first_index <= index and other.log.first_index <= index <= other.log.last_index
        if other.term == term and other.role is StateRole.LEADER and known and other.log.term(index) != own.term(index):
            raise Violation(
                "acknowledged entries match the leader's",
                f"member {raft.id:x} acknowledged entry {index} with term {own.term(index)}, but the leader "
                f"{leader:x} has it with term {other.log.term(index)}",
            )

    def forgets(self, member_id: int) -> None:
        """Record that a member lost its disk to a fault that the cluster must tolerate."""
        promise = self._promises.pop(member_id, None)
        if promise is not None:
            self._lost[member_id] = promise
        self._seen.pop(member_id, None)

    def joint_seen(self, conf: ConfState) -> None:
        """Count a joint configuration the first time that it takes effect on any member."""
        if conf not in self._joints:
            self._joints.add(conf)
            self._trace.count("joint configurations")

    def has_left(self, member_id: int) -> bool:
        """Return whether the member was removed from the configuration."""
        return member_id in self._left

    def belongs(self, member_id: int) -> bool:
        """Return whether the member is in the latest configuration."""
        return member_id in self.latest_conf.all_members()

    def electorates(self) -> list[frozenset[int]]:
        """Return every voter set in which some member currently believes that it needs a majority."""
        members = self.latest_conf.all_members()
        confs = [
            self.latest_conf,
            *(
                seen.conf
                for member, seen in self._seen.items()
                if member in members and member not in self._lost and seen.conf
            ),
        ]
        found = {voters for conf in confs for voters in (conf.voters, conf.outgoing) if voters}
        return sorted(found, key=sorted)

    # Member state

    def look(self, member: "RunningMember") -> None:
        """Check a member after an event loop iteration. Raises `Violation` if an invariant does not hold."""
        raft = member.raft
        seen = self._seen.get(raft.id)
        if seen is None or seen.member is not member:
            seen = self._seen[raft.id] = self._begin(member)
        log = raft.log
        state = (raft.term, raft.role, raft.leader_id, raft.vote, log.commit, log.applied, log.last_index, log.durable)
        if state != seen.state:
            self._changed(member, raft, seen)
            seen.state = state
        if raft._hard_state_durable is not seen.hard_state:
            seen.hard_state = raft._hard_state_durable
            check_hard_state(member)
        if member.wal._segments[0] is not seen.segment:
            seen.segment = member.wal._segments[0]
            check_segments(member)
        if member.wal.log_mark is not seen.mark:
            seen.mark = member.wal.log_mark
            check_mark(member, self._states.checksums, seen.floor)

    def _begin(self, member: "RunningMember") -> Seen:
        """Start tracking a new incarnation, and check that it remembers what earlier ones promised."""
        raft = member.raft
        promise = self._promises.get(raft.id)
        if promise is not None:
            self._check_memory(raft, promise)
        self.on_begin(member)
        applied = member.machine.applied_index
        self._trace.count("starts")
        if member.wal.recovery.torn is not None:
            self._trace.count("logs with a torn end")
        if member.wal.log_mark.index > 1:
            self._trace.count("starts from a shortened log")
        before = self._seen.get(raft.id)
        if before is not None and applied > before.commit:
            self._trace.count("snapshots installed")
        self._note_conf(applied, raft.conf)
        self._check_applied(member, applied)
        if member.machine.is_whole:
            check_store(self.model, member)
        self._terms.add(raft.term)
        return Seen(member=member, commit=applied, applied=applied, mark=member.wal.log_mark, conf=raft.conf)

    def _check_memory(self, raft: "Raft", promise: Promise) -> None:
        if raft.term < promise.term:
            raise Violation(
                "a term never falls",
                f"member {raft.id:x} sent messages in term {promise.term} but restarted in term {raft.term}",
            )
        granted = self._votes.get((raft.term, raft.id), 0)
        if granted and raft.vote != granted:
            raise Violation(
                "a vote is never forgotten",
                f"member {raft.id:x} voted for {granted:x} in term {raft.term} but restarted with vote {raft.vote:x}",
            )
        term, index = promise.acknowledged_term, promise.acknowledged
        if raft.term > term:
            # A later leader may have truncated the log, but not entries that were committed as acknowledged.
            index = min(index, self.commit)
            while self._entries.get(index, 0) > term:
                index -= 1
            if self._entries.get(index) != term or (index < raft.log.first_index and index <= raft.last_index):
                return
        if raft.last_index < index or (raft.term > term and not raft.log.matches(index, term)):
            raise Violation(
                "what was acknowledged is durable",
                f"member {raft.id:x} acknowledged entry {index} in term {term} but restarted without it (last index "
                f"{raft.last_index})",
            )

    def _changed(self, member: "RunningMember", raft: "Raft", seen: Seen) -> None:
        log = raft.log
        if not (log.applied <= log.commit <= log.last_index and log.durable <= log.last_index):
            raise Violation(
                "applied <= commit <= last",
                f"member {raft.id:x} has inconsistent indexes: applied {log.applied}, commit {log.commit}, "
                f"durable {log.durable}, "
                f"last {log.last_index}",
            )
        if raft.term < seen.term:
            raise Violation("a term never falls", f"member {raft.id:x} went back from term {seen.term} to {raft.term}")
        if log.commit < seen.commit:
            raise Violation(
                "what is committed is never lost",
                f"the commit index of member {raft.id:x} fell from {seen.commit} to {log.commit}",
            )
        if raft.term != seen.term:
            self._check_term(raft, seen)
        promise = self._promises.get(raft.id)
        if promise is not None and raft.term == promise.acknowledged_term and log.durable < promise.acknowledged:
            raise Violation(
                "what was acknowledged is durable",
                f"member {raft.id:x} acknowledged entry {promise.acknowledged} in term {raft.term}, but its log is now "
                f"durable only up to {log.durable}",
            )
        if log.durable != seen.durable:
            check_durable(member)
        if raft.role is StateRole.LEADER:
            self._check_leader(raft, seen)
            check_uncommitted(raft)
            self._counts(raft.id, raft.term, log.durable)
        elif raft.role is not StateRole.FOLLOWER and seen.role is not raft.role:
            self.candidacies += 1
            check_candidate(raft)
        self._check_followed(raft)
        if log.commit > seen.commit:
            self._check_committed(raft, seen, log.commit)
        applied = member.machine.applied_index
        if applied != seen.applied:
            self._check_applied(member, applied)
        if raft.conf is not seen.conf:
            self._check_conf(member, seen)
        if log.memberships:
            check_memberships(member)
        seen.term, seen.role, seen.commit, seen.applied = raft.term, raft.role, log.commit, applied
        seen.durable, seen.floor = log.durable, member.replica.min_match_index
        if member.checkpointer._saved is not seen.saved:
            seen.saved = member.checkpointer._saved
            if raft.id not in self._lost:
                check_saved(member, self._states.checksums)

    def _check_term(self, raft: "Raft", seen: Seen) -> None:
        """Check that a new term was started by a candidate with a pre-vote majority or by a leadership transfer.

        Pre-voting exists so that a member returning from a partition does not raise the other members' terms.
        """
        if raft.vote != raft.id:
            if seen.term and raft.term not in self._terms:
                raise Violation(
                    "a term begins with a candidate",
                    f"member {raft.id:x} is in term {raft.term}, which had no candidate",
                )
            return
        self._terms.add(raft.term)
        needed = self._heirs.get((raft.term - 1, raft.id))
        told = needed is not None and raft.last_index >= needed
        if not seen.term or told or raft.role is StateRole.FOLLOWER or not raft.config.pre_vote:
            return
        if not any(self._would_vote(conf, raft) for conf in (raft.conf, seen.conf or raft.conf)):
            raise Violation(
                "a candidate has a majority of pre-votes",
                f"member {raft.id:x} started an election for term {raft.term} without a pre-vote majority",
            )

    def _check_followed(self, raft: "Raft") -> None:
        leader = raft.leader_id
        if (leader == raft.id) != (raft.role is StateRole.LEADER):
            raise Violation(
                "only the leader of the term is followed",
                f"the role and leader ID of member {raft.id:x} disagree on whether it leads",
            )
        if leader in (0, raft.id):
            return
        if raft.role is not StateRole.FOLLOWER or self.leaders.get(raft.term) != leader:
            raise Violation(
                "only the leader of the term is followed",
                f"member {raft.id:x} ({raft.role.value}) wrongly follows {leader:x} as the leader of term {raft.term}",
            )

    def _would_vote(self, conf: ConfState, raft: "Raft") -> bool:
        granted = {voter for term, voter, candidate in self._pre_votes if (term, candidate) == (raft.term, raft.id)}
        granted.add(raft.id)
        return is_majority(granted, conf)

    def _check_leader(self, raft: "Raft", seen: Seen) -> None:
        leads_on = seen.role is StateRole.LEADER and seen.term == raft.term
        matches, last = seen.matches if leads_on else {}, raft.log.last_index
        seen.matches = {}
        for member_id, progress in raft.tracker.progress.items():
            match, before = progress.match, matches.get(member_id, 0)
            if not before <= match < progress.next <= last + 1:
                raise Violation(
                    "0 <= match < next",
                    f"leader {raft.id:x} has invalid progress for {member_id:x}: match {match} (previously {before}), "
                    f"next {progress.next}, last log index {last}",
                )
            seen.matches[member_id] = match
        if leads_on:
            return
        holder = self.leaders.setdefault(raft.term, raft.id)
        if holder != raft.id:
            raise Violation("one leader in a term", f"members {holder:x} and {raft.id:x} both lead term {raft.term}")
        self.elections += 1
        self.model.led_term = max(self.model.led_term, raft.term)
        self._trace.note(f"{raft.id:x}", f"leads term {raft.term}")
        self.voted(raft.id, raft.term, raft.id)
        if not raft._term_is_durable:
            raise Violation(
                "a leader's own vote is durable",
                f"member {raft.id:x} became leader of term {raft.term} before persisting its vote",
            )
        if not raft.conf.is_voter(raft.id):
            raise Violation("only voters lead", f"member {raft.id:x} became leader but is not a voter")
        self._check_votes(raft, seen.conf or raft.conf)
        for index in range(self.commit, max(raft.log.first_index - 1, self.commit - 20), -1):
            entry = self._entries.get(index)
            if self._committed_in.get(index, raft.term) >= raft.term:
                continue  # committed by a later leader while this one was slow to learn of its election
            if entry is not None and not raft.log.matches(index, entry):
                raise Violation(
                    "leader completeness",
                    f"member {raft.id:x} leads term {raft.term} but lacks the committed entry {index} of term {entry}",
                )

    def _check_votes(self, raft: "Raft", before: ConfState) -> None:
        """Check that a new leader has a majority of votes.

        The previous configuration also counts, because the leader may apply a new one in the iteration in which it
        wins.
        """
        given = {voter for (term, voter), candidate in self._votes.items() if (term, candidate) == (raft.term, raft.id)}
        if not any(is_majority(given, conf) for conf in (before, raft.conf)):
            raise Violation(
                "a leader has the votes of a majority",
                f"member {raft.id:x} leads term {raft.term} with only {len(given)} votes; the voters are {raft.conf}",
            )

    def _check_committed(self, raft: "Raft", seen: Seen, commit: int) -> None:
        entries, before = self._entries, seen.commit
        log = raft.log
        for index in range(max(before + 1, log.first_index), commit + 1):
            known = entries.get(index)
            term = log.term(index)
            if known is None:
                entries[index] = term
                self._committed_in[index] = raft.term
                entries.pop(index - _KEPT, None)
                self._committed_in.pop(index - _KEPT, None)
            elif known != term:
                raise Violation(
                    "log matching",
                    f"entry {index} is committed with term {known}, but member {raft.id:x} has it with term {term}",
                )
        if commit > self.commit:
            self.commit = commit
            self._check_counted(raft, log.term(commit))
            self._check_quorum(raft, commit, seen.conf or raft.conf)

    def _check_counted(self, raft: "Raft", term: int) -> None:
        """Check that the first member to commit an entry leads that entry's term (Raft paper, §5.4.2)."""
        leader = raft.id if raft.role is StateRole.LEADER and raft.term == term else self.leaders.get(term)
        if leader != raft.id or (raft.role is StateRole.LEADER and raft.term != term):
            raise Violation(
                "a leader counts only entries of its own term",
                f"member {raft.id:x} ({raft.role.value}, term {raft.term}) was first to commit an entry of term {term}",
            )

    def _check_quorum(self, raft: "Raft", index: int, before: ConfState) -> None:
        """Check that a newly committed entry is on a majority of disks.

        ``before`` is the configuration of the previous iteration, since the current one may have taken effect after the
        commit.
        """
        term = raft.log.term(index)
        missing = []
        for conf in (before, raft.conf):
            short = [
                voters for voters in (conf.voters, conf.outgoing) if voters and not self._hold(voters, index, term)
            ]
            if not short:
                return
            missing.append(_ids(short[0]))
        raise Violation(
            "what is committed is on a majority of disks",
            f"member {raft.id:x} committed entry {index} of term {term}, but no majority of {missing[0]} has it",
        )

    def _hold(self, voters: frozenset[int], index: int, term: int) -> bool:
        return 2 * sum(self._holds(voter, index, term) for voter in voters) > len(voters)

    def _holds(self, voter: int, index: int, term: int) -> bool:
        seen = self._seen.get(voter)
        for promise in (self._promises.get(voter), self._lost.get(voter)):
            if promise is not None and promise.acknowledged >= index and promise.acknowledged_term >= term:
                return True
        member = None if seen is None else seen.member
        if member is None:
            return False
        log = member.raft.log  # type: ignore[attr-defined]
        return bool(log.durable >= index and (index < log.first_index or log.matches(index, term)))

    def _check_applied(self, member: "RunningMember", applied: int) -> None:
        machine = member.machine
        if not machine.is_whole:
            return  # the checksum already includes part of the next entry
        if member.raft.id in self._lost:
            return  # it may have bootstrapped again on an empty disk with another release, and takes no part
        self.on_version(machine.cluster.version)
        self._states.compare_checksums(member, applied)
        check_departed(member)
        if applied % _HASH_EVERY == 0:
            self.compare_states(member)

    def compare_states(self, member: "RunningMember") -> None:
        """Compare the member's full state hash with that of other members at the same applied index."""
        self._states.compare_hashes(member)
        check_store(self.model, member)

    def _note_conf(self, applied: int, conf: ConfState) -> None:
        if applied > self._latest_at and conf.voters:
            self._left |= self.latest_conf.all_members() - conf.all_members()
            self.latest_conf, self._latest_at = conf, applied

    def _check_conf(self, member: "RunningMember", seen: Seen) -> None:
        raft = member.raft
        before, conf = seen.conf, raft.conf
        seen.conf = conf
        if before is None or before == conf:
            return
        check_leavers(member, before, conf)
        known = self._confs.setdefault(raft.log.applied, conf)
        if known != conf:
            raise Violation(
                "all members see the same configurations",
                f"members have different configurations at index {raft.log.applied}: {known} and {conf}",
            )
        self._note_conf(raft.log.applied, conf)
        self._trace.note(f"{raft.id:x}", f"is in configuration {describe_conf(conf)}")


def describe_conf(conf: ConfState) -> str:
    """Return a one-line description of a configuration."""
    parts = [f"voters {_ids(conf.voters)}"]
    if conf.outgoing:
        parts.append(f"outgoing {_ids(conf.outgoing)}")
    if conf.learners or conf.learners_next:
        parts.append(f"learners {_ids(conf.learners | conf.learners_next)}")
    return ", ".join(parts)


def _ids(members: Iterable[int]) -> str:
    return "/".join(f"{member % 0x10000:04x}" for member in sorted(members))


def is_majority(members: set[int], conf: ConfState) -> bool:
    """Return whether ``members`` is a majority of the voters and, in a joint configuration, of the outgoing ones."""
    return all(2 * len(members & voters) > len(voters) for voters in (conf.voters, conf.outgoing) if voters)
