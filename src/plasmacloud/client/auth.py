"""Users, roles and permissions: etcd's Auth API, which works the same on ChainFire and etcd.

Once authentication is enabled, changes require the ``root`` user.
"""

from enum import Enum
from functools import partial
from typing import Final, TypeVar

import msgspec
from google.protobuf.message import Message

from plasmacloud.base.keys import Key, key_range
from plasmacloud.client import types
from plasmacloud.client.calls import Caller
from plasmacloud.client.login import Login
from plasmacloud.client.outcome import Effect
from plasmacloud.rpc.proto import auth_pb2, rpc_pb2

M = TypeVar("M", bound=Message)


class Access(Enum):
    """The kind of access that a permission grants."""

    READ = "read"
    WRITE = "write"
    READWRITE = "readwrite"


_TYPES: Final = {
    Access.READ: auth_pb2.Permission.READ,
    Access.WRITE: auth_pb2.Permission.WRITE,
    Access.READWRITE: auth_pb2.Permission.READWRITE,
}


class Permission(msgspec.Struct, frozen=True):
    """Access to a key range. An empty ``range_end`` means the single key; ``\\0`` means all keys from ``key`` on."""

    access: Access
    key: bytes
    range_end: bytes = b""


class AuthStatus(msgspec.Struct, frozen=True):
    """Whether authentication is enabled. ``revision`` increases with every change to users or roles."""

    header: types.Header
    enabled: bool
    revision: int


def login(caller: Caller, name: str, password: str) -> Login:
    """Return a `Login` that authenticates with a user name and password, for `Caller.login`."""
    return Login(partial(_authenticate, caller, name, password))


async def _authenticate(caller: Caller, name: str, password: str, timeout_s: float) -> str:
    """Exchange a user name and password for a token. Raises `ClientError`."""
    body = await caller.call(
        "/etcdserverpb.Auth/Authenticate",
        rpc_pb2.AuthenticateRequest(name=name, password=password).SerializeToString(),
        effect=Effect.READ,
        timeout=timeout_s,
        require_leader=True,
        anonymous=True,
    )
    return rpc_pb2.AuthenticateResponse.FromString(body).token


class Auth:
    """User and role management, available as ``client.auth``. Every method can raise `ClientError`."""

    def __init__(self, caller: Caller, timeout_s: float) -> None:
        self._caller = caller
        self._timeout_s = timeout_s

    async def _call(
        self, method: str, request: Message, answer: type[M], timeout: float | None, effect: Effect = Effect.WRITE
    ) -> M:
        body = await self._caller.call(
            f"/etcdserverpb.Auth/{method}",
            request.SerializeToString(),
            effect=effect,
            timeout=self._timeout_s if timeout is None else timeout,
            require_leader=True,
        )
        return answer.FromString(body)

    async def enable(self, *, timeout: float | None = None) -> None:
        """Enable authentication. A user ``root`` with the role ``root`` must exist."""
        await self._call("AuthEnable", rpc_pb2.AuthEnableRequest(), rpc_pb2.AuthEnableResponse, timeout)

    async def disable(self, *, timeout: float | None = None) -> None:
        """Disable authentication, which gives every client full access. Users and roles are kept."""
        await self._call("AuthDisable", rpc_pb2.AuthDisableRequest(), rpc_pb2.AuthDisableResponse, timeout)

    async def status(self, *, timeout: float | None = None) -> AuthStatus:
        """Return whether authentication is enabled, and the auth revision."""
        answer = await self._call(
            "AuthStatus", rpc_pb2.AuthStatusRequest(), rpc_pb2.AuthStatusResponse, timeout, Effect.READ
        )
        return AuthStatus(types.header(answer.header), answer.enabled, answer.authRevision)

    async def user_add(self, name: str, password: str | None, *, timeout: float | None = None) -> None:
        """Add a user. If ``password`` is None, the user authenticates with a client certificate instead."""
        options = auth_pb2.UserAddOptions(no_password=password is None)
        request = rpc_pb2.AuthUserAddRequest(name=name, password=password or "", options=options)
        await self._call("UserAdd", request, rpc_pb2.AuthUserAddResponse, timeout)

    async def user_delete(self, name: str, *, timeout: float | None = None) -> None:
        """Delete a user and invalidate their tokens."""
        request = rpc_pb2.AuthUserDeleteRequest(name=name)
        await self._call("UserDelete", request, rpc_pb2.AuthUserDeleteResponse, timeout)

    async def user_change_password(self, name: str, password: str, *, timeout: float | None = None) -> None:
        """Change a user's password. Clients logged in as this user must log in again."""
        request = rpc_pb2.AuthUserChangePasswordRequest(name=name, password=password)
        await self._call("UserChangePassword", request, rpc_pb2.AuthUserChangePasswordResponse, timeout)

    async def user_grant_role(self, name: str, role: str, *, timeout: float | None = None) -> None:
        """Grant a role to a user. The role ``root`` permits everything."""
        request = rpc_pb2.AuthUserGrantRoleRequest(user=name, role=role)
        await self._call("UserGrantRole", request, rpc_pb2.AuthUserGrantRoleResponse, timeout)

    async def user_revoke_role(self, name: str, role: str, *, timeout: float | None = None) -> None:
        """Revoke a role from a user, effective from the next request."""
        request = rpc_pb2.AuthUserRevokeRoleRequest(name=name, role=role)
        await self._call("UserRevokeRole", request, rpc_pb2.AuthUserRevokeRoleResponse, timeout)

    async def user_list(self, *, timeout: float | None = None) -> tuple[str, ...]:
        """Return the names of all users."""
        request = rpc_pb2.AuthUserListRequest()
        answer = await self._call("UserList", request, rpc_pb2.AuthUserListResponse, timeout, Effect.READ)
        return tuple(answer.users)

    async def user_get(self, name: str, *, timeout: float | None = None) -> tuple[str, ...]:
        """Return the names of a user's roles."""
        request = rpc_pb2.AuthUserGetRequest(name=name)
        answer = await self._call("UserGet", request, rpc_pb2.AuthUserGetResponse, timeout, Effect.READ)
        return tuple(answer.roles)

    async def role_add(self, role: str, *, timeout: float | None = None) -> None:
        """Add a role without any permissions."""
        request = rpc_pb2.AuthRoleAddRequest(name=role)
        await self._call("RoleAdd", request, rpc_pb2.AuthRoleAddResponse, timeout)

    async def role_delete(self, role: str, *, timeout: float | None = None) -> None:
        """Delete a role and revoke it from all users."""
        request = rpc_pb2.AuthRoleDeleteRequest(role=role)
        await self._call("RoleDelete", request, rpc_pb2.AuthRoleDeleteResponse, timeout)

    async def role_list(self, *, timeout: float | None = None) -> tuple[str, ...]:
        """Return the names of all roles."""
        request = rpc_pb2.AuthRoleListRequest()
        answer = await self._call("RoleList", request, rpc_pb2.AuthRoleListResponse, timeout, Effect.READ)
        return tuple(answer.roles)

    async def role_get(self, role: str, *, timeout: float | None = None) -> tuple[Permission, ...]:
        """Return the permissions of a role."""
        request = rpc_pb2.AuthRoleGetRequest(role=role)
        answer = await self._call("RoleGet", request, rpc_pb2.AuthRoleGetResponse, timeout, Effect.READ)
        kinds = {number: access for access, number in _TYPES.items()}
        return tuple(Permission(kinds[one.permType], one.key, one.range_end) for one in answer.perm)

    async def role_grant_permission(
        self,
        role: str,
        access: Access,
        key: Key,
        *,
        range_end: Key | None = None,
        prefix: bool = False,
        from_key: bool = False,
        timeout: float | None = None,
    ) -> None:
        """Grant a role access to a key or range, replacing its existing permission for the same key or range."""
        start, end = key_range(key, range_end=range_end, prefix=prefix, from_key=from_key)
        permission = auth_pb2.Permission(permType=_TYPES[access], key=start, range_end=end)
        request = rpc_pb2.AuthRoleGrantPermissionRequest(name=role, perm=permission)
        await self._call("RoleGrantPermission", request, rpc_pb2.AuthRoleGrantPermissionResponse, timeout)

    async def role_revoke_permission(
        self,
        role: str,
        key: Key,
        *,
        range_end: Key | None = None,
        prefix: bool = False,
        from_key: bool = False,
        timeout: float | None = None,
    ) -> None:
        """Revoke the role's permission for exactly this key or range."""
        start, end = key_range(key, range_end=range_end, prefix=prefix, from_key=from_key)
        request = rpc_pb2.AuthRoleRevokePermissionRequest(role=role, key=start, range_end=end)
        await self._call("RoleRevokePermission", request, rpc_pb2.AuthRoleRevokePermissionResponse, timeout)
