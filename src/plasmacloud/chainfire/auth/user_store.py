"""The auth store: users, roles and whether authentication is enabled. It is part of the replicated state.

Only commands in the Raft log change it, so every member authorizes a write identically, using the user's permissions at
that log position. The *auth revision* grows with every change. A request carries the revision at which its user's
password was set. If the password has changed since, or the user was re-created, the request fails with `OLD_REVISION`
and the client logs in again.

The semantics and the order of the checks follow etcd 3.5 (``server/auth/store.go``).
"""

from typing import NamedTuple, Protocol

from plasmacloud.chainfire.auth import errors
from plasmacloud.chainfire.auth.key_ranges import KeyRanges
from plasmacloud.chainfire.auth.lease_checks import LeaseChecks
from plasmacloud.chainfire.auth.records import (
    READ,
    READWRITE,
    ROOT,
    WRITE,
    Permission,
    Role,
    SavedUsers,
    User,
    order_of,
)
from plasmacloud.chainfire.mvcc.range_query import range_end

_FIRST_REVISION = 1


class Identity(NamedTuple):
    """The caller's user name and the auth revision at which their password was set. Revision 0 means anonymous."""

    name: str
    revision: int


NOBODY = Identity("", 0)
_NEVER = 1  # no user is older than the second revision


class TokenHolder(Protocol):
    """A listener for changes that affect in-memory tokens (`simple_tokens`)."""

    def assign(self, token: str, name: str) -> None:
        """Record a login."""

    def forget(self, name: str) -> None:
        """Invalidate all tokens of a user."""

    def forget_all(self) -> None:
        """Invalidate all tokens."""


class Rights:
    """A user's effective permissions, merged from their roles."""

    __slots__ = ("is_root", "read", "write")

    def __init__(self, user: User, roles: dict[str, Role]) -> None:
        self.is_root = user.is_root
        granted = [one for name in user.roles if name in roles for one in roles[name].permissions]
        self.read, self.write = (
            KeyRanges((one.key, range_end(one.range_end)) for one in granted if one.kind in (kind, READWRITE))
            for kind in (READ, WRITE)
        )


class UserStore:
    """The users and roles of a cluster. A method that raises `RpcRefusal` has changed nothing."""

    def __init__(self) -> None:
        self.enabled = False
        """Whether authentication is enabled."""
        self.revision = _FIRST_REVISION
        self.users: dict[str, User] = {}
        self.roles: dict[str, Role] = {}
        self.tokens: TokenHolder | None = None
        self.lease_checks = LeaseChecks()
        self._rights: dict[str, Rights] = {}
        self._saved = b""

    # -- checkpoints -----------------------------------------------------------------------------------------------

    def saved(self) -> SavedUsers:
        """Return all users and roles, in the same order on every member."""
        return SavedUsers(
            self.enabled,
            self.revision,
            tuple(self.users[name] for name in sorted(self.users)),
            tuple(self.roles[name] for name in sorted(self.roles)),
        )

    def encode(self) -> bytes:
        """Return `saved` as bytes, or empty bytes if the store has never changed."""
        if not self._saved and self.revision > _FIRST_REVISION:
            self._saved = self.saved().encode()
        return self._saved

    def load(self, saved: SavedUsers) -> None:
        """Replace the contents with those of a checkpoint."""
        self.enabled, self.revision = saved.enabled, saved.revision
        self.users = {user.name: user for user in saved.users}
        self.roles = {role.name: role for role in saved.roles}
        self._rights.clear()
        self._saved = b""

    def _changed(self) -> None:
        self.revision += 1
        self._rights.clear()
        self._saved = b""

    # -- queries ---------------------------------------------------------------------------------------------------

    def rights(self, name: str) -> Rights | None:
        """Return a user's permissions, or None if the user does not exist."""
        rights = self._rights.get(name)
        if rights is None:
            user = self.users.get(name)
            if user is None:
                return None
            rights = self._rights[name] = Rights(user, self.roles)
        return rights

    def identity(self, name: str, as_of: int | None = None) -> Identity:
        """Return a user's current identity.

        ``as_of`` is the auth revision of a credential that any later change to the store invalidates.
        """
        if as_of is not None and as_of < self.revision:
            return Identity(name, _NEVER)
        user = self.users.get(name)
        return Identity(name, self.revision if user is None else user.password_revision)

    def check_root(self, who: Identity) -> None:
        """Raise `RpcRefusal` unless the caller has the root role. An old revision is accepted, as in etcd."""
        if not self.enabled:
            return
        if not who.name:
            raise errors.USER_EMPTY()
        rights = self.rights(who.name)
        if rights is None:
            raise errors.USER_NOT_FOUND()
        if not rights.is_root:
            raise errors.PERMISSION_DENIED()

    def check_read(self, who: Identity, key: bytes, end: bytes) -> None:
        """Raise `RpcRefusal` unless the caller may read the range. ``end`` is the request's ``range_end``."""
        if self.enabled:
            rights = self.current_rights(who)
            if not (rights.is_root or rights.read.covers(key, range_end(end))):
                raise errors.PERMISSION_DENIED()

    def check_write(self, who: Identity, key: bytes, end: bytes = b"") -> None:
        """Raise `RpcRefusal` unless the caller may write the range."""
        if self.enabled:
            rights = self.current_rights(who)
            if not (rights.is_root or rights.write.covers(key, range_end(end))):
                raise errors.PERMISSION_DENIED()

    def current_rights(self, who: Identity) -> Rights:
        """Return the caller's permissions. Raises `RpcRefusal` if the identity is anonymous, unknown or outdated."""
        if not who.revision:
            raise errors.USER_EMPTY()
        rights = self.rights(who.name)
        if rights is None:
            raise errors.PERMISSION_DENIED()
        if self.users[who.name].password_revision != who.revision:
            raise errors.OLD_REVISION()
        return rights

    def user(self, name: str) -> User:
        """Return a user. Raises `RpcRefusal` if the user does not exist."""
        user = self.users.get(name)
        if user is None:
            raise errors.USER_NOT_FOUND()
        return user

    def role(self, name: str) -> Role:
        """Return a role. Raises `RpcRefusal` if the role does not exist."""
        role = self.roles.get(name)
        if role is None:
            raise errors.ROLE_NOT_FOUND()
        return role

    # -- on and off ------------------------------------------------------------------------------------------------

    def enable(self) -> None:
        """Enable authentication. The root user must exist and have the root role."""
        if self.enabled:
            return
        root = self.users.get(ROOT)
        if root is None:
            raise errors.NO_ROOT_USER()
        if not root.is_root:
            raise errors.NO_ROOT_ROLE()
        self.enabled = True
        self._saved = b""

    def disable(self) -> None:
        """Disable authentication and invalidate all tokens."""
        if not self.enabled:
            return
        self.enabled = False
        self._changed()
        if self.tokens is not None:
            self.tokens.forget_all()

    def log_in(self, name: str, token: str, password_revision: int) -> bool:
        """Register the token of a verified login. Return False if the password has changed since it was verified."""
        if not self.enabled:
            raise errors.NOT_ENABLED()
        user = self.users.get(name)
        if user is None or user.no_password:
            raise errors.WRONG_PASSWORD()
        if user.password_revision != password_revision:
            return False
        if self.tokens is not None:
            self.tokens.assign(token, name)
        return True

    # -- users -----------------------------------------------------------------------------------------------------

    def add_user(self, name: str, password: bytes, *, no_password: bool) -> None:
        """Add a user. ``password`` is the bcrypt hash."""
        if not name:
            raise errors.USER_EMPTY()
        if name in self.users:
            raise errors.USER_EXISTS()
        self._changed()
        self.users[name] = User(name, b"" if no_password else password, (), no_password, self.revision)

    def delete_user(self, name: str) -> None:
        """Delete a user and invalidate their tokens."""
        if self.enabled and name == ROOT:
            raise errors.INVALID_MANAGEMENT()
        self.user(name)
        del self.users[name]
        self._changed()
        self._forget_tokens(name)

    def change_password(self, name: str, password: bytes) -> None:
        """Set a user's password hash. A user created with ``no_password`` still has none."""
        user = self.user(name)
        self._changed()
        password = b"" if user.no_password else password
        self.users[name] = User(name, password, user.roles, user.no_password, self.revision)
        self._forget_tokens(name)

    def _forget_tokens(self, name: str) -> None:
        if self.tokens is not None:
            self.tokens.forget(name)

    def grant_role(self, name: str, role: str) -> None:
        """Grant a role to a user. The ``root`` role can be granted without being created first."""
        user = self.user(name)
        if role != ROOT:
            self.role(role)
        if role not in user.roles:
            self._set_roles(user, tuple(sorted((*user.roles, role))))
            self._changed()

    def revoke_role(self, name: str, role: str) -> None:
        if self.enabled and name == role == ROOT:
            raise errors.INVALID_MANAGEMENT()
        user = self.user(name)
        if role not in user.roles:
            raise errors.ROLE_NOT_GRANTED()
        self._set_roles(user, tuple(one for one in user.roles if one != role))
        self._changed()

    def _set_roles(self, user: User, roles: tuple[str, ...]) -> None:
        self.users[user.name] = User(user.name, user.password, roles, user.no_password, user.password_revision)

    # -- roles -----------------------------------------------------------------------------------------------------

    def add_role(self, name: str) -> None:
        """Add a role without permissions."""
        if not name:
            raise errors.ROLE_EMPTY()
        if name in self.roles:
            raise errors.ROLE_EXISTS()
        self.roles[name] = Role(name)
        self._changed()

    def delete_role(self, name: str) -> None:
        """Delete a role and revoke it from all users."""
        if self.enabled and name == ROOT:
            raise errors.INVALID_MANAGEMENT()
        self.role(name)
        del self.roles[name]
        for user in list(self.users.values()):
            if name in user.roles:
                self._set_roles(user, tuple(one for one in user.roles if one != name))
        self._changed()

    def grant_permission(self, name: str, permission: Permission | None) -> None:
        """Grant a permission to a role, replacing any permission on the same range."""
        if permission is None:
            raise errors.PERMISSION_NOT_GIVEN()
        key, end = permission.key, range_end(permission.range_end)
        if not key or (end and end <= key):
            raise errors.INVALID_MANAGEMENT()
        role = self.role(name)
        others = (one for one in role.permissions if order_of(one) != order_of(permission))
        self.roles[name] = Role(name, tuple(sorted((*others, permission), key=order_of)))
        self._changed()

    def revoke_permission(self, name: str, key: bytes, end: bytes) -> None:
        """Revoke a role's permission on exactly this range."""
        role = self.role(name)
        left = tuple(one for one in role.permissions if order_of(one) != (key, end))
        if len(left) == len(role.permissions):
            raise errors.PERMISSION_NOT_GRANTED()
        self.roles[name] = Role(name, left)
        self._changed()
