"""Shared Raft state, and the transitions between terms and roles.

The protocol is a single object split into layers, one per file, each of which uses only those below it: `Core` (this
file), `Reads` (heartbeats and read index), `Replication`, `Election` and finally `Raft`. The *shell*, the code that
performs I/O for the replica, uses only `Raft`.
"""

import random
from collections import deque

from plasmacloud.raft.log import RaftLog, StableLog
from plasmacloud.raft.membership import ConfState
from plasmacloud.raft.messages import Message
from plasmacloud.raft.progress import Progress
from plasmacloud.raft.state import Config, StateRole
from plasmacloud.raft.tracker import Tracker
from plasmacloud.raft_storage.entry import HardState


class InFlight:
    """A Ready that the shell has not reported durable yet."""

    __slots__ = ("hard_state", "number", "stood_in_term")

    def __init__(self, number: int, hard_state: HardState, stood_in_term: int) -> None:
        self.number = number
        self.hard_state = hard_state
        self.stood_in_term = stood_in_term  # the term if this replica was a candidate then, else 0


class Core:
    """The state of one replica. Invariants: ``term`` never decreases, and a ``vote`` never changes within a term."""

    def __init__(
        self,
        config: Config,
        stable: StableLog,
        hard_state: HardState,
        conf: ConfState,
        applied: int,
        rng: random.Random,
    ) -> None:
        config.check()
        self.config = config
        self.id = config.id
        self.role = StateRole.FOLLOWER
        self.term = hard_state.term
        self.vote = hard_state.vote
        self.leader_id = 0
        self.log = RaftLog(stable, commit=hard_state.commit, applied=applied)
        assert self.log.last_term <= self.term, "the log's last term is ahead of the stored term"
        self.tracker = Tracker(conf, config.max_inflight_messages, config.max_inflight_bytes)
        self._rng = rng
        self._ticks = 0
        self._election_elapsed = 0
        self._heartbeat_elapsed = 0
        self._randomized_timeout = 0
        self._hint_countdown = 0  # ticks until an early campaign, e.g. after losing the leader; 0 if none
        self._hint_force = False  # that campaign is forced, because of a leadership transfer
        # contents of the next Ready
        self._messages: list[Message] = []
        self._after_sync: list[Message] = []
        self._read_states: list[tuple[int, int]] = []
        self._pending_ack: Message | None = None  # the ack in _after_sync whose index may still be raised
        self._in_flight: deque[InFlight] = deque()
        self._ready_number = 0
        self._hard_state_handed = hard_state
        self._hard_state_durable = hard_state
        # leader-only state, cleared by `_reset`
        self._term_start = 0  # index of this leader's first entry in its term
        self._transferee = 0
        self._transfer_elapsed = 0
        self._uncommitted: deque[tuple[int, int]] = deque()  # (index, bytes) of this term's proposals
        self._uncommitted_bytes = 0
        self._sending_due = False  # something may have to be sent to the members
        self._commit_notice_pending = False  # a lazy commit notification has not been sent yet
        self._commit_notice_due = False  # it must be sent now
        self._read_round = 0
        self._reads_waiting: list[tuple[int, int]] = []  # (requester, context)
        self._read_batches: deque[tuple[int, int, list[tuple[int, int]]]] = deque()  # (round, read index, requests)
        self._quick: tuple[int, ...] = ()  # the fastest quorum of the last full round; empty: ask all voters
        self._race_round = 0  # the first round of the current measurement, in which all voters are asked
        self._late_round = 0  # a round that was open at the last tick
        self._draw_timeout()

    # -- predicates ------------------------------------------------------------------------------------------------

    @property
    def _lease_holds(self) -> bool:
        """Whether the leader was heard from too recently to allow a campaign (Raft thesis §4.2.3)."""
        return self.config.check_quorum and self.leader_id != 0 and self._election_elapsed < self.config.election_ticks

    @property
    def _promotable(self) -> bool:
        return self.tracker.conf.is_voter(self.id)

    @property
    def _term_is_durable(self) -> bool:
        durable = self._hard_state_durable
        return durable.term == self.term and durable.vote == self.vote

    # -- sending ---------------------------------------------------------------------------------------------------

    def _respond(self, message: Message) -> None:
        """Send a response that carries the current term, deferring it until that term is durable."""
        if self._term_is_durable:
            self._messages.append(message)
        else:
            self._after_sync.append(message)

    # -- terms and roles -------------------------------------------------------------------------------------------

    def _draw_timeout(self) -> None:
        ticks = self.config.election_ticks
        # Stay well below twice the timeout, so that detecting and replacing a dead leader together fit within that.
        self._randomized_timeout = ticks + self._rng.randrange(max(1, ticks * 2 // 3))

    def _reset(self, term: int) -> None:
        """Enter ``term``, or restart the current one, and clear all state about the other members."""
        assert term >= self.term, "a term never falls"
        if term != self.term:
            self.term = term
            self.vote = 0
        self.leader_id = 0
        self._election_elapsed = 0
        self._heartbeat_elapsed = 0
        self._hint_countdown = 0
        self._draw_timeout()
        self._term_start = 0
        self._transferee = 0
        self._uncommitted.clear()
        self._uncommitted_bytes = 0
        self._sending_due = False
        self._commit_notice_pending = self._commit_notice_due = False
        self._read_round = 0
        self._reads_waiting = []
        self._read_batches.clear()
        self._race_round = self._late_round = 0
        self._quick = ()
        self.tracker.reset(self.log.last_index + 1, self._ticks)

    def _become_follower(self, term: int, leader: int) -> None:
        self._reset(term)
        self.role = StateRole.FOLLOWER
        self.leader_id = leader

    def _give_vote(self, candidate: int) -> None:
        assert self.vote in (0, candidate), "a replica must not vote twice in one term"
        self.vote = candidate

    def _hear_leader(self, sender: int) -> bool:
        """Record a message from this term's leader. Return False if ``sender`` cannot be the leader."""
        if self.role is StateRole.LEADER or self.leader_id not in (0, sender):
            return False
        if self.role is not StateRole.FOLLOWER:
            self._become_follower(self.term, sender)
        self.leader_id = sender
        self._election_elapsed = 0
        self._hint_countdown = 0
        return True

    def _member(self, sender: int) -> Progress | None:
        """Mark ``sender`` as active and return its progress. Return None if it is unknown or we are not the leader."""
        if self.role is not StateRole.LEADER:
            return None
        progress = self.tracker.progress.get(sender)
        if progress is not None:
            progress.recent_active = True
            progress.heard_tick = self._ticks
        return progress
