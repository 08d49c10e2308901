"""Who may do what: the users, the roles, and whether anybody asks. A part of the replicated state.

Commands in the log change it, so every member decides alike, at the same place in the log, whether a write may be
executed: by the rights that the user has there. Its *revision* grows with every change. A request says since which
revision its user has had his password. If he has got another one since, or is another user of that name, it is refused:
whoever is sent away with `OLD_REVISION` logs in again.

Meanings and the order of the checks are those of etcd 3.5 (``server/auth/store.go``).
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
    """Who asks, and since which revision of the users he has had his password; 0: nobody has said who he is."""

    name: str
    revision: int


NOBODY = Identity("", 0)
_NEVER = 1  # no user is older than the second revision


class TokenHolder(Protocol):
    """Is told what happens to tokens that only a member's memory knows (`simple_tokens`)."""

    def assign(self, token: str, name: str) -> None:
        """The user has logged in."""

    def forget(self, name: str) -> None:
        """His tokens count no more."""

    def forget_all(self) -> None:
        """Nobody's do."""


class Rights:
    """What a user may do, put together from his roles."""

    __slots__ = ("is_root", "read", "write")

    def __init__(self, user: User, roles: dict[str, Role]) -> None:
        self.is_root = user.is_root
        granted = [one for name in user.roles if name in roles for one in roles[name].permissions]
        self.read, self.write = (
            KeyRanges((one.key, range_end(one.range_end)) for one in granted if one.kind in (kind, READWRITE))
            for kind in (READ, WRITE)
        )


class UserStore:
    """Changes raise `RpcRefusal`, and then nothing has changed."""

    def __init__(self) -> None:
        self.enabled = False
        """Whether requests are asked who sends them."""
        self.revision = _FIRST_REVISION
        self.users: dict[str, User] = {}
        self.roles: dict[str, Role] = {}
        self.tokens: TokenHolder | None = None
        self.lease_checks = LeaseChecks()
        self._rights: dict[str, Rights] = {}
        self._saved = b""

    # -- checkpoints -----------------------------------------------------------------------------------------------

    def saved(self) -> SavedUsers:
        """All of it, in an order that is the same on all members."""
        return SavedUsers(
            self.enabled,
            self.revision,
            tuple(self.users[name] for name in sorted(self.users)),
            tuple(self.roles[name] for name in sorted(self.roles)),
        )

    def encode(self) -> bytes:
        """`saved` as bytes; empty where there have never been any users."""
        if not self._saved and self.revision > _FIRST_REVISION:
            self._saved = self.saved().encode()
        return self._saved

    def load(self, saved: SavedUsers) -> None:
        """What a checkpoint has saved."""
        self.enabled, self.revision = saved.enabled, saved.revision
        self.users = {user.name: user for user in saved.users}
        self.roles = {role.name: role for role in saved.roles}
        self._rights.clear()
        self._saved = b""

    def _changed(self) -> None:
        self.revision += 1
        self._rights.clear()
        self._saved = b""

    # -- questions -------------------------------------------------------------------------------------------------

    def rights(self, name: str) -> Rights | None:
        """What a user may do; None: there is no such user."""
        rights = self._rights.get(name)
        if rights is None:
            user = self.users.get(name)
            if user is None:
                return None
            rights = self._rights[name] = Rights(user, self.roles)
        return rights

    def identity(self, name: str, as_of: int | None = None) -> Identity:
        """The user as he is now. ``as_of``: what says who it is dates from this revision, and ends with any change."""
        if as_of is not None and as_of < self.revision:
            return Identity(name, _NEVER)
        user = self.users.get(name)
        return Identity(name, self.revision if user is None else user.password_revision)

    def check_root(self, who: Identity) -> None:
        """Raise `RpcRefusal` unless he may do everything. An old revision does not matter, as in etcd."""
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
        """Raise `RpcRefusal` unless he may read the range; ``end`` as in requests."""
        if self.enabled:
            rights = self.current_rights(who)
            if not (rights.is_root or rights.read.covers(key, range_end(end))):
                raise errors.PERMISSION_DENIED()

    def check_write(self, who: Identity, key: bytes, end: bytes = b"") -> None:
        """Raise `RpcRefusal` unless he may write the range."""
        if self.enabled:
            rights = self.current_rights(who)
            if not (rights.is_root or rights.write.covers(key, range_end(end))):
                raise errors.PERMISSION_DENIED()

    def current_rights(self, who: Identity) -> Rights:
        """What he may do now. Raises `RpcRefusal` when he is nobody, or not the one any more who has asked."""
        if not who.revision:
            raise errors.USER_EMPTY()
        rights = self.rights(who.name)
        if rights is None:
            raise errors.PERMISSION_DENIED()
        if self.users[who.name].password_revision != who.revision:
            raise errors.OLD_REVISION()
        return rights

    def user(self, name: str) -> User:
        """Raises `RpcRefusal` when there is none."""
        user = self.users.get(name)
        if user is None:
            raise errors.USER_NOT_FOUND()
        return user

    def role(self, name: str) -> Role:
        """Raises `RpcRefusal` when there is none."""
        role = self.roles.get(name)
        if role is None:
            raise errors.ROLE_NOT_FOUND()
        return role

    # -- on and off ------------------------------------------------------------------------------------------------

    def enable(self) -> None:
        """From now on every request is asked who sends it."""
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
        """Everybody may do everything."""
        if not self.enabled:
            return
        self.enabled = False
        self._changed()
        if self.tokens is not None:
            self.tokens.forget_all()

    def log_in(self, name: str, token: str, password_revision: int) -> bool:
        """The user has shown his password; False: it is another one by now."""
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
        """``password``: its hash."""
        if not name:
            raise errors.USER_EMPTY()
        if name in self.users:
            raise errors.USER_EXISTS()
        self._changed()
        self.users[name] = User(name, b"" if no_password else password, (), no_password, self.revision)

    def delete_user(self, name: str) -> None:
        """He and his tokens are gone."""
        if self.enabled and name == ROOT:
            raise errors.INVALID_MANAGEMENT()
        self.user(name)
        del self.users[name]
        self._changed()
        self._forget_tokens(name)

    def change_password(self, name: str, password: bytes) -> None:
        """``password``: its hash. Who has no password still has none."""
        user = self.user(name)
        self._changed()
        password = b"" if user.no_password else password
        self.users[name] = User(name, password, user.roles, user.no_password, self.revision)
        self._forget_tokens(name)

    def _forget_tokens(self, name: str) -> None:
        if self.tokens is not None:
            self.tokens.forget(name)

    def grant_role(self, name: str, role: str) -> None:
        """The role ``root`` need not exist to be granted."""
        user = self.user(name)
        if role != ROOT:
            self.role(role)
        if role not in user.roles:
            self._set_roles(user, tuple(sorted((*user.roles, role))))
            self._changed()

    def revoke_role(self, name: str, role: str) -> None:
        """His other roles stay."""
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
        """One that permits nothing yet."""
        if not name:
            raise errors.ROLE_EMPTY()
        if name in self.roles:
            raise errors.ROLE_EXISTS()
        self.roles[name] = Role(name)
        self._changed()

    def delete_role(self, name: str) -> None:
        """Nobody has it any more."""
        if self.enabled and name == ROOT:
            raise errors.INVALID_MANAGEMENT()
        self.role(name)
        del self.roles[name]
        for user in list(self.users.values()):
            if name in user.roles:
                self._set_roles(user, tuple(one for one in user.roles if one != name))
        self._changed()

    def grant_permission(self, name: str, permission: Permission | None) -> None:
        """One on the same range is replaced."""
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
        """That on exactly this range."""
        role = self.role(name)
        left = tuple(one for one in role.permissions if order_of(one) != (key, end))
        if len(left) == len(role.permissions):
            raise errors.PERMISSION_NOT_GRANTED()
        self.roles[name] = Role(name, left)
        self._changed()
