"""The ``etcdserverpb.Lease`` service.

Texts and codes are those of etcd 3.5. Grants and revocations are commands in the log. The leader decides when a lease
expires (`lessor`), and any member forwards renewals to it (`lease_tasks`).
"""

import asyncio
import math
import secrets

from plasmacloud.chainfire.auth.errors import PERMISSION_DENIED
from plasmacloud.chainfire.auth.key_ranges import KeyRanges
from plasmacloud.chainfire.auth.request_checks import check_lease, check_lease_keys
from plasmacloud.chainfire.leases.lessor import MAX_TTL_S
from plasmacloud.chainfire.mvcc.errors import LEASE_TTL_TOO_LARGE, RpcRefusal
from plasmacloud.chainfire.mvcc.slices import SLICE_KEYS
from plasmacloud.chainfire.replica.replica import Replica
from plasmacloud.chainfire.replica.waiters import TOO_MANY_REQUESTS
from plasmacloud.chainfire.services.auth_check import Access
from plasmacloud.chainfire.services.cluster import parse
from plasmacloud.chainfire.services.kv import refused_for_space
from plasmacloud.chainfire.services.linearizable import LinearizableRead
from plasmacloud.chainfire.state.cluster_version import LEASES, NO_LEASES_YET
from plasmacloud.chainfire.state.member_commands import CommandKind
from plasmacloud.rpc.proto import rpc_pb2
from plasmacloud.rpc.server.routes import Call, Shedding
from plasmacloud.rpc.server.service import ServiceTable, StreamCall
from plasmacloud.rpc.status import RpcError, StatusCode

_MAX_RENEWALS = 1000  # in flight per stream
_ID_BITS = 63


def least_ttl_s(election_timeout_s: float) -> int:
    """Return the minimum TTL. As in etcd, it keeps a leader change from expiring the leases of live clients."""
    return math.ceil(1.5 * election_timeout_s)


class LeaseService:
    """A member's implementation of ``etcdserverpb.Lease``."""

    def __init__(self, replica: Replica, access: Access | None = None) -> None:
        self._replica = replica
        self._access = access or Access(replica)
        self._users = replica.machine.users
        self._store = replica.machine.store
        self._least_ttl_s = least_ttl_s(replica.config.election_timeout_s)

    def register(self, table: ServiceTable) -> None:
        """Register the service's RPCs."""
        writes = Shedding(self._replica.requests.sheds_command, TOO_MANY_REQUESTS)
        table.unary("/etcdserverpb.Lease/LeaseGrant", self._grant, writes)
        table.unary("/etcdserverpb.Lease/LeaseRevoke", self._revoke, writes)
        table.unary("/etcdserverpb.Lease/LeaseTimeToLive", self._time_to_live)
        table.unary("/etcdserverpb.Lease/LeaseLeases", self._leases)
        table.stream("/etcdserverpb.Lease/LeaseKeepAlive", self._keep_alive)

    def _header(self) -> rpc_pb2.ResponseHeader:
        replica = self._replica
        return rpc_pb2.ResponseHeader(
            cluster_id=replica.cluster.cluster_id,
            member_id=replica.member_id,
            revision=self._store.revision,
            raft_term=replica.raft_term,
        )

    def _is_refused(self, call: Call) -> bool:
        if self._replica.cluster.version < LEASES:
            call.fail(*NO_LEASES_YET)
            return True
        return False

    def _grant(self, call: Call, body: bytes) -> None:
        request = parse(rpc_pb2.LeaseGrantRequest, body)
        if self._is_refused(call):
            return
        if request.TTL > MAX_TTL_S:
            call.fail(*LEASE_TTL_TOO_LARGE)
            return
        # The random ID and the adjusted TTL go into the command, so that every member grants the same lease.
        command = rpc_pb2.LeaseGrantRequest(
            ID=request.ID or secrets.randbits(_ID_BITS) or 1, TTL=max(request.TTL, self._least_ttl_s)
        )
        body = command.SerializeToString()
        if not refused_for_space(self._replica, CommandKind.LEASE_GRANT, body, call):
            self._replica.submit(CommandKind.LEASE_GRANT, body, call)

    def _revoke(self, call: Call, body: bytes) -> None:
        parse(rpc_pb2.LeaseRevokeRequest, body)
        if self._is_refused(call):
            return
        try:
            sender = self._access.sender(call)
        except RpcRefusal as refusal:
            call.fail(refusal.code, refusal.message)
            return
        self._replica.submit(CommandKind.LEASE_REVOKE, body, call, sender)

    def _leases(self, call: Call, body: bytes) -> None:
        """List all leases in the order they were granted."""
        parse(rpc_pb2.LeaseLeasesRequest, body)

        def reply() -> None:
            leases = [rpc_pb2.LeaseStatus(ID=lease.id) for lease in self._store.leases]
            call.reply(rpc_pb2.LeaseLeasesResponse(header=self._header(), leases=leases).SerializeToString())

        async def look(readable: KeyRanges) -> None:
            keys = list(self._store.leases.of_key)
            for at in range(0, len(keys), SLICE_KEYS):
                if not all(map(readable.has, keys[at : at + SLICE_KEYS])):
                    call.fail(*PERMISSION_DENIED)
                    return
                await asyncio.sleep(0)
            reply()

        def serve() -> None:
            """Reply if the caller may read the keys of all leases."""
            who = self._access.identify(call)
            rights = self._users.current_rights(who) if self._users.enabled else None
            if rights is None or rights.is_root:
                reply()
            else:
                call.run(look(rights.read))

        if not self._is_refused(call):
            self._replica.read(LinearizableRead(call, serve))

    def _time_to_live(self, call: Call, body: bytes) -> None:
        """Report a lease's remaining time, which comes from the leader, and its keys from the local state."""
        request = parse(rpc_pb2.LeaseTimeToLiveRequest, body)
        if not self._is_refused(call):
            self._replica.leases.ask(request.ID, _TimeToLive(self, call, request), renew=False)

    def reply_time_to_live(
        self, call: Call, request: rpc_pb2.LeaseTimeToLiveRequest, ttl_s: int, remaining_s: float
    ) -> None:
        """Reply to a LeaseTimeToLive call with the leader's answer."""
        reply = rpc_pb2.LeaseTimeToLiveResponse(ID=request.ID, TTL=-1)
        if ttl_s:
            reply = rpc_pb2.LeaseTimeToLiveResponse(ID=request.ID, TTL=int(remaining_s), grantedTTL=ttl_s)

        def serve() -> None:
            lease = self._store.leases.get(request.ID)
            if lease is not None:
                check_lease_keys(self._users, self._access.identify(call), lease)
                reply.keys.extend(sorted(lease.keys))
            reply.header.CopyFrom(self._header())
            call.reply(reply.SerializeToString())

        if ttl_s and request.keys:
            self._replica.read(LinearizableRead(call, serve))
        else:
            reply.header.CopyFrom(self._header())
            call.reply(reply.SerializeToString())

    async def _keep_alive(self, call: StreamCall) -> None:
        """Answer renewals in request order. Many may be in flight at once."""
        if self._replica.cluster.version < LEASES:
            raise RpcError(*NO_LEASES_YET)
        under_way: asyncio.Queue[asyncio.Future[bytes | RpcError] | RpcError | None] = asyncio.Queue(_MAX_RENEWALS)
        reading = asyncio.get_running_loop().create_task(self._read_renewals(call, under_way))
        try:
            while isinstance(renewal := await under_way.get(), asyncio.Future):
                answer = await renewal
                if isinstance(answer, RpcError):
                    raise answer
                await call.send(answer)
            if renewal is not None:
                raise renewal
        finally:
            reading.cancel()

    async def _read_renewals(
        self, call: StreamCall, under_way: "asyncio.Queue[asyncio.Future[bytes | RpcError] | RpcError | None]"
    ) -> None:
        """Queue a future for each renewal, followed by an error, or by None if the stream ends normally."""
        end: RpcError | None = None
        try:
            async for body in call:
                await under_way.put(self._renew(call, parse(rpc_pb2.LeaseKeepAliveRequest, body).ID))
        except RpcError as error:
            end = error
        await under_way.put(end)

    def _renew(self, call: StreamCall, lease_id: int) -> "asyncio.Future[bytes | RpcError]":
        """Ask the leader to renew a lease.

        The header is built first: a revision after the end of the lease would suggest that it was renewed after it
        ended.
        """
        renewal = _Renewal(rpc_pb2.LeaseKeepAliveResponse(header=self._header(), ID=lease_id))
        if self._users.enabled:
            try:
                check_lease(self._users, self._access.identify(call), self._store.leases.get(lease_id))
            except RpcRefusal as refusal:
                renewal.fail(refusal.code, refusal.message)
                return renewal.answered
        self._replica.leases.ask(lease_id, renewal, renew=True)
        return renewal.answered


class _TimeToLive:
    """A waiter for the leader's answer to a LeaseTimeToLive call."""

    def __init__(self, service: LeaseService, call: Call, request: rpc_pb2.LeaseTimeToLiveRequest) -> None:
        self._service = service
        self._call = call
        self._request = request

    def answer(self, ttl_s: int, remaining_s: float) -> None:
        self._service.reply_time_to_live(self._call, self._request, ttl_s, remaining_s)

    def fail(self, code: StatusCode, message: str) -> None:
        self._call.fail(code, message)


class _Renewal:
    """A waiter for the leader's answer to a renewal."""

    def __init__(self, reply: rpc_pb2.LeaseKeepAliveResponse) -> None:
        self._reply = reply
        self.answered: asyncio.Future[bytes | RpcError] = asyncio.get_running_loop().create_future()

    def answer(self, ttl_s: int, _remaining_s: float) -> None:
        self._reply.TTL = ttl_s
        self._finish(self._reply.SerializeToString())

    def fail(self, code: StatusCode, message: str) -> None:
        self._finish(RpcError(code, message))

    def _finish(self, outcome: bytes | RpcError) -> None:
        if not self.answered.done():  # else the stream is gone
            self.answered.set_result(outcome)
