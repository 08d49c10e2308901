"""The ``etcdserverpb.Auth`` service: users, roles and tokens.

Changes are commands in the log, executed only if root sends them (`auth_commands`). Passwords are hashed here first, so
the log contains no password and every member stores the same hash. Queries are linearizable reads.
"""

import secrets
import string
from base64 import b64encode
from collections.abc import Callable, Coroutine
from functools import partial
from typing import Any, Final

import msgspec
from google.protobuf.message import Message

from plasmacloud.base.logging import get_logger
from plasmacloud.chainfire.auth.errors import HAS_NO_PASSWORD, NOT_ENABLED, WRONG_PASSWORD
from plasmacloud.chainfire.auth.passwords import Passwords
from plasmacloud.chainfire.auth.token_options import Claims
from plasmacloud.chainfire.auth.user_store import Identity
from plasmacloud.chainfire.mvcc.errors import RpcRefusal
from plasmacloud.chainfire.replica.replica import Replica
from plasmacloud.chainfire.replica.waiters import TOO_MANY_REQUESTS
from plasmacloud.chainfire.services.auth_check import Access
from plasmacloud.chainfire.services.cluster import parse
from plasmacloud.chainfire.services.linearizable import LinearizableRead
from plasmacloud.chainfire.state.auth_commands import PASSWORD_CHANGED, LogIn
from plasmacloud.chainfire.state.cluster_version import NO_USERS_YET, USERS
from plasmacloud.chainfire.state.member_commands import CommandKind
from plasmacloud.rpc.proto import auth_pb2, rpc_pb2
from plasmacloud.rpc.server.routes import Call
from plasmacloud.rpc.server.service import ServiceTable
from plasmacloud.rpc.status import RpcError, StatusCode

_TOKEN_LETTERS: Final = 16

_CHANGES: Final[dict[str, tuple[CommandKind, type[Message]]]] = {
    "AuthEnable": (CommandKind.AUTH_ENABLE, rpc_pb2.AuthEnableRequest),
    "AuthDisable": (CommandKind.AUTH_DISABLE, rpc_pb2.AuthDisableRequest),
    "UserDelete": (CommandKind.USER_DELETE, rpc_pb2.AuthUserDeleteRequest),
    "UserGrantRole": (CommandKind.USER_GRANT_ROLE, rpc_pb2.AuthUserGrantRoleRequest),
    "UserRevokeRole": (CommandKind.USER_REVOKE_ROLE, rpc_pb2.AuthUserRevokeRoleRequest),
    "RoleAdd": (CommandKind.ROLE_ADD, rpc_pb2.AuthRoleAddRequest),
    "RoleDelete": (CommandKind.ROLE_DELETE, rpc_pb2.AuthRoleDeleteRequest),
    "RoleGrantPermission": (CommandKind.ROLE_GRANT_PERMISSION, rpc_pb2.AuthRoleGrantPermissionRequest),
    "RoleRevokePermission": (CommandKind.ROLE_REVOKE_PERMISSION, rpc_pb2.AuthRoleRevokePermissionRequest),
}

log = get_logger("auth")


class AuthService:
    """A member's implementation of ``etcdserverpb.Auth``."""

    def __init__(self, replica: Replica, access: Access, *, bcrypt_cost: int = 10) -> None:
        self._replica = replica
        self._access = access
        self._users = access.users
        self._passwords = Passwords(bcrypt_cost, too_many=TOO_MANY_REQUESTS)

    def register(self, table: ServiceTable) -> None:
        """Register the service's RPCs."""
        for method, (kind, request) in _CHANGES.items():
            table.unary(f"/etcdserverpb.Auth/{method}", partial(self._change, kind, request))
        for method, handler in {
            "UserAdd": self._add_user,
            "UserChangePassword": self._change_password,
            "Authenticate": self._authenticate,
            "AuthStatus": self._status,
            "UserGet": self._get_user,
            "UserList": self._list_users,
            "RoleGet": self._get_role,
            "RoleList": self._list_roles,
        }.items():
            table.unary(f"/etcdserverpb.Auth/{method}", handler)

    def close(self) -> None:
        """Stop the password hashing thread."""
        self._passwords.close()

    # -- changes ---------------------------------------------------------------------------------------------------

    def _change(self, kind: CommandKind, request: type[Message], call: Call, body: bytes) -> None:
        parse(request, body)
        self._submit(kind, body, call)

    def _submit(self, kind: CommandKind, body: bytes, call: Call) -> None:
        if self._replica.cluster.version < USERS:
            call.fail(*NO_USERS_YET)
            return
        try:
            sender = self._access.sender(call)
        except RpcRefusal as refused:
            call.fail(refused.code, refused.message)
            return
        self._replica.submit(kind, body, call, sender)

    def _add_user(self, call: Call, body: bytes) -> None:
        request = parse(rpc_pb2.AuthUserAddRequest, body)
        if request.options.no_password:
            command = rpc_pb2.AuthUserAddRequest(name=request.name, options=request.options)
            self._submit(CommandKind.USER_ADD, command.SerializeToString(), call)
        else:
            call.run(self._hash(CommandKind.USER_ADD, request, call))

    def _change_password(self, call: Call, body: bytes) -> None:
        request = parse(rpc_pb2.AuthUserChangePasswordRequest, body)
        if request.password:
            call.run(self._hash(CommandKind.USER_CHANGE_PASSWORD, request, call))
        else:
            self._submit(CommandKind.USER_CHANGE_PASSWORD, body, call)

    async def _hash(
        self,
        kind: CommandKind,
        request: rpc_pb2.AuthUserAddRequest | rpc_pb2.AuthUserChangePasswordRequest,
        call: Call,
    ) -> None:
        """Replace the request's password with its hash and submit the command."""
        try:
            request.hashedPassword = b64encode(await self._passwords.hash(request.password)).decode()
        except RpcError as error:
            call.fail(error.code, error.message)
            return
        request.password = ""
        self._submit(kind, request.SerializeToString(), call)

    # -- logging in ------------------------------------------------------------------------------------------------

    def _authenticate(self, call: Call, body: bytes) -> None:
        request = parse(rpc_pb2.AuthenticateRequest, body)
        call.run(self._log_in(request, call))

    async def _log_in(self, request: rpc_pb2.AuthenticateRequest, call: Call) -> None:
        try:
            await self._access.catch_up()
            revision = await self._check_password(request.name, request.password)
            if self._access.signed is not None:
                token = self._access.signed.make(Claims(request.name, self._users.revision))
                answer = rpc_pb2.AuthenticateResponse(token=token)
                call.reply(self._header() + answer.SerializeToString())
                return
        except (RpcError, RpcRefusal) as error:
            call.fail(error.code, error.message)
            return
        token = "".join(secrets.choice(string.ascii_letters) for _ in range(_TOKEN_LETTERS))
        command = msgspec.msgpack.encode(LogIn(request.name, revision, token))
        again = partial(self._log_in, request, call)
        self._replica.submit(CommandKind.AUTHENTICATE, command, _LoggedIn(call, again))

    async def _check_password(self, name: str, password: str) -> int:
        """Verify a password and return the auth revision at which it was set. Raises `RpcRefusal` or `RpcError`."""
        while True:
            if not self._users.enabled:
                raise NOT_ENABLED()
            user = self._users.users.get(name)
            if user is None:
                raise WRONG_PASSWORD()
            if user.no_password:
                raise HAS_NO_PASSWORD()
            right = await self._passwords.is_right(password, user.password)
            now = self._users.users.get(name)
            if now is None or now.password_revision != user.password_revision:
                continue  # changed meanwhile
            if not right:
                log.warning("login failed: wrong password", user=name)
                raise WRONG_PASSWORD()
            return user.password_revision

    # -- queries ---------------------------------------------------------------------------------------------------

    def _header(self) -> bytes:
        store = self._replica.machine.store
        return store.header.field(store.revision)

    def _answer(self, call: Call, answer: Callable[[], Message]) -> None:
        """Reply with the result of ``answer`` as a linearizable read. ``answer`` may raise `RpcRefusal`."""

        def serve() -> None:
            call.reply(self._header() + answer().SerializeToString())

        self._replica.read(LinearizableRead(call, serve))

    def _status(self, call: Call, body: bytes) -> None:
        parse(rpc_pb2.AuthStatusRequest, body)
        users = self._users
        self._answer(call, lambda: rpc_pb2.AuthStatusResponse(enabled=users.enabled, authRevision=users.revision))

    def _get_user(self, call: Call, body: bytes) -> None:
        name = parse(rpc_pb2.AuthUserGetRequest, body).name

        def answer() -> Message:
            self._check_owner_or_root(call, lambda who: who.name == name)
            return rpc_pb2.AuthUserGetResponse(roles=self._users.user(name).roles)

        self._answer(call, answer)

    def _get_role(self, call: Call, body: bytes) -> None:
        name = parse(rpc_pb2.AuthRoleGetRequest, body).role

        def has(who: Identity) -> bool:
            user = self._users.users.get(who.name)
            return user is not None and name in user.roles

        def answer() -> Message:
            self._check_owner_or_root(call, has)
            role = self._users.role(name)
            return rpc_pb2.AuthRoleGetResponse(
                perm=[
                    auth_pb2.Permission(permType=one.kind, key=one.key, range_end=one.range_end)  # type: ignore[arg-type]
                    for one in role.permissions
                ]
            )

        self._answer(call, answer)

    def _check_owner_or_root(self, call: Call, is_owner: Callable[[Identity], bool]) -> None:
        """Raise `RpcRefusal` unless the caller owns the record or has the root role."""
        who = self._access.identify(call)
        if not is_owner(who):
            self._users.check_root(who)

    def _list_users(self, call: Call, body: bytes) -> None:
        parse(rpc_pb2.AuthUserListRequest, body)
        self._answer(call, lambda: rpc_pb2.AuthUserListResponse(users=sorted(self._users.users)))

    def _list_roles(self, call: Call, body: bytes) -> None:
        parse(rpc_pb2.AuthRoleListRequest, body)
        self._answer(call, lambda: rpc_pb2.AuthRoleListResponse(roles=sorted(self._users.roles)))


class _LoggedIn:
    """A waiter for the login command of a user whose password was verified."""

    def __init__(self, call: Call, again: Callable[[], Coroutine[Any, Any, None]]) -> None:
        """Create the waiter. ``again`` restarts the login if the password has changed in the meantime."""
        self._call = call
        self._again = again

    @property
    def done(self) -> bool:
        return self._call.done

    def reply(self, body: bytes) -> None:
        self._call.reply(body)

    def fail(self, code: StatusCode, message: str) -> None:
        if message == PASSWORD_CHANGED.message:
            self._call.run(self._again())
        else:
            self._call.fail(code, message)
