"""Commands that carry their sender's identity, and commands that change users and roles.

While authentication is enabled, a member identifies the sender of a request and prefixes the command with that
identity. Permission is checked when the command is executed, against the state at that entry. So a permission revoked
by the previous entry no longer applies, whichever member took the request and whichever is the leader. The body of an
AS_USER command is::

    u64 revision   auth revision of the user's password, as known to the receiving member
    u16 length, name
    u8 kind, body  the command itself
"""

import binascii
import struct
from base64 import b64decode
from collections.abc import Callable
from functools import lru_cache
from typing import Final

import msgspec
from google.protobuf.message import DecodeError

from plasmacloud.chainfire.auth.errors import HAS_NO_PASSWORD
from plasmacloud.chainfire.auth.records import permission_of
from plasmacloud.chainfire.auth.request_checks import check_delete, check_lease, check_put, check_txn
from plasmacloud.chainfire.auth.user_store import NOBODY, Identity, UserStore
from plasmacloud.chainfire.mvcc.encoding import plain_put
from plasmacloud.chainfire.mvcc.errors import RefusalKind, RpcRefusal, not_a_message
from plasmacloud.chainfire.mvcc.lease_table import LeaseTable
from plasmacloud.chainfire.state.member_commands import CommandKind
from plasmacloud.rpc.proto import rpc_pb2
from plasmacloud.rpc.status import StatusCode

_WHO: Final = struct.Struct("<QH")

PASSWORD_CHANGED = RefusalKind(StatusCode.ABORTED, "chainfire: not executed: the password has been changed meanwhile")


class LogIn(msgspec.Struct, frozen=True):
    """The body of an AUTHENTICATE command: the user, their `User.password_revision`, and the token's prefix."""

    name: str
    password_revision: int
    token: str


@lru_cache(maxsize=1024)
def encode_user(who: Identity) -> bytes:
    """Encode the identity that precedes the kind and body in an AS_USER command."""
    name = who.name.encode()
    return _WHO.pack(who.revision, len(name)) + name


def _decode_user(body: bytes) -> tuple[Identity, int, bytes]:
    """Decode an AS_USER command into (identity, kind, body). Raises `RpcRefusal` if it is malformed."""
    try:
        revision, size = _WHO.unpack_from(body)
        at = _WHO.size + size
        return Identity(body[_WHO.size : at].decode(), revision), body[at], body[at + 1 :]
    except (struct.error, UnicodeDecodeError, IndexError):
        raise not_a_message("user command") from None


def admit_command(
    users: UserStore, leases: LeaseTable, kind: int, body: bytes
) -> tuple[int, bytes, RefusalKind | None]:
    """Unwrap and authorize a command. Return its kind, its body, and the refusal or None."""
    who = NOBODY
    try:
        if kind == CommandKind.AS_USER:
            who, kind, body = _decode_user(body)
            if kind not in _OF_USERS:
                raise not_a_message("user command")
        if users.enabled:
            _check(users, leases, who, kind, body)
    except RpcRefusal as refused:
        return kind, body, refused.refusal
    except DecodeError:
        pass  # reported when the command is executed
    return kind, body, None


def _check(users: UserStore, leases: LeaseTable, who: Identity, kind: int, body: bytes) -> None:
    """Check the sender's permission for a command. Internal commands have no sender and are not checked."""
    if kind == CommandKind.PUT:
        if value_at := plain_put(body):
            users.check_write(who, body[2:value_at])
        else:
            check_put(users, leases, who, rpc_pb2.PutRequest.FromString(body))
    elif kind == CommandKind.TXN:
        check_txn(users, leases, who, rpc_pb2.TxnRequest.FromString(body))
    elif kind == CommandKind.DELETE_RANGE:
        check_delete(users, who, rpc_pb2.DeleteRangeRequest.FromString(body))
    elif kind == CommandKind.LEASE_REVOKE:
        check_lease(users, who, leases.get(rpc_pb2.LeaseRevokeRequest.FromString(body).ID))
    elif kind in _CHANGES or (kind == CommandKind.COMPACT and who is not NOBODY):  # the leader compacts, too
        users.check_root(who)


def change_users(users: UserStore, index: int, kind: int, body: bytes) -> bytes:
    """Execute an auth command of entry ``index`` and return its reply without the header. Raises `RpcRefusal`."""
    if kind == CommandKind.AUTHENTICATE:
        return _log_in(users, index, body)
    _CHANGES[kind](users, body)
    return b""


def _log_in(users: UserStore, index: int, body: bytes) -> bytes:
    try:
        asked = msgspec.msgpack.decode(body, type=LogIn)
    except msgspec.MsgspecError:
        raise not_a_message("log-in") from None
    token = f"{asked.token}.{index}"
    if not users.log_in(asked.name, token, asked.password_revision):
        raise PASSWORD_CHANGED()
    return rpc_pb2.AuthenticateResponse(token=token).SerializeToString()


def _hash(text: str) -> bytes:
    try:
        return b64decode(text, validate=True)
    except (binascii.Error, ValueError):
        raise HAS_NO_PASSWORD() from None


def _add_user(users: UserStore, body: bytes) -> None:
    request = rpc_pb2.AuthUserAddRequest.FromString(body)
    users.add_user(request.name, _hash(request.hashedPassword), no_password=request.options.no_password)


def _change_password(users: UserStore, body: bytes) -> None:
    request = rpc_pb2.AuthUserChangePasswordRequest.FromString(body)
    users.change_password(request.name, _hash(request.hashedPassword))


def _grant_role(users: UserStore, body: bytes) -> None:
    request = rpc_pb2.AuthUserGrantRoleRequest.FromString(body)
    users.grant_role(request.user, request.role)


def _revoke_role(users: UserStore, body: bytes) -> None:
    request = rpc_pb2.AuthUserRevokeRoleRequest.FromString(body)
    users.revoke_role(request.name, request.role)


def _grant_permission(users: UserStore, body: bytes) -> None:
    request = rpc_pb2.AuthRoleGrantPermissionRequest.FromString(body)
    users.grant_permission(request.name, permission_of(request.perm) if request.HasField("perm") else None)


def _revoke_permission(users: UserStore, body: bytes) -> None:
    request = rpc_pb2.AuthRoleRevokePermissionRequest.FromString(body)
    users.revoke_permission(request.role, request.key, request.range_end)


_CHANGES: Final[dict[int, Callable[[UserStore, bytes], None]]] = {
    CommandKind.AUTH_ENABLE: lambda users, _: users.enable(),
    CommandKind.AUTH_DISABLE: lambda users, _: users.disable(),
    CommandKind.USER_ADD: _add_user,
    CommandKind.USER_DELETE: lambda users, body: users.delete_user(rpc_pb2.AuthUserDeleteRequest.FromString(body).name),
    CommandKind.USER_CHANGE_PASSWORD: _change_password,
    CommandKind.USER_GRANT_ROLE: _grant_role,
    CommandKind.USER_REVOKE_ROLE: _revoke_role,
    CommandKind.ROLE_ADD: lambda users, body: users.add_role(rpc_pb2.AuthRoleAddRequest.FromString(body).name),
    CommandKind.ROLE_DELETE: lambda users, body: users.delete_role(rpc_pb2.AuthRoleDeleteRequest.FromString(body).role),
    CommandKind.ROLE_GRANT_PERMISSION: _grant_permission,
    CommandKind.ROLE_REVOKE_PERMISSION: _revoke_permission,
}

AUTH_KINDS: Final = frozenset({int(CommandKind.AUTHENTICATE), *map(int, _CHANGES)})

_OF_USERS: Final = frozenset(
    {
        int(CommandKind.PUT),
        int(CommandKind.DELETE_RANGE),
        int(CommandKind.TXN),
        int(CommandKind.COMPACT),
        int(CommandKind.LEASE_REVOKE),
        *map(int, _CHANGES),
    }
)
"""The command kinds that a user may send."""
