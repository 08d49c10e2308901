"""The replicated membership: the cluster's members, their roles, and the commands that change them.

A change is a command in the log and takes effect when it is applied, at the same index on every member. So every
decision here depends only on the command, its index and the state. The leader checks what only it knows (liveness and
progress) before the command enters the log: see `view.admit`.

A new member always starts as a learner. It counts in no quorum, so adding it cannot block the cluster even if it never
starts; `Member.promote` makes it a voter once it has caught up. A replacement swaps two members in one joint change.
IDs are never reused, and those of removed members are remembered so that they can be told that they were removed.

The membership also holds the cluster version, which decides what members may write (`cluster_version`).

Errors use etcd's codes and texts where etcd has them.
"""

from collections.abc import Iterable
from typing import NamedTuple

import msgspec

from plasmacloud.base.address import Address
from plasmacloud.base.errors import StorageError, reported_as
from plasmacloud.chainfire.mvcc.errors import RefusalKind, not_a_message
from plasmacloud.chainfire.state import cluster_version
from plasmacloud.chainfire.state.member_commands import (
    AddMember,
    CommandKind,
    PromoteMember,
    RaiseVersion,
    RemoveMember,
    UpdateMember,
    decode_member_command,
)
from plasmacloud.chainfire.state.members import ClusterIdentity, Member, Publication, format_id, identifier
from plasmacloud.raft import membership
from plasmacloud.raft.membership import BadConfState, Change, ChangeKind, ConfState
from plasmacloud.raft_storage.wal_errors import UPGRADE, UnsupportedFormat
from plasmacloud.rpc.status import StatusCode

MAX_VOTERS = 15
MAX_LEARNERS = 16
_REMEMBERED = 1000  # former members whose ids are kept

MEMBER_NOT_FOUND = RefusalKind(StatusCode.NOT_FOUND, "etcdserver: member not found")
PEER_URL_EXISTS = RefusalKind(StatusCode.FAILED_PRECONDITION, "etcdserver: Peer URLs already exists")
BAD_MEMBER_URLS = RefusalKind(StatusCode.INVALID_ARGUMENT, "etcdserver: given member URLs are invalid")
NOT_A_LEARNER = RefusalKind(StatusCode.FAILED_PRECONDITION, "etcdserver: can only promote a learner member")
TOO_MANY_LEARNERS = RefusalKind(StatusCode.FAILED_PRECONDITION, "etcdserver: too many learner members in cluster")
NOT_ENOUGH_STARTED = RefusalKind(
    StatusCode.UNKNOWN, "etcdserver: re-configuration failed due to not enough started members"
)
"""UNKNOWN is what etcd 3.5 sends here, although its table of errors says FAILED_PRECONDITION."""
TOO_MANY_VOTERS = RefusalKind(StatusCode.FAILED_PRECONDITION, f"chainfire: a cluster has at most {MAX_VOTERS} voters")
CHANGE_UNDER_WAY = RefusalKind(
    StatusCode.UNAVAILABLE, "chainfire: not executed: another membership change is being completed"
)
STORE_ID_MISMATCH = RefusalKind(
    StatusCode.FAILED_PRECONDITION,
    "chainfire: the member's data directory is not the one it joined with; remove the member and add it again",
)


NOT_THE_NEXT_VERSION = RefusalKind(
    StatusCode.FAILED_PRECONDITION, "chainfire: not executed: the cluster version can only be raised by one"
)


class Departure(NamedTuple):
    """A former member."""

    id: int
    removed_at: int  # index of the entry


class _Saved(msgspec.Struct, frozen=True, omit_defaults=True):
    cluster_id: int
    founders: tuple[Member, ...]
    members: tuple[Member, ...]
    conf: bytes
    departures: tuple[Departure, ...]
    version: int = cluster_version.FIRST  # left out while it is that, as the first format has no version
    founding_version: int = 0  # left out while the cluster has it still


class ClusterState:
    """The members and their configuration. Invariant: the members are exactly those of the configuration."""

    def __init__(self, cluster_id: int, founders: Iterable[Member] = (), version: int = cluster_version.FIRST) -> None:
        """Create the initial state, in which the founders vote. Without founders, a snapshot must supply it."""
        self.cluster_id = cluster_id
        self.version = version
        self.founding_version = version
        self.founders = tuple(sorted(founders, key=lambda member: member.id))
        self.conf = ConfState(voters=frozenset(member.id for member in self.founders))
        self._members = {member.id: member for member in self.founders}
        self._departed: dict[int, int] = {}
        self._encoded: bytes | None = None

    @classmethod
    def founded(cls, identity: ClusterIdentity, version: int = cluster_version.NEWEST) -> "ClusterState":
        """Return the state before the first log entry, which every founder computes identically."""
        return cls(identity.cluster_id, identity.members, version)

    def at_start(self) -> "ClusterState":
        """Return the state before the first log entry, from which a new member can replay the whole log."""
        return ClusterState(self.cluster_id, self.founders, self.founding_version)

    # -- queries ---------------------------------------------------------------------------------------------------

    @property
    def members(self) -> tuple[Member, ...]:
        """All members in the order of their ids."""
        return tuple(
            msgspec.structs.replace(member, is_learner=not self.conf.is_voter(member.id))
            for _, member in sorted(self._members.items())
        )

    @property
    def departed(self) -> dict[int, int]:
        """The removed members, each with the index of the entry that removed it. Do not modify."""
        return self._departed

    def __contains__(self, member_id: int) -> bool:
        return member_id in self._members

    def get(self, member_id: int) -> Member | None:
        member = self._members.get(member_id)
        if member is None:
            return None
        return msgspec.structs.replace(member, is_learner=not self.conf.is_voter(member_id))

    def replaced_by(self, member_id: int) -> int:
        """Return the member that is removed when this learner is promoted, or 0."""
        member = self._members.get(member_id)
        return 0 if member is None else member.replaces

    def name_of(self, member_id: int) -> str:
        """Return a member's name, or its formatted ID if it has none."""
        member = self._members.get(member_id)
        return member.name if member and member.name else format_id(member_id)

    # -- changes ---------------------------------------------------------------------------------------------------

    def apply(self, kind: int, body: bytes, index: int) -> int:
        """Execute the command of the entry at ``index`` and return the ID of the affected member, or 0.

        Raises `RpcRefusal` before changing anything.
        """
        if kind == CommandKind.LEAVE_JOINT:
            if self.conf.joint:
                self._adopt(membership.leave_joint(self.conf), index)
            return 0
        try:
            command = decode_member_command(kind, body)
        except msgspec.MsgspecError:
            raise not_a_message("membership command") from None
        if isinstance(command, AddMember):
            return self._add(command, index)
        if isinstance(command, RemoveMember):
            return self._remove(command, index)
        if isinstance(command, PromoteMember):
            return self._promote(command, index)
        if isinstance(command, RaiseVersion):
            return self._raise_version(command.version, index)
        assert isinstance(command, UpdateMember)
        return self._update(command)

    def _add(self, command: AddMember, index: int) -> int:
        if not command.peers:
            raise BAD_MEMBER_URLS()
        self._check_free(command.peers, for_member=0)
        if command.replaces and command.replaces not in self._members:
            raise MEMBER_NOT_FOUND()
        if self.conf.joint:
            raise CHANGE_UNDER_WAY()
        if len(self.conf.learners) >= MAX_LEARNERS:
            raise TOO_MANY_LEARNERS()
        joining = sum(1 for member in self._members.values() if member.promote and not member.replaces)
        if command.promote and not command.replaces and len(self.conf.voters) + joining >= MAX_VOTERS:
            raise TOO_MANY_VOTERS()
        urls = ",".join(peer.url for peer in command.peers)
        new_id = identifier("member", f"{self.cluster_id:x}", urls, str(index))
        assert new_id not in self._members, "the new member ID collides with an existing member"
        assert new_id not in self._departed, "the new member ID collides with a removed member"
        conf = membership.change(self.conf, [Change(ChangeKind.ADD_LEARNER, new_id)])
        self._members[new_id] = Member(
            id=new_id, name=command.name, peers=command.peers, promote=command.promote, replaces=command.replaces
        )
        self._adopt(conf, index)
        return new_id

    def _remove(self, command: RemoveMember, index: int) -> int:
        if command.member_id not in self._members:
            raise MEMBER_NOT_FOUND()
        if self.conf.joint:
            raise CHANGE_UNDER_WAY()
        if self.conf.voters == {command.member_id}:
            raise NOT_ENOUGH_STARTED()  # etcd's answer to removing the last one
        self._adopt(membership.change(self.conf, [Change(ChangeKind.REMOVE, command.member_id)]), index)
        return command.member_id

    def _promote(self, command: PromoteMember, index: int) -> int:
        member = self._members.get(command.member_id)
        if member is None:
            raise MEMBER_NOT_FOUND()
        if member.id not in self.conf.learners:
            raise NOT_A_LEARNER()
        if self.conf.joint:
            raise CHANGE_UNDER_WAY()
        changes = [Change(ChangeKind.ADD_VOTER, member.id)]
        if member.replaces in self._members:
            changes.append(Change(ChangeKind.REMOVE, member.replaces))
        conf = membership.change(self.conf, changes)
        if len(conf.voters) > MAX_VOTERS:
            raise TOO_MANY_VOTERS()
        self._members[member.id] = msgspec.structs.replace(member, promote=False, replaces=0)
        self._adopt(conf, index)
        return member.id

    def _update(self, command: UpdateMember) -> int:
        member = self._members.get(command.member_id)
        if member is None:
            raise MEMBER_NOT_FOUND()
        if not command.peers:
            raise BAD_MEMBER_URLS()
        self._check_free(command.peers, for_member=member.id)
        self._members[member.id] = msgspec.structs.replace(member, peers=command.peers)
        self._encoded = None
        return member.id

    def _raise_version(self, version: int, index: int) -> int:
        if version > cluster_version.NEWEST:  # a valid command: skipping it would make this member diverge
            raise _too_new(f"entry {index} of the log gives the cluster version {version}")
        if version != self.version + 1:
            raise NOT_THE_NEXT_VERSION()
        self.version = version
        self._encoded = None
        return 0

    def publish(self, publication: Publication) -> None:
        """Record a started member's details. Raises `RpcRefusal` if it is unknown or its store ID has changed."""
        member = self._members.get(publication.member_id)
        if member is None:
            raise MEMBER_NOT_FOUND()
        if member.store_id and publication.store_id and member.store_id != publication.store_id:
            raise STORE_ID_MISMATCH()
        self._members[member.id] = msgspec.structs.replace(
            member,
            name=publication.name or member.name,
            client_urls=publication.client_urls,
            store_id=publication.store_id or member.store_id,
        )
        self._encoded = None

    def _check_free(self, peers: tuple[Address, ...], for_member: int) -> None:
        taken = {peer for member in self._members.values() if member.id != for_member for peer in member.peers}
        if not taken.isdisjoint(peers):
            raise PEER_URL_EXISTS()

    def _adopt(self, conf: ConfState, index: int) -> None:
        """Switch to a configuration and record the members that it omits as removed."""
        conf.check()
        for member_id in sorted(self._members.keys() - conf.all_members()):
            del self._members[member_id]
            self._departed[member_id] = index
        while len(self._departed) > _REMEMBERED:
            del self._departed[next(iter(self._departed))]
        self.conf = conf
        self._encoded = None
        assert self._members.keys() == conf.all_members(), "the member list and the configuration differ"

    # -- bytes -----------------------------------------------------------------------------------------------------

    def encode(self) -> bytes:
        """Serialize the state. States with the same history give the same bytes."""
        if self._encoded is None:
            self._encoded = msgspec.msgpack.encode(
                _Saved(
                    self.cluster_id,
                    self.founders,
                    tuple(member for _, member in sorted(self._members.items())),
                    self.conf.encode(),
                    tuple(Departure(*item) for item in self._departed.items()),
                    self.version,
                    0 if self.founding_version == self.version else self.founding_version,
                )
            )
        return self._encoded

    @classmethod
    def decode(cls, data: bytes) -> "ClusterState":
        """Decode the output of `encode`. Raises `BadClusterState`, or `UnsupportedFormat` for a newer version."""
        with reported_as(BadClusterState, "the saved membership cannot be read", msgspec.MsgspecError, BadConfState):
            saved = msgspec.msgpack.decode(data, type=_Saved)
            state = cls(saved.cluster_id, saved.founders, saved.version)
            state.conf = ConfState.decode(saved.conf)
        if not cluster_version.FIRST <= state.version <= cluster_version.NEWEST:
            raise _too_new(f"the cluster has version {state.version}")
        state.founding_version = saved.founding_version or state.version
        state._members = {member.id: member for member in saved.members}
        state._departed = dict(saved.departures)
        if state._members.keys() != state.conf.all_members():
            raise BadClusterState("the saved membership contradicts its configuration")
        return state


class BadClusterState(StorageError):
    """The saved membership is malformed."""


def _too_new(what: str) -> UnsupportedFormat:
    return UnsupportedFormat(f"{what}, but this release supports versions up to {cluster_version.NEWEST}", hint=UPGRADE)
