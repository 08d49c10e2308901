"""Data types of a Raft replica: configuration, roles, `Ready` batches and status."""

from enum import Enum

import msgspec

from plasmacloud.base.errors import ConfigError
from plasmacloud.raft.membership import ConfState
from plasmacloud.raft.messages import Message
from plasmacloud.raft_storage.entry import Entry, HardState


class StateRole(Enum):
    """The current role of a replica."""

    FOLLOWER = "follower"
    PRE_CANDIDATE = "pre-candidate"
    CANDIDATE = "candidate"
    LEADER = "leader"


class Config(msgspec.Struct, frozen=True, kw_only=True):
    """Settings of one replica. They are the same for all members except for ``id``.

    An election starts after 1 to 5/3 times ``election_ticks`` without a message from the leader, which sends heartbeats
    every ``heartbeat_ticks``. When their connections to the leader break, followers start pre-votes
    ``hint_stagger_ticks`` apart. With ``lazy_commit``, the leader announces a commit with the next append or at the
    next tick, which halves the number of messages under load. A member with a waiting request is still notified at once
    (`Raft.notify_commit_now`).
    """

    id: int
    election_ticks: int = 30
    heartbeat_ticks: int = 5
    hint_stagger_ticks: int = 2
    max_inflight_messages: int = 256
    max_inflight_bytes: int = 16 * 1024 * 1024
    max_append_bytes: int = 1024 * 1024
    max_uncommitted_bytes: int = 64 * 1024 * 1024
    max_apply_bytes: int = 4 * 1024 * 1024
    pre_vote: bool = True
    check_quorum: bool = True
    lazy_commit: bool = False

    def check(self) -> None:
        """Raise `ConfigError` if the settings are invalid."""
        if not 0 < self.id < 2**64:
            raise ConfigError(f"member id {self.id} must be nonzero and fit 64 bits")
        if not 0 < self.heartbeat_ticks < self.election_ticks:
            raise ConfigError(
                f"heartbeat interval ({self.heartbeat_ticks} ticks) must be positive and shorter than "
                f"the election timeout ({self.election_ticks} ticks)",
                hint="make the election timeout several heartbeat intervals long",
            )
        limits = (
            self.hint_stagger_ticks,
            self.max_inflight_messages,
            self.max_inflight_bytes,
            self.max_append_bytes,
            self.max_uncommitted_bytes,
            self.max_apply_bytes,
        )
        if min(limits) <= 0:
            raise ConfigError("every Raft limit must be positive")


class SnapshotMark(msgspec.Struct, frozen=True):
    """Snapshot metadata: the index and term of the last included entry, and the configuration at that point."""

    index: int
    term: int
    conf: ConfState


class Ready(msgspec.Struct, gc=False):
    """A batch of work for the shell. Each is returned once, and several may be in flight.

    ``hard_state``, ``snapshot`` and ``entries`` must be written in the order of the Readys, and with ``must_sync`` be
    durable before `Raft.advance`. An entry at or below the log's last index replaces the log from that index on.
    ``messages`` may be sent at once, because they depend on nothing that is not durable. ``after_sync`` may be sent
    only when this Ready *and all earlier ones* are durable. ``committed`` is durable locally and may be applied at
    once. If ``number`` is 0, there is nothing to wait for and `Raft.advance` is optional.
    """

    hard_state: HardState | None = None
    snapshot: SnapshotMark | None = None
    entries: list[Entry] = []
    messages: list[Message] = []
    after_sync: list[Message] = []
    committed: list[Entry] = []
    read_states: list[tuple[int, int]] = []
    must_sync: bool = False
    number: int = 0


class ProgressStatus(msgspec.Struct, frozen=True):
    """A member as the leader sees it. ``state`` is probe, replicate or snapshot.

    ``last_contact_ticks`` counts since the member was last heard from; if it never was, since it was added or this
    leader's term began. ``match`` is 0 until the member has acknowledged something to this leader.
    """

    match: int
    next: int
    state: str
    recent_active: bool
    inflight_messages: int
    inflight_bytes: int
    pending_snapshot: int
    last_contact_ticks: int


class Status(msgspec.Struct, frozen=True):
    """A copy of a replica's state, for operators and tests. ``progress`` is empty except on the leader."""

    id: int
    role: StateRole
    term: int
    vote: int
    leader_id: int
    first_index: int
    last_index: int
    durable: int
    commit: int
    applied: int
    conf: ConfState
    transferee: int
    uncommitted_bytes: int
    progress: dict[int, ProgressStatus]
