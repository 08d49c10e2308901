"""User and role records in the replicated state."""

from collections.abc import Iterable

import msgspec

from plasmacloud.rpc.proto import auth_pb2

ROOT = "root"
"""The name of the mandatory superuser and of the role that permits everything."""

READ = int(auth_pb2.Permission.READ)
WRITE = int(auth_pb2.Permission.WRITE)
READWRITE = int(auth_pb2.Permission.READWRITE)


class Permission(msgspec.Struct, frozen=True):
    """A permission on a key or range. ``kind`` and ``range_end`` are as in etcd's message."""

    kind: int
    key: bytes
    range_end: bytes = b""


class Role(msgspec.Struct, frozen=True):
    """A named set of permissions, sorted by key."""

    name: str
    permissions: tuple[Permission, ...] = ()


class User(msgspec.Struct, frozen=True):
    """A user account.

    ``password`` is the bcrypt hash, or empty for a user without password login. ``password_revision`` is the auth
    revision at which it was set; a new password invalidates logins made with the old one.
    """

    name: str
    password: bytes = b""
    roles: tuple[str, ...] = ()
    no_password: bool = False
    password_revision: int = 0

    @property
    def is_root(self) -> bool:
        return ROOT in self.roles


class SavedUsers(msgspec.Struct, frozen=True):
    """All users and roles, as stored in a checkpoint."""

    enabled: bool
    revision: int
    users: tuple[User, ...] = ()
    roles: tuple[Role, ...] = ()

    def encode(self) -> bytes:
        """Serialize the users and roles for `decode_users`."""
        return msgspec.msgpack.encode(self)


def decode_users(data: bytes) -> SavedUsers:
    """Decode the output of `SavedUsers.encode`. Raises `msgspec.MsgspecError` for invalid data."""
    return msgspec.msgpack.decode(data, type=SavedUsers)


def from_etcd(
    *, enabled: bool, revision: int, users: Iterable[auth_pb2.User], roles: Iterable[auth_pb2.Role]
) -> SavedUsers:
    """Convert the user and role records of an etcd database."""
    return SavedUsers(
        enabled,
        revision,
        tuple(
            User(
                user.name.decode(errors="replace"),
                user.password,
                tuple(sorted(user.roles)),
                user.options.no_password,
                revision,
            )
            for user in users
        ),
        tuple(
            Role(
                role.name.decode(errors="replace"),
                tuple(sorted(map(permission_of, role.keyPermission), key=order_of)),
            )
            for role in roles
        ),
    )


def permission_of(message: auth_pb2.Permission) -> Permission:
    """Convert etcd's permission message."""
    return Permission(int(message.permType), message.key, message.range_end)


def order_of(permission: Permission) -> tuple[bytes, bytes]:
    """Return the sort key of a permission within a role."""
    return permission.key, permission.range_end
