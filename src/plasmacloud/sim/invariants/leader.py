"""Leadership invariants: a leader hears from a quorum, confirms its reads, and changes its quorum in safe steps.

The linearizability check detects the same bugs, but only if a client is in the right place at the right time. These
rules check the steps directly. They count the messages sent and received, and rely on a member's own view only for its
configuration.
"""

from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING

import msgspec

from plasmacloud.raft.membership import ConfState
from plasmacloud.raft.messages import Message, MessageType
from plasmacloud.raft.progress import ProgressState
from plasmacloud.raft.raft import Raft
from plasmacloud.raft.state import StateRole
from plasmacloud.sim.invariants.admission import WatchedRegister, check_remembered
from plasmacloud.sim.invariants.durability import LOOK_TICKS, ProposalCheck, RetryCheck, check_in_force
from plasmacloud.sim.invariants.execution import Told, WatchedMachine
from plasmacloud.sim.invariants.install import InstallSteps, check_installed
from plasmacloud.sim.invariants.observer import Observer, describe_conf, is_majority
from plasmacloud.sim.runtime.disk import SimDisk
from plasmacloud.sim.violation import Violation

if TYPE_CHECKING:
    from plasmacloud.chainfire.running_member import RunningMember
    from plasmacloud.chainfire.snapshots.flow import Received

_VOTES = {
    MessageType.VOTE: MessageType.VOTE_RESPONSE,
    MessageType.PRE_VOTE: MessageType.PRE_VOTE_RESPONSE,
}
_SLACK_TICKS = 3
_IDLE_LOOKS = 8  # checks, one per heartbeat, for which a lagging follower may be sent nothing
_KEPT_QUESTIONS = 2000


class WatchedRaft(Raft):
    """The `Raft` subclass of every simulated member, which reports ticks and configuration changes."""

    on_tick: Callable[[], None] | None = None
    on_membership: Callable[[ConfState], None] | None = None
    on_changed: Callable[[], None] | None = None
    on_append: Callable[[Message], None] | None = None
    on_problem: Callable[[Violation], None] | None = None
    on_proposal: Callable[[bytes], None] | None = None  # called for membership proposals

    def step(self, message: Message) -> None:
        kind = message.type
        if (kind is MessageType.PRE_VOTE or kind is MessageType.VOTE) and self.on_problem is not None:
            self._step_watched(message, self.on_problem)
            return
        before = self.log.commit
        super().step(message)
        if kind is MessageType.APPEND and self.on_append is not None:
            self.on_append(message)
        if self.log.commit > before and self.on_problem is not None:
            self._check_vouched(message, before, self.on_problem)

    def _check_vouched(self, message: Message, before: int, on_problem: Callable[[Violation], None]) -> None:
        """Check that a follower commits only entries that are known to match the leader's log."""
        kind = message.type
        if kind is MessageType.APPEND or kind is MessageType.COMMIT:
            known = message.index + len(message.entries) if self.log.matches(message.index, message.log_term) else 0
        elif kind is MessageType.HEARTBEAT:
            known = message.commit
        else:
            return
        if self.log.commit > min(known, message.commit):
            on_problem(
                Violation(
                    "a follower commits only matching entries",
                    f"member {self.id:x} advanced its commit index from {before} to {self.log.commit}, but "
                    f"{message.sender:x} sent commit index {message.commit} and the logs match only up to {known}",
                )
            )

    def propose_membership(self, data: bytes) -> tuple[int, int]:
        if self.on_proposal is not None:
            self.on_proposal(data)
        applied = self.log.applied
        term = self.log.term(applied) if applied >= self.log.first_index - 1 else self.term
        proposed = super().propose_membership(data)
        if term != self.term and self.on_problem is not None:
            self.on_problem(
                Violation(
                    "a membership change follows an entry of its term",
                    f"leader {self.id:x} proposed a membership change before applying an entry of its term {self.term}",
                )
            )
        return proposed

    def _step_watched(self, message: Message, on_problem: Callable[[Violation], None]) -> None:
        """Process a vote or pre-vote request and check the response."""
        term, log_end = self.term, (self.log.last_term, self.log.last_index)
        hears_leader = self.leader_id != 0 and self._election_elapsed < self.config.election_ticks
        said = len(self._messages), len(self._after_sync)
        super().step(message)
        answers = [*self._messages[said[0] :], *self._after_sync[said[1] :]]
        granted = any(not each.reject and each.type is _VOTES[message.type] for each in answers)
        if granted and (message.log_term, message.index) < log_end:
            on_problem(
                Violation(
                    "votes go only to up-to-date logs",
                    f"member {self.id:x} voted for {message.sender:x}, whose log ends at entry {message.index} of term "
                    f"{message.log_term}, although its own log ends at entry {log_end[1]} of term {log_end[0]}",
                )
            )
        leaves = hears_leader and self.config.check_quorum and not message.force
        if leaves and message.term > term and (granted or self.term > term):
            on_problem(
                Violation(
                    "leader stickiness",
                    f"member {self.id:x} had an active leader in term {term}, but accepted a vote request from "
                    f"{message.sender:x} for term {message.term}",
                )
            )

    def tick(self, missed: int = 0) -> None:
        super().tick(missed)
        if self.on_tick is not None:
            self.on_tick()

    def apply_membership(self, conf: ConfState) -> None:
        if self.on_membership is not None:
            self.on_membership(conf)
        super().apply_membership(conf)
        if self.on_changed is not None:
            self.on_changed()


def watched_members(
    member_class: "type[RunningMember]", fail: Callable[[Violation], None], on_executed: Told
) -> "type[RunningMember]":
    """Return an instrumented subclass of ``member_class`` that can also crash while it opens its data.

    ``fail`` receives violations, and ``on_executed`` receives each entry that the state machine applies.
    """
    raft_class = type("WatchedRaft", (WatchedRaft, member_class.raft_class), {})
    register_class = type("WatchedRegister", (WatchedRegister, member_class.register_class), {})

    def open_data(self: "RunningMember", received: "Received | None" = None) -> None:
        disk = self.environment.disk
        assert isinstance(disk, SimDisk)
        named = InstallSteps(disk, self.config.data_dir, fail)
        disk.on_name = named.changes
        steps, disk.false_start = disk.false_start, None
        if received is not None and disk.false_install is not None:
            steps, disk.false_install = disk.false_install, None
        if steps is not None and steps >= 0:
            disk.cut_after(steps)
        elif steps is not None:
            named.ends_at = -steps
        member_class.open(self, received)
        if isinstance(self.machine, WatchedMachine):
            self.machine.program = self.config.tuning.newest_version
        if not disk.dead:
            disk.cut_after(None)

    machine_parts = {"on_executed": staticmethod(on_executed)}
    machine_class = type("WatchedMachine", (WatchedMachine, member_class.machine_class), machine_parts)
    parts = {
        "raft_class": raft_class,
        "register_class": register_class,
        "machine_class": machine_class,
        "open": open_data,
    }
    return type(member_class.__name__, (member_class,), parts)


class ReadIndexRequest(msgspec.Struct):
    """A read index request. ``commit`` is the highest commit index that any member knew when it was sent."""

    at: int
    commit: int


class LeaderTerm(msgspec.Struct):
    """The messages that a leader has exchanged in one term. Times are tick counts or event numbers."""

    term: int
    since: int  # tick of the election or of the last membership change
    election_ticks: int  # the longest election timeout used in this term
    check_at: int = 0
    heard: dict[int, int] = {}  # member -> tick of its last answer
    sent: dict[int, int] = {}  # member -> tick of the last append to it
    waits: dict[int, tuple[int, int]] = {}  # member -> (match index, consecutive checks with nothing sent)
    rounds: dict[int, int] = {}  # read round -> event of its first heartbeat
    confirmed: dict[int, int] = {}  # member -> the newest such event that it has answered


class Watched(msgspec.Struct):
    """The tracked state of one member incarnation."""

    raft: object
    ticks: int = 0
    conf: ConfState = ConfState()
    before: ConfState = ConfState()  # the previous configuration
    reign: LeaderTerm | None = None
    on_look: list[Callable[[Raft], None]] = []  # called every `LOOK_TICKS` of its ticks
    retry_check: RetryCheck | None = None


class LeaderInvariants:
    """Checks the leadership invariants of all members.

    Violations go to ``fail`` instead of being raised, because a member would treat an exception as its own bug.
    """

    def __init__(self, observer: Observer, fail: Callable[[Violation], None]) -> None:
        self._observer = observer
        self._fail = fail
        self._members: dict[int, Watched] = {}
        self._questions: dict[tuple[int, int], ReadIndexRequest] = {}  # (member, context)
        self._events = 0
        self.on_proposal: Callable[[bytes, Raft], None] = lambda _, __: None
        self.on_conf: dict[object, Callable[[Raft], None]] = {}  # called when a configuration takes effect

    def begins(self, member: "RunningMember") -> None:
        """Attach the checks to a member that has just started."""
        raft = member.raft
        retry_check, claims = RetryCheck(member.replica), ProposalCheck(member.replica)
        watched = self._members[raft.id] = Watched(
            raft=raft,
            conf=raft.conf,
            before=raft.conf,
            retry_check=retry_check,
            on_look=[retry_check.ticked, claims.ticked],
        )
        if isinstance(raft, WatchedRaft):
            raft.on_tick = lambda: self._ticked(raft, watched)
            raft.on_membership = lambda conf: self._changes(raft, watched, conf)
            raft.on_changed = lambda: self._changed(raft)
            raft.on_problem = self._fail
            raft.on_append = lambda message: self._appended(raft, message)
            raft.on_proposal = lambda data: self._try(partial(self.on_proposal, data, raft))
        # Drop the read requests of the previous incarnation, whose context numbers may be reused.
        for question in [question for question in self._questions if question[0] == raft.id]:
            del self._questions[question]
        if isinstance(member.peers, WatchedRegister):
            member.peers.on_admitted = lambda claim: self._try(partial(check_remembered, member, claim))
        self._try(partial(check_installed, member))

    def _try(self, check: Callable[[], None]) -> None:
        try:
            check()
        except Violation as violation:
            self._fail(violation)

    def _appended(self, raft: Raft, message: Message) -> None:
        """Check that a follower accepts or rejects each append from its leader, in the same term."""
        if (raft.term, raft.leader_id) != (message.term, message.sender):
            return
        answers = [
            answer
            for answer in raft._after_sync
            if answer.type is MessageType.APPEND_RESPONSE and (answer.to, answer.term) == (message.sender, message.term)
        ]
        if not answers:
            self._fail(
                Violation(
                    "an append is answered",
                    f"member {raft.id:x} did not answer an append from leader {message.sender:x} of term "
                    f"{message.term}",
                )
            )

    # Quorum contact

    def _ticked(self, raft: Raft, watched: Watched) -> None:
        watched.ticks += 1
        if watched.ticks % LOOK_TICKS == 0:
            try:
                for look in watched.on_look:
                    look(raft)
            except Violation as violation:
                self._fail(violation)
        if raft.role is not StateRole.LEADER:
            watched.reign = None
            return
        reign = self._reign(raft, watched)
        reign.election_ticks = max(reign.election_ticks, raft.config.election_ticks)
        if watched.ticks < reign.check_at or not raft.config.check_quorum:
            return
        looked_at = reign.check_at - raft.config.heartbeat_ticks
        reign.check_at = watched.ticks + raft.config.heartbeat_ticks
        self._check_sent(raft, reign, looked_at)
        oldest = watched.ticks - 2 * reign.election_ticks - _SLACK_TICKS
        # A membership change restarts the count, because a member that was not needed before may have been silent.
        heard = {member for member in raft.conf.all_voters() if max(reign.heard.get(member, 0), reign.since) >= oldest}
        heard.add(raft.id)
        if not is_majority(heard, raft.conf):
            self._fail(
                Violation(
                    "a leader without a quorum steps down",
                    f"leader {raft.id:x} of term {raft.term} has heard from only {len(heard) - 1} peers for two "
                    f"election timeouts, in configuration {describe_conf(raft.conf)}",
                )
            )

    def _check_sent(self, raft: Raft, reign: LeaderTerm, since: int) -> None:
        """Check that the leader sends appends to responsive followers that lag. ``since`` is the last check's tick."""
        last = raft.log.last_index
        for member_id, progress in raft.tracker.peers(raft.id):
            match, looks = reign.waits.get(member_id, (0, 0))
            idle = (
                progress.match == match < last
                and progress.state is not ProgressState.SNAPSHOT
                and progress.next >= raft.log.first_index  # otherwise it waits for a snapshot, which can be slow
                and reign.heard.get(member_id, 0) >= since > reign.sent.get(member_id, 0)
            )
            reign.waits[member_id] = (progress.match, looks + 1 if idle else 0)
            if looks > _IDLE_LOOKS:
                self._fail(
                    Violation(
                        "what a member lacks is sent",
                        f"leader {raft.id:x} of term {raft.term} sends nothing to follower {member_id:x}, which is "
                        f"responsive and has only {match} of {last} entries",
                    )
                )

    def sent(self, member_id: int, to: int, term: int) -> None:
        """Record that a leader sent an append."""
        leading = self._leading(member_id, term)
        if leading is not None:
            leading[2].sent[to] = leading[1].ticks

    def _reign(self, raft: Raft, watched: Watched) -> LeaderTerm:
        reign = watched.reign
        if reign is None or reign.term != raft.term:
            reign = watched.reign = LeaderTerm(
                term=raft.term, since=watched.ticks, election_ticks=raft.config.election_ticks
            )
        return reign

    def _leading(self, member_id: int, term: int) -> tuple[Raft, Watched, LeaderTerm] | None:
        watched = self._members.get(member_id)
        if watched is None:
            return None
        raft: Raft = watched.raft  # type: ignore[assignment]
        if raft.role is not StateRole.LEADER or raft.term != term:
            return None
        return raft, watched, self._reign(raft, watched)

    def arrived(self, kind: int, here: int, sender: int, term: int, context: int) -> None:
        """Record that a leader received an append or heartbeat response."""
        leading = self._leading(here, term)
        if leading is None:
            return
        _, watched, reign = leading
        reign.heard[sender] = watched.ticks
        if kind == MessageType.HEARTBEAT_RESPONSE and (sent := reign.rounds.get(context)) is not None:
            reign.confirmed[sender] = max(reign.confirmed.get(sender, 0), sent)

    # Reads

    def asked(self, member_id: int, context: int) -> None:
        """Record that a member sent a read index request."""
        self._events += 1
        asking = self._members.get(member_id)
        if asking is not None and asking.retry_check is not None:
            asking.retry_check.asked(context)
        questions = self._questions
        questions.setdefault((member_id, context), ReadIndexRequest(self._events, self._observer.commit))
        if len(questions) > _KEPT_QUESTIONS:
            del questions[next(iter(questions))]

    def beat(self, member_id: int, term: int, read_round: int) -> None:
        """Record that a leader sent a heartbeat."""
        self._events += 1
        leading = self._leading(member_id, term)
        if leading is not None:
            rounds = leading[2].rounds
            rounds.setdefault(read_round, self._events)
            if len(rounds) > _KEPT_QUESTIONS:
                del rounds[next(iter(rounds))]

    def answered(self, leader: int, term: int, asker: int, context: int, index: int) -> None:
        """Check a leader's read index response. Raises `Violation` if it is stale or no quorum confirmed it."""
        question, leading = self._questions.get((asker, context)), self._leading(leader, term)
        if question is None or leading is None:
            return
        if index < question.commit:
            raise Violation(
                "a read sees all earlier commits",
                f"leader {leader:x} returned read index {index}, "
                f"but {question.commit} was committed before the request",
            )
        raft, watched, reign = leading
        heard = {member for member, sent in reign.confirmed.items() if sent > question.at}
        heard.add(leader)
        if not any(is_majority(heard, conf) for conf in (raft.conf, watched.before)):
            raise Violation(
                "a quorum confirms each read",
                f"leader {leader:x} of term {term} answered a read that only {len(heard) - 1} peers had confirmed, in "
                f"configuration {describe_conf(raft.conf)}",
            )

    # Membership changes

    def _changes(self, raft: Raft, watched: Watched, conf: ConfState) -> None:
        self._try(partial(check_in_force, raft))
        before = raft.conf
        problem = bad_step(before, conf)
        if problem:
            self._fail(
                Violation(
                    "successive quorums overlap",
                    f"member {raft.id:x} changed from {describe_conf(before)} to {describe_conf(conf)}: {problem}",
                )
            )
        if conf.joint:
            self._observer.joint_seen(conf)
        watched.conf, watched.before = conf, before
        if watched.reign is not None:
            watched.reign.since = watched.ticks

    def _changed(self, raft: Raft) -> None:
        for call in list(self.on_conf.values()):
            call(raft)


def bad_step(before: ConfState, after: ConfState) -> str:
    """Return the reason why a configuration change is unsafe, or an empty string if it is safe."""
    if not before.voters:
        return ""  # a member that has just joined
    if before.joint:
        return (
            "" if after.voters == before.voters and not after.joint else "the joint phase must end with its new voters"
        )
    if after.joint:
        return "" if after.outgoing == before.voters else "the outgoing voters are not the previous voters"
    return "" if len(before.voters ^ after.voters) <= 1 else "several voters change at once"
