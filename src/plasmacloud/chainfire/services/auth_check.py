"""Authentication of callers and per-RPC authorization, checked before every call while authentication is enabled.

A client is identified by a token or, if client certificates are required, by its certificate's common name. With
``--iam``, tokens of the identity service are accepted too. Key permissions are checked by the services, and for writes
by the state machine (`auth_commands`). Every other RPC is listed in `_NEEDS`; an unlisted one requires root.

This member may lag behind the one that just logged the client in or granted a role. So it refuses a call only after
catching up to a state as new as the request.
"""

import asyncio
import time
from collections.abc import Awaitable
from enum import Enum, auto
from typing import Final

from plasmacloud.chainfire.auth.errors import INVALID_TOKEN, USER_EMPTY
from plasmacloud.chainfire.auth.simple_tokens import SimpleTokens
from plasmacloud.chainfire.auth.token_options import AuthOptions
from plasmacloud.chainfire.auth.user_store import NOBODY, Identity
from plasmacloud.chainfire.mvcc.errors import RpcRefusal
from plasmacloud.chainfire.replica.replica import Replica
from plasmacloud.chainfire.replica.waiters import CORRUPT, NO_LEADER
from plasmacloud.chainfire.state.auth_commands import encode_user
from plasmacloud.rpc.server.routes import CallCheck, HasMetadata
from plasmacloud.rpc.status import RpcError, StatusCode

_BEARER: Final = "Bearer "
_WATCH: Final = "/etcdserverpb.Watch/Watch"
_NOT_FROM_THE_DATA: Final = (
    "/etcdserverpb.Maintenance/",
    "/etcdserverpb.Cluster/",
    "/plasmacloud.chainfire.v1.",
    "/grpc.",
)
"""The RPCs that a corrupt member still serves, or that do their own corruption check."""


class _Need(Enum):
    NOTHING = auto()
    KEYS = auto()
    """The service checks the permissions on the keys involved."""
    USER = auto()
    """Any user."""
    ROOT = auto()


_NEEDS: Final = {
    "/etcdserverpb.KV/Range": _Need.KEYS,
    "/etcdserverpb.KV/Put": _Need.KEYS,
    "/etcdserverpb.KV/DeleteRange": _Need.KEYS,
    "/etcdserverpb.KV/Txn": _Need.KEYS,
    "/etcdserverpb.Watch/Watch": _Need.KEYS,
    **{f"/v3lockpb.Lock/{method}": _Need.KEYS for method in ("Lock", "Unlock")},
    **{
        f"/v3electionpb.Election/{method}": _Need.KEYS
        for method in ("Campaign", "Proclaim", "Leader", "Observe", "Resign")
    },
    "/etcdserverpb.Lease/LeaseGrant": _Need.USER,
    "/etcdserverpb.Lease/LeaseRevoke": _Need.USER,
    "/etcdserverpb.Lease/LeaseTimeToLive": _Need.USER,
    "/etcdserverpb.Lease/LeaseLeases": _Need.USER,
    "/etcdserverpb.Lease/LeaseKeepAlive": _Need.USER,
    "/etcdserverpb.Maintenance/Alarm": _Need.USER,
    # Clients discover the members and pick a healthy one before they log in.
    "/etcdserverpb.Cluster/MemberList": _Need.NOTHING,
    "/etcdserverpb.Maintenance/Status": _Need.NOTHING,
    "/plasmacloud.chainfire.v1.Admin/Members": _Need.NOTHING,
    "/plasmacloud.chainfire.v1.Formation/Exchange": _Need.NOTHING,
    "/etcdserverpb.Auth/Authenticate": _Need.NOTHING,
    "/etcdserverpb.Auth/UserGet": _Need.USER,  # only the caller's own user and roles
    "/etcdserverpb.Auth/RoleGet": _Need.USER,
    "/grpc.health.v1.Health/Check": _Need.NOTHING,
    "/grpc.health.v1.Health/Watch": _Need.NOTHING,
    "/grpc.reflection.v1.ServerReflection/ServerReflectionInfo": _Need.NOTHING,
    "/grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo": _Need.NOTHING,
}


class Access:
    """A member's access control. With ``by_certificate``, a client certificate's common name is a user name."""

    def __init__(self, replica: Replica, options: AuthOptions | None = None, *, by_certificate: bool = False) -> None:
        """Set up token handling. Raises `ConfigError` if the JWT keys are unusable."""
        options = options or AuthOptions()
        self.users = replica.machine.users
        self._replica = replica
        self._by_certificate = by_certificate
        self.signed = None
        if options.jwt is not None:
            from plasmacloud.chainfire.auth.signed_tokens import SignedTokens

            self.signed = SignedTokens(options.jwt, time.time)
        self._iam = None
        if options.iam:
            from plasmacloud.chainfire.services.iam_tokens import IamTokens

            self._iam = IamTokens(replica.machine.store)
        self._tokens = SimpleTokens(options.token_ttl_s, asyncio.get_running_loop().time)
        self.users.tokens = self._tokens

    def check(self) -> CallCheck:
        """Return the check that runs before every call: data corruption, leader presence and authorization.

        As in etcd, a client that requires a leader is refused at once if there is none, even for a call that this
        member could answer alone.
        """
        replica, users = self._replica, self.users

        def check(call: HasMetadata) -> RpcError | Awaitable[RpcError | None] | None:
            if replica.state_check.is_corrupt and not call.path.startswith(_NOT_FROM_THE_DATA):
                return RpcError(StatusCode.UNAVAILABLE, CORRUPT)
            # A new watch waits out an election, as the running ones do. Kubernetes would otherwise reload its cache.
            has_leader = replica.leader_id or (call.path == _WATCH and replica.between_leaders)
            if not has_leader and dict(call.metadata).get("hasleader") == "true":
                return RpcError(StatusCode.UNAVAILABLE, NO_LEADER)
            return self._admit(call) if users.enabled else None

        return check

    def _admit(self, call: HasMetadata) -> Awaitable[RpcError | None] | None:
        need = _NEEDS.get(call.path, _Need.ROOT)
        if need is _Need.NOTHING or self._refusal(call, need) is None:
            return None
        return self._look_again(call, need)

    async def _look_again(self, call: HasMetadata, need: _Need) -> RpcError | None:
        await self.catch_up()
        return self._refusal(call, need)

    async def catch_up(self) -> None:
        """Wait until the local state includes everything acknowledged before this call.

        Raises `RpcError` on failure.
        """
        waiter = _CaughtUp()
        self._replica.read(waiter)
        await waiter.done

    def _refusal(self, call: HasMetadata, need: _Need) -> RpcError | None:
        try:
            who = self.identify(call)
            if need is _Need.ROOT:
                self.users.check_root(who)
            elif need is _Need.USER and self.users.enabled and not who.revision:
                raise USER_EMPTY()
        except RpcRefusal as refused:
            return RpcError(refused.code, refused.message)
        return None

    def identify(self, call: HasMetadata) -> Identity:
        """Return the caller's identity. Raises `RpcRefusal` for an invalid token."""
        if not self.users.enabled:
            return NOBODY
        token = _token_of(call)
        if token is None:
            name = call.client_name if self._by_certificate else ""
            return self.users.identity(name) if name else NOBODY
        if (user := self._iam_user(call, token)) is not None:
            return self.users.identity(user)
        if self.signed is None:
            owner = self._tokens.name_of(token)
            if owner is not None:
                return self.users.identity(owner)
        else:
            said = self.signed.claims_of(token)
            if said is not None and said.revision <= self.users.revision:  # else it is newer than this member's state
                return self.users.identity(said.name, said.revision)
        raise INVALID_TOKEN()

    def _iam_user(self, call: HasMetadata, token: str) -> str | None:
        client_name = call.client_name if self._by_certificate else None
        return None if self._iam is None else self._iam.owner(token, self.users.users, client_name)

    def outlasts_token(self, call: HasMetadata) -> bool:
        """Return whether a stream keeps its user after its token expires.

        A token of the identity service must be verified again, because only that reveals a disabled user.
        """
        token = _token_of(call)
        return token is None or self._iam_user(call, token) is None

    @property
    def as_of(self) -> tuple[bool, int, bytes | None]:
        """A value that changes whenever a user may have lost a permission."""
        return self.users.enabled, self.users.revision, None if self._iam is None else self._iam.changed

    def sender(self, call: HasMetadata) -> bytes:
        """Return the encoded caller for `Replica.submit`. Raises `RpcRefusal` for an invalid token."""
        return encode_user(self.identify(call)) if self.users.enabled else b""


def _token_of(call: HasMetadata) -> str | None:
    metadata = dict(call.metadata)
    token = metadata.get("token", metadata.get("authorization"))
    return None if token is None else str(token).removeprefix(_BEARER)


class _CaughtUp:
    """An empty linearizable read, used to wait for the local state to catch up."""

    def __init__(self) -> None:
        self.done: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    def run(self) -> None:
        if not self.done.done():
            self.done.set_result(None)

    def fail(self, code: StatusCode, message: str) -> None:
        if not self.done.done():
            self.done.set_exception(RpcError(code, message))
