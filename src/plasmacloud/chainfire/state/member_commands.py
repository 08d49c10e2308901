"""The command kinds of the log, and the bodies of the membership commands.

The body of a client's command is its unchanged protobuf request; see `commands` for the batch encoding.
"""

from collections.abc import Callable
from enum import IntEnum

import msgspec

from plasmacloud.base.address import Address


class CommandKind(IntEnum):
    """The request type of a command's body. Numbers are part of the log's format."""

    PUT = 1
    DELETE_RANGE = 2
    TXN = 3
    COMPACT = 4
    PUBLISH = 5
    """Internal: a member announces its client addresses (`members.Publication`)."""
    LEASE_GRANT = 6
    LEASE_REVOKE = 7
    LEASE_EXPIRE = 8
    """Internal: the leader expires a lease (`lease_commands`)."""
    AS_USER = 9
    """A client's command, wrapped with the identity of its sender (`auth_commands`)."""
    NOTE_STATE = 10
    """Internal: every member hashes its state for the corruption check (`hash_command`)."""
    MEMBER_ADD = 16
    MEMBER_REMOVE = 17
    MEMBER_UPDATE = 18
    MEMBER_PROMOTE = 19
    LEAVE_JOINT = 20
    """Internal: the leader ends the joint phase of a membership change. It has no body."""
    RAISE_VERSION = 21
    """Internal: the cluster has the next version from the next entry on (`cluster_version`)."""
    REFUSED = 22
    """The leader's replacement for a membership command that it rejects (`Refused`).

    It uses up the command's sequence number, changes nothing, and gives the sender the reason.
    """
    AUTHENTICATE = 32
    """A login whose password a member has verified; it creates a token (`auth_commands`)."""
    AUTH_ENABLE = 33
    AUTH_DISABLE = 34
    USER_ADD = 35
    USER_DELETE = 36
    USER_CHANGE_PASSWORD = 37
    USER_GRANT_ROLE = 38
    USER_REVOKE_ROLE = 39
    ROLE_ADD = 40
    ROLE_DELETE = 41
    ROLE_GRANT_PERMISSION = 42
    ROLE_REVOKE_PERMISSION = 43


MEMBERSHIP_KINDS = frozenset(
    {
        CommandKind.MEMBER_ADD,
        CommandKind.MEMBER_REMOVE,
        CommandKind.MEMBER_UPDATE,
        CommandKind.MEMBER_PROMOTE,
        CommandKind.LEAVE_JOINT,
        CommandKind.RAISE_VERSION,
    }
)
"""The command kinds that are valid only in membership entries."""


class AddMember(msgspec.Struct, frozen=True):
    """A command that adds a learner at ``peers``.

    With ``promote`` it becomes a voter once it has caught up, and the member ``replaces`` (0 for none) is removed in
    the same step.
    """

    peers: tuple[Address, ...]
    name: str = ""
    promote: bool = True
    replaces: int = 0


class RemoveMember(msgspec.Struct, frozen=True):
    """A command that permanently removes a member. Its ID is never reused."""

    member_id: int


class UpdateMember(msgspec.Struct, frozen=True):
    """A command that changes a member's peer addresses."""

    member_id: int
    peers: tuple[Address, ...]


class PromoteMember(msgspec.Struct, frozen=True):
    """A command that promotes a learner to voter."""

    member_id: int


class RaiseVersion(msgspec.Struct, frozen=True):
    """A command that raises the cluster version."""

    version: int


class Refused(msgspec.Struct, frozen=True):
    """The leader's rejection of a membership command: a gRPC status code and message."""

    code: int
    message: str


MemberCommand = AddMember | RemoveMember | UpdateMember | PromoteMember | RaiseVersion | Refused

MEMBER_COMMANDS: dict[int, type[MemberCommand]] = {
    CommandKind.MEMBER_ADD: AddMember,
    CommandKind.MEMBER_REMOVE: RemoveMember,
    CommandKind.MEMBER_UPDATE: UpdateMember,
    CommandKind.MEMBER_PROMOTE: PromoteMember,
    CommandKind.RAISE_VERSION: RaiseVersion,
    CommandKind.REFUSED: Refused,
}


def encode_member_command(command: MemberCommand) -> bytes:
    return msgspec.msgpack.encode(command)


def decode_member_command(kind: int, body: bytes) -> MemberCommand:
    """Decode the body of a membership command. Raises `msgspec.MsgspecError` if it is malformed."""
    return msgspec.msgpack.decode(body, type=MEMBER_COMMANDS[kind])


_CHANGE_LANE = 0x6368616E67657321


def change_origin(member_id: int) -> int:
    """Return the origin of a member's membership commands, which have their own session (`session_queue`)."""
    return member_id ^ _CHANGE_LANE


VERSION_ORIGIN = change_origin(0)
"""The origin of version commands, which belongs to no member.

The session's incarnation is the new version, so the same raise proposed by two leaders is executed once.
"""


def removes(kind: int, body: bytes, replaces: Callable[[int], int]) -> int:
    """Return the ID of the member that a command removes, or 0. ``replaces`` maps a learner to whom it replaces."""
    if kind not in (CommandKind.MEMBER_REMOVE, CommandKind.MEMBER_PROMOTE):
        return 0
    try:
        command = decode_member_command(kind, body)
    except msgspec.MsgspecError:
        return 0
    assert isinstance(command, RemoveMember | PromoteMember)
    return command.member_id if isinstance(command, RemoveMember) else replaces(command.member_id)
