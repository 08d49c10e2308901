"""A member's current view of the membership, and the checks that depend on it.

Roles and names are replicated, but only the leader knows each member's progress and liveness. `MembershipView` combines
both as plain values for `policy`, for `plasma chainfire members`, and for `admit`, which the leader uses to check a
membership command before it enters the log. These are etcd's strict reconfiguration checks: a change that would leave
the cluster without a working quorum is refused.
"""

from collections.abc import Mapping
from enum import Enum

import msgspec

from plasmacloud.chainfire.mvcc.errors import RefusalKind, RpcRefusal
from plasmacloud.chainfire.state.cluster_state import NOT_ENOUGH_STARTED, ClusterState
from plasmacloud.chainfire.state.member_commands import (
    CommandKind,
    PromoteMember,
    Refused,
    RemoveMember,
    decode_member_command,
    encode_member_command,
)
from plasmacloud.raft.state import Status
from plasmacloud.rpc.peer.release import Release
from plasmacloud.rpc.status import StatusCode

LEARNER_NOT_READY = RefusalKind(
    StatusCode.FAILED_PRECONDITION, "etcdserver: can only promote a learner member which is in sync with leader"
)
UNHEALTHY = RefusalKind(StatusCode.UNAVAILABLE, "etcdserver: unhealthy cluster")

IN_SYNC_ENTRIES = 1000
IN_SYNC_SHARE = 0.1
"""A member is in sync if it lags by at most `IN_SYNC_ENTRIES` entries and at most this share of the log."""

ACTIVE_S = 1.0
"""A member counts as up if it was heard from within this time, unless the heartbeat interval is longer."""


class MemberRole(Enum):
    """A member's role in the Raft configuration."""

    VOTER = "voter"
    LEARNER = "learner"
    LEAVING = "leaving"
    """The member votes only in the outgoing half of a joint configuration."""


class MemberView(msgspec.Struct, frozen=True, kw_only=True):
    """The status of one member. Fields that only the leader knows are None on other members.

    ``last_contact_s`` counts from the start of the leader's term, or from the member's addition, if it has not been
    heard from since. ``state`` is leader, replicate, probe or snapshot. ``active`` means that it was heard from
    recently. ``snapshot_percent`` is the progress of a snapshot transfer to it. ``program`` is its release, or empty
    while it is disconnected. ``accepts`` is the newest cluster version it accepts, or 0 if it holds the current one.
    """

    id: int
    name: str
    role: MemberRole
    promote: bool = False
    replaces: int = 0
    started: bool = False
    state: str | None = None
    match: int | None = None
    last_contact_s: float | None = None
    active: bool = False
    snapshot_percent: int | None = None
    program: str = ""
    accepts: int | None = None


class MembershipView(msgspec.Struct, frozen=True, kw_only=True):
    """The cluster as seen by the member ``own_id``.

    ``entry_bytes`` is the mean size of a log entry. ``election_timeout_s`` is the member's (current, configured)
    timeout (`election_timeout`), or 0 if unknown. ``change_pending`` means that a membership entry is in the log but
    not yet applied here, so no other may follow.
    """

    own_id: int
    leader_id: int
    term: int
    last_index: int
    commit: int
    members: tuple[MemberView, ...]
    joint: bool = False
    change_pending: bool = False
    entry_bytes: float = 0.0
    election_timeout_s: tuple[float, float] = (0.0, 0.0)
    cluster_version: int = 0

    @property
    def from_leader(self) -> bool:
        """Whether this is the leader's view."""
        return self.leader_id == self.own_id != 0

    def member(self, member_id: int) -> MemberView | None:
        return next((member for member in self.members if member.id == member_id), None)

    @property
    def voters(self) -> frozenset[int]:
        """The IDs of the voters, excluding those that are leaving."""
        return frozenset(member.id for member in self.members if member.role is MemberRole.VOTER)

    @property
    def active(self) -> frozenset[int]:
        """The IDs of the members that were heard from recently."""
        return frozenset(member.id for member in self.members if member.active)

    def lag(self, member: MemberView) -> int:
        """Return how many log entries a member lacks."""
        return max(0, self.last_index - (member.match or 0))

    def in_sync(self, member: MemberView) -> bool:
        """Return whether a member could vote without delaying commits: it is active, replicating and barely lags."""
        most = min(IN_SYNC_ENTRIES, int(self.last_index * IN_SYNC_SHARE))
        return member.active and member.state == "replicate" and self.lag(member) <= most


def build_view(
    cluster: ClusterState,
    status: Status,
    *,
    tick_s: float,
    active_s: float = ACTIVE_S,
    entry_bytes: float = 0.0,
    change_pending: bool = False,
    snapshot_percent: Mapping[int, int] | None = None,
    election_timeout_s: tuple[float, float] = (0.0, 0.0),
    releases: Mapping[int, Release] | None = None,
) -> MembershipView:
    """Build a member's view from the cluster state and its Raft ``status``.

    ``tick_s`` is the length of a Raft tick, and ``active_s`` should be a few heartbeat intervals. ``snapshot_percent``
    has the progress of snapshot transfers and ``releases`` the releases of connected members, both by member ID.
    """
    leads = bool(status.progress)
    members = []
    for member in cluster.members:
        conf = cluster.conf
        role = MemberRole.VOTER
        if member.id not in conf.voters:
            role = MemberRole.LEAVING if member.id in conf.outgoing else MemberRole.LEARNER
        view = MemberView(
            id=member.id,
            name=member.name,
            role=role,
            promote=member.promote,
            replaces=member.replaces,
            started=member.started,
        )
        release = (releases or {}).get(member.id)
        if release is not None:
            view = msgspec.structs.replace(view, program=release.program, accepts=release.accepts)
        progress = status.progress.get(member.id)
        if leads and member.id == status.id:
            view = msgspec.structs.replace(
                view, state="leader", match=status.last_index, last_contact_s=0.0, active=True
            )
        elif progress is not None:
            silent_s = progress.last_contact_ticks * tick_s
            view = msgspec.structs.replace(
                view,
                state=progress.state,
                match=progress.match,
                last_contact_s=silent_s,
                active=silent_s <= active_s,
                snapshot_percent=(snapshot_percent or {}).get(member.id) if progress.state == "snapshot" else None,
            )
        members.append(view)
    return MembershipView(
        own_id=status.id,
        leader_id=status.leader_id,
        term=status.term,
        last_index=status.last_index,
        commit=status.commit,
        members=tuple(members),
        joint=cluster.conf.joint,
        change_pending=change_pending,
        entry_bytes=entry_bytes,
        election_timeout_s=election_timeout_s,
        cluster_version=cluster.version,
    )


def min_match_index(view: MembershipView) -> int:
    """Return the index up to which all relevant members have the log, so that the leader may truncate it.

    Learners count only while they replicate. One that never connected, is silent or is receiving a snapshot needs no
    entries, and must not block truncation for as long as it is a member.
    """
    return min(
        (
            member.match or 0
            for member in view.members
            if member.role is not MemberRole.LEARNER or (member.active and member.state == "replicate")
        ),
        default=0,
    )


def quorum(voters: int) -> int:
    """Return the size of a majority of this many voters."""
    return voters // 2 + 1


def quorum_works(voters: frozenset[int], active: frozenset[int]) -> bool:
    """Return whether a majority of the voters is up."""
    return bool(voters) and len(voters & active) >= quorum(len(voters))


def admit(kind: int, body: bytes, view: MembershipView) -> tuple[int, bytes]:
    """Return the command that the leader logs for a membership request: the request itself, or its refusal.

    This covers only what the replicated state cannot decide; other errors (such as an unknown member) are found when
    the command is applied. The result keeps the original's sequence number, so a resent command gets the same answer.
    """
    refusal = refuse(kind, body, view)
    if refusal is None:
        return kind, body
    return CommandKind.REFUSED, encode_member_command(Refused(refusal.code, refusal.message))


def refuse(kind: int, body: bytes, view: MembershipView) -> RpcRefusal | None:
    """Return the reason why the leader must not propose this command now, or None."""
    if kind not in (CommandKind.MEMBER_REMOVE, CommandKind.MEMBER_PROMOTE):
        return None
    try:
        command = decode_member_command(kind, body)
    except msgspec.MsgspecError:
        return None  # answered when it is applied
    if isinstance(command, RemoveMember):
        return _refuse_removal(command.member_id, view)
    assert isinstance(command, PromoteMember)
    return _refuse_promotion(command.member_id, view)


def _refuse_removal(member_id: int, view: MembershipView) -> RpcRefusal | None:
    if member_id not in view.voters:
        return None
    return _refuse_voters(view.voters - {member_id}, view)


def _refuse_promotion(member_id: int, view: MembershipView) -> RpcRefusal | None:
    member = view.member(member_id)
    if member is None or member.role is not MemberRole.LEARNER:
        return None
    if not view.in_sync(member):
        return LEARNER_NOT_READY()
    return _refuse_voters((view.voters | {member_id}) - {member.replaces}, view)


def _refuse_voters(voters: frozenset[int], view: MembershipView) -> RpcRefusal | None:
    """Return why this voter set would not work, or None. An active member counts as started, even if unpublished."""
    started = frozenset(member.id for member in view.members if member.started or member.active)
    if not quorum_works(voters, started):
        return NOT_ENOUGH_STARTED()
    return None if quorum_works(voters, view.active) else UNHEALTHY()
