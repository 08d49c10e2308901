"""One replica of a Raft group: proposals, linearizable reads, membership changes and quiescence.

A group whose members are all up to date goes to sleep and stops ticking. A request wakes it, as does a pre-vote from a
member that has restarted or missed the sleep heartbeat. Raft's safety never depends on ticks, so sleep can only cause
delay.
"""

import contextlib
import random
from collections.abc import Callable
from typing import Final

import msgspec

from plasmacloud.flaredb.groups.group_log import GroupLog, GroupState
from plasmacloud.raft.errors import RaftError
from plasmacloud.raft.membership import Change, ChangeKind, ConfState, change, leave_joint
from plasmacloud.raft.messages import Message, MessageType
from plasmacloud.raft.raft import Config, Raft, Ready, StateRole
from plasmacloud.raft.state import ProgressStatus
from plasmacloud.raft_storage.entry import EntryKind, HardState

ELECTION_TICKS: Final = 16
_IDLE_TICKS: Final = 3 * ELECTION_TICKS
_NEAR: Final = 64
"""The number of entries by which a member may be behind without counting as lagging."""
Outcome = Callable[[bytes | None], None]
"""Callback that receives a command's result, or empty bytes for a read. None means unknown outcome: retry."""


class GroupMember:
    """A replica's Raft node. ``apply`` takes an index and a command and returns the result.

    ``wanted`` is the desired membership and its version, as set by the placement driver. ``offered_by`` is the leader
    whose checkpoint this replica needs to fetch.
    """

    def __init__(
        self, member: int, state: GroupState, apply: Callable[[int, bytes], bytes], rng: random.Random
    ) -> None:
        self.id = member
        self.log = GroupLog(state)
        config = Config(id=member, election_ticks=ELECTION_TICKS, heartbeat_ticks=2, lazy_commit=True)
        self.raft = Raft(config, self.log, state.hard_state, ConfState.decode(state.conf), state.applied, rng)
        self.wanted: tuple[int, frozenset[int]] = 0, frozenset()
        self.offered_by = 0
        self.asleep = False
        self._apply = apply
        self._version = state.version
        self._hard_state = state.hard_state
        self._ticks = self._idle_ticks = self._log_needed_until = 0
        self._context = rng.getrandbits(62)  # must not match responses to an earlier incarnation
        self._proposals: dict[int, tuple[int, Outcome]] = {}
        self._asking: dict[int, tuple[int, Outcome]] = {}
        self._reading: list[tuple[int, Outcome]] = []

    @property
    def leads(self) -> bool:
        """Whether this replica believes that it is the leader."""
        return self.raft.role is StateRole.LEADER

    @property
    def settled(self) -> int:
        """The desired membership's version if this replica leads and the group has reached it, otherwise 0."""
        version, members = self.wanted
        return version if self.leads and version == self._version and self.raft.conf == ConfState(voters=members) else 0

    @property
    def version(self) -> int:
        """The placement version of the last membership change that this replica has applied."""
        return self._version

    def lagging(self) -> set[int]:
        """Return the members that are not keeping up with this leader."""
        progress = self.raft.status().progress
        return {member for member, each in progress.items() if member != self.id and not self._keeps_up(each)}

    def wake(self) -> None:
        """Resume ticking and reset the idle timer."""
        self.asleep, self._idle_ticks = False, 0

    def propose(self, command: bytes, outcome: Outcome) -> None:
        """Propose a command. If this replica is not the leader, ``outcome`` receives None."""
        self.wake()
        try:
            term, index = self.raft.propose(command)
        except RaftError:
            outcome(None)
        else:
            self._proposals[index] = term, outcome

    def read(self, outcome: Outcome) -> None:
        """Call ``outcome`` once this replica has applied everything that was acknowledged before this call."""
        self.wake()
        self._context += 1
        try:
            self.raft.read_index(self._context)
        except RaftError:
            outcome(None)
        else:
            self._asking[self._context] = self._ticks, outcome

    def step(self, message: Message) -> None:
        """Process a Raft message. A heartbeat with ``force`` announces that the leader is going to sleep."""
        self.raft.step(message)
        if message.type is not MessageType.HEARTBEAT_RESPONSE or not self.leads:
            self.wake()
        if (message.sender, message.term) == (self.raft.leader_id, self.raft.term):
            if message.type is MessageType.SNAPSHOT and message.index > self.raft.commit:
                self.offered_by = message.sender
            self.asleep = message.type is MessageType.HEARTBEAT and message.force and not self._asking

    def tick(self) -> list[Message]:
        """Advance time by one tick. Return the heartbeats that put the group to sleep, if it has become idle."""
        if self.asleep and (not self.leads or self.settled):
            return []
        self.asleep = False
        self.raft.tick()
        self._ticks += 1
        self._idle_ticks += 1
        for context in [each for each, (at, _) in self._asking.items() if self._ticks - at > ELECTION_TICKS]:
            self._asking.pop(context)[1](None)
        if not self.leads or self._ticks % 4:
            return []
        raft, progress = self.raft, self.raft.status().progress
        for member, each in progress.items():
            if each.state == "snapshot":  # the member fetches the checkpoint itself; the next probe checks it
                self._log_needed_until = self._ticks + _IDLE_TICKS
                raft.report_snapshot(member, success=True)
        with contextlib.suppress(RaftError):
            self._approach_wanted()
        if (
            not self.settled
            or self._idle_ticks < _IDLE_TICKS
            or any(each.match != raft.applied for each in progress.values())
        ):
            return []
        self.asleep = not self.lagging()
        others = sorted(progress.keys() - {self.id}) if self.asleep else []
        return [
            Message(MessageType.HEARTBEAT, to, self.id, raft.term, commit=raft.applied, force=True) for to in others
        ]

    def hand_over(self) -> None:
        """Transfer leadership to an up-to-date voter of the desired membership, if possible."""
        fit = (self.raft.conf.voters & self.wanted[1]) - self.lagging() - {self.id}
        if self.raft.takes_proposals and fit:
            self.wake()
            self.raft.transfer_leader(min(fit))

    def take(self, ready: Ready) -> None:
        """Process the parts of a Ready that need neither disk nor network."""
        self._hard_state = ready.hard_state or self._hard_state
        self.log.append(ready.entries)
        for entry in ready.committed:
            result = self._apply(entry.index, entry.data) if entry.kind is EntryKind.COMMANDS else None
            if entry.kind is EntryKind.MEMBERSHIP:
                self._version = int.from_bytes(entry.data[:8])
                self.raft.apply_membership(ConfState.decode(entry.data[8:]))
            self.raft.applied_to(entry.index)
            if (waiting := self._proposals.pop(entry.index, None)) is not None:
                waiting[1](result if waiting[0] == entry.term else None)
        reading = self._reading + [
            (at, self._asking.pop(each)[1]) for each, at in ready.read_states if each in self._asking
        ]
        self._reading = [each for each in reading if each[0] > self.raft.applied]
        for index, outcome in reading:
            if index <= self.raft.applied:
                outcome(b"")
        while self._proposals and not self.leads:
            self._proposals.popitem()[1][1](None)

    def capture(self, sequence: int) -> GroupState:
        """Return the state for a checkpoint, which may be written once the log is durable up to ``sequence``."""
        applied = self.raft.applied
        return GroupState(
            sequence=sequence,
            applied=applied,
            applied_term=self.log.term(applied),
            conf=self.raft.conf.encode(),
            version=self._version,
            hard_state=self._hard_state,
            tail=[entry.record for entry in self.log.entries(applied + 1, self.log.last_index() + 1, 2**62)],
        )

    def saved(self, state: GroupState, keep_bytes: int) -> None:
        """Trim the log after a checkpoint has become durable, unless a member fetching an older one still needs it."""
        if self._ticks >= self._log_needed_until:
            self.log.trim(state.applied, keep_bytes)

    def adopted(self, other: GroupState, sequence: int) -> GroupState | None:
        """Return this replica's state after adopting another replica's checkpoint, preserving its term and vote.

        Return None if its own log already reaches that point, since the log may hold further acknowledged entries.
        """
        raft = self.raft
        if other.applied <= raft.commit or raft.log.matches(other.applied, other.applied_term):
            return None
        term = max(raft.term, other.applied_term)
        hard_state = HardState(term, raft.vote if term == raft.term else 0, other.applied)
        return msgspec.structs.replace(other, sequence=sequence, hard_state=hard_state, tail=[])

    def _keeps_up(self, progress: ProgressStatus) -> bool:
        heard = progress.last_contact_ticks < ELECTION_TICKS
        return heard and progress.match > 0 and progress.match + _NEAR >= self.raft.commit

    def _approach_wanted(self) -> None:
        """Take one step towards the desired membership, unless the log already has a newer version.

        New members join as learners first, and then one joint consensus change swaps all members.
        """
        (version, wanted), conf = self.wanted, self.raft.conf
        if self.raft.membership_pending or self.settled or version < self._version:
            return
        if self.id not in wanted:
            self.hand_over()
        if conf.joint:
            conf = leave_joint(conf)
        elif missing := wanted - conf.all_members():
            conf = change(conf, [Change(ChangeKind.ADD_LEARNER, member) for member in missing])
        elif (wanted - conf.voters) & self.lagging():
            return
        else:
            gone = [Change(ChangeKind.REMOVE, member) for member in conf.all_members() - wanted]
            conf = change(conf, [*(Change(ChangeKind.ADD_VOTER, member) for member in wanted), *gone])
        self.raft.propose_membership(version.to_bytes(8) + conf.encode())
