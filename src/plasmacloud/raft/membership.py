"""Raft group configurations and the transitions between them.

Voters form the quorum; during a joint change the ``outgoing`` voters form a second one (Raft thesis §4.3). Learners
receive the log but never count toward a quorum. ``learners_next`` are outgoing voters that become learners when the
joint phase ends; until then they still vote, so they cannot be listed as learners.

The only transitions are `simple`, `enter_joint` and `leave_joint`, as in etcd's Raft library; `change` chooses between
the first two. They are safe because every quorum before a transition intersects every quorum after it. If the voter
sets differ by at most one member, any two majorities overlap (§4.1). A joint configuration needs a majority of the old
voters *and* of the new, so it overlaps with both.
"""

import struct
from collections.abc import Iterable
from enum import Enum
from itertools import pairwise
from typing import NamedTuple, Self

import msgspec

from plasmacloud.base.errors import PlasmaError

_HEADER = struct.Struct("<BHHHH")
_AUTO_LEAVE = 1


class BadConfState(PlasmaError):
    """A configuration cannot be decoded or is inconsistent."""


class ConfState(msgspec.Struct, frozen=True):
    """A Raft group configuration. Member IDs are nonzero 64-bit numbers.

    With ``auto_leave``, the leader ends the joint phase automatically.
    """

    voters: frozenset[int] = frozenset()
    outgoing: frozenset[int] = frozenset()
    learners: frozenset[int] = frozenset()
    learners_next: frozenset[int] = frozenset()
    auto_leave: bool = False

    @property
    def joint(self) -> bool:
        """Whether this is a joint configuration, which needs two majorities."""
        return bool(self.outgoing)

    def all_voters(self) -> frozenset[int]:
        """Return the voters of both the incoming and the outgoing configuration."""
        return self.voters | self.outgoing

    def all_members(self) -> frozenset[int]:
        """Return all members that receive the log."""
        return self.voters | self.outgoing | self.learners | self.learners_next

    def is_voter(self, member: int) -> bool:
        """Return whether the member may campaign and counts toward a quorum."""
        return member in self.voters or member in self.outgoing

    def check(self) -> None:
        """Raise `BadConfState` if the sets contradict each other."""
        if any(not 0 < member < 2**64 for member in self.all_members()):
            raise BadConfState("member ids must be nonzero and fit 64 bits")
        if not self.voters and self.all_members():
            raise BadConfState("a configuration with members needs a voter")
        if self.learners & self.all_voters():
            raise BadConfState("a member cannot be voter and learner at once")
        if not self.learners_next <= self.outgoing - self.voters:
            raise BadConfState("learners_next may contain only voters that are leaving")
        if self.auto_leave and not self.outgoing:
            raise BadConfState("auto_leave requires a joint configuration")

    def encode(self) -> bytes:
        """Serialize the configuration. Equal configurations produce equal bytes."""
        groups = (self.voters, self.outgoing, self.learners, self.learners_next)
        ids = [member for group in groups for member in sorted(group)]
        counts = [len(group) for group in groups]
        return _HEADER.pack(_AUTO_LEAVE if self.auto_leave else 0, *counts) + struct.pack(f"<{len(ids)}Q", *ids)

    @classmethod
    def decode(cls, buffer: bytes | memoryview) -> Self:
        """Parse the output of `encode`. Raises `BadConfState` for anything else."""
        if len(buffer) < _HEADER.size:
            raise BadConfState("Raft configuration is truncated")
        flags, *counts = _HEADER.unpack_from(buffer)
        if len(buffer) != _HEADER.size + 8 * sum(counts) or flags & ~_AUTO_LEAVE:
            raise BadConfState("Raft configuration has a wrong length or unknown flags")
        ids = struct.unpack_from(f"<{sum(counts)}Q", buffer, _HEADER.size)
        groups: list[frozenset[int]] = []
        at = 0
        for count in counts:
            group = ids[at : at + count]
            if any(left >= right for left, right in pairwise(group)):
                raise BadConfState("member ids are not in ascending order")
            groups.append(frozenset(group))
            at += count
        voters, outgoing, learners, learners_next = groups
        conf = cls(voters, outgoing, learners, learners_next, bool(flags & _AUTO_LEAVE))
        conf.check()
        return conf


class ChangeKind(Enum):
    """The kind of a membership change. ADD_VOTER also promotes a learner, and ADD_LEARNER demotes a voter."""

    ADD_VOTER = "voter"
    ADD_LEARNER = "learner"
    REMOVE = "removed"


class Change(NamedTuple):
    """A requested change to one member. A change to member 0 is a no-op."""

    kind: ChangeKind
    member: int


class Objection(Enum):
    """The reason why a membership change is invalid."""

    NO_VOTER = "no voter would be left"
    TOO_MANY = "more than one voter would change without a joint phase"
    EMPTY = "a group without voters cannot enter a joint configuration"
    JOINT = "a joint change is under way and has to end first"
    NOT_JOINT = "no joint change is under way"


class BadChange(PlasmaError):
    """The change is invalid for the current configuration, which is left unchanged."""

    def __init__(self, objection: Objection) -> None:
        super().__init__(f"membership change refused: {objection.value}")
        self.objection = objection


def simple(conf: ConfState, changes: Iterable[Change]) -> ConfState:
    """Return the configuration after changes that affect at most one voter and any number of learners.

    Changes are idempotent and applied in order, so the last one for a member wins. Raises `BadChange`.
    """
    if conf.joint:
        raise BadChange(Objection.JOINT)
    after = _changed(conf, changes)
    if len(conf.voters ^ after.voters) > 1:
        raise BadChange(Objection.TOO_MANY)
    return after


def enter_joint(conf: ConfState, changes: Iterable[Change], *, auto_leave: bool) -> ConfState:
    """Return the joint configuration for arbitrary changes. The old voters keep voting until `leave_joint`.

    Raises `BadChange`.
    """
    if conf.joint:
        raise BadChange(Objection.JOINT)
    if not conf.voters:
        raise BadChange(Objection.EMPTY)
    return _changed(ConfState(conf.voters, conf.voters, conf.learners, auto_leave=auto_leave), changes)


def leave_joint(conf: ConfState) -> ConfState:
    """Return the configuration that follows a joint one: only the new voters vote, and pending learners join.

    Raises `BadChange`.
    """
    if not conf.joint:
        raise BadChange(Objection.NOT_JOINT)
    return ConfState(conf.voters, learners=conf.learners | conf.learners_next)


def change(conf: ConfState, changes: Iterable[Change]) -> ConfState:
    """Apply changes with `simple` if possible, and otherwise through a joint configuration with ``auto_leave``.

    Raises `BadChange`, for example if no voter would be left.
    """
    wanted = tuple(changes)
    try:
        return simple(conf, wanted)
    except BadChange as refused:
        if refused.objection is not Objection.TOO_MANY:
            raise
    return enter_joint(conf, wanted, auto_leave=True)


def _changed(conf: ConfState, changes: Iterable[Change]) -> ConfState:
    """Apply changes to the incoming voters and the learners."""
    voters, learners, learners_next = set(conf.voters), set(conf.learners), set(conf.learners_next)
    for kind, member in changes:
        if not member:
            continue
        for group in (voters, learners, learners_next):
            group.discard(member)
        if kind is ChangeKind.ADD_VOTER:
            voters.add(member)
        elif kind is ChangeKind.ADD_LEARNER:  # an outgoing voter cannot be a learner until the joint phase ends
            (learners_next if member in conf.outgoing else learners).add(member)
    if not voters:
        raise BadChange(Objection.NO_VOTER)
    after = ConfState(frozenset(voters), conf.outgoing, frozenset(learners), frozenset(learners_next), conf.auto_leave)
    after.check()
    return after
