"""The ``v3electionpb.Election`` service, for clients whose library has no elections. See `key_queue`.

Semantics, codes and texts follow etcd 3.5 (``server/etcdserver/api/v3election``), except for two of its bugs. In etcd,
a candidate whose lease has ended is still told that it won, and a Proclaim without a lease attaches the leader's key to
a new lease that is never renewed.
"""

from collections.abc import AsyncIterator

from plasmacloud.base.keys import prefix_end
from plasmacloud.chainfire.mvcc.events import Selection
from plasmacloud.chainfire.mvcc.range_query import range_end
from plasmacloud.chainfire.services.cluster import parse
from plasmacloud.chainfire.services.key_queue import Caller, KeyQueues, as_etcd_error, created_in, delete
from plasmacloud.rpc.proto.election_pb2 import (
    CampaignRequest,
    CampaignResponse,
    LeaderKey,
    LeaderRequest,
    LeaderResponse,
    ProclaimRequest,
    ProclaimResponse,
    ResignRequest,
    ResignResponse,
)
from plasmacloud.rpc.proto.kv_pb2 import Event
from plasmacloud.rpc.proto.rpc_pb2 import PutRequest, RequestOp, TxnResponse
from plasmacloud.rpc.server.routes import Call
from plasmacloud.rpc.server.service import ServiceTable, StreamCall
from plasmacloud.rpc.status import RpcError, StatusCode

NOT_LEADER = "election: not leader"
NO_LEADER = "election: no leader"
MISSING_LEADER_KEY = '"leader" field must be provided'


class ElectionService:
    """A member's implementation of ``v3electionpb.Election``."""

    def __init__(self, queues: KeyQueues) -> None:
        self._queues = queues

    def register(self, table: ServiceTable) -> None:
        """Register the service's RPCs."""
        for name, handler in {
            "Campaign": self._campaign,
            "Proclaim": self._proclaim,
            "Leader": self._leader,
            "Resign": self._resign,
        }.items():
            table.unary_async(f"/v3electionpb.Election/{name}", handler)
        table.stream("/v3electionpb.Election/Observe", self._observe)
        table.blocking.add("/v3electionpb.Election/Campaign")

    async def _campaign(self, call: Call, body: bytes) -> bytes:
        request = parse(CampaignRequest, body)
        caller = self._queues.caller(call)
        try:
            place = await self._queues.wait_for_turn(caller, request.name, request.lease, request.value)
        except RpcError as error:
            raise as_etcd_error(error) from None
        if place is None:
            raise RpcError(StatusCode.UNKNOWN, NOT_LEADER)
        leader = LeaderKey(name=request.name, key=place.key, rev=place.created, lease=place.lease)
        return CampaignResponse(header=place.header, leader=leader).SerializeToString()

    async def _proclaim(self, call: Call, body: bytes) -> bytes:
        request = parse(ProclaimRequest, body)
        leader = request.leader
        put = PutRequest(key=leader.key, value=request.value, lease=leader.lease, ignore_lease=not leader.lease)
        done = await self._as_leader(call, request, RequestOp(request_put=put))
        if not done.succeeded:
            raise RpcError(StatusCode.UNKNOWN, NOT_LEADER)
        return ProclaimResponse(header=done.header).SerializeToString()

    async def _resign(self, call: Call, body: bytes) -> bytes:
        """Give up leadership. This also succeeds if the leadership has already ended."""
        request = parse(ResignRequest, body)
        done = await self._as_leader(call, request, delete(request.leader.key))
        return ResignResponse(header=done.header).SerializeToString()

    async def _leader(self, call: Call, body: bytes) -> bytes:
        request = parse(LeaderRequest, body)
        try:
            header, leader = await self._queues.caller(call).first(request.name + b"/")
        except RpcError as error:
            raise as_etcd_error(error) from None
        if leader is None:
            raise RpcError(StatusCode.UNKNOWN, NO_LEADER)
        return LeaderResponse(header=header, kv=leader).SerializeToString()

    async def _observe(self, call: StreamCall) -> None:
        """Stream every proclamation in order. At the start and after a compaction, only the latest is sent."""
        async for body in call:
            request = parse(LeaderRequest, body)
            break
        else:
            return
        try:
            async for said in self._proclamations(self._queues.caller(call), request.name + b"/"):
                await call.send(said.SerializeToString())
        except RpcError as error:
            raise as_etcd_error(error) from None

    async def _as_leader(self, call: Call, request: ProclaimRequest | ResignRequest, change: RequestOp) -> TxnResponse:
        """Apply ``change`` if the leadership named in the request still holds."""
        if not request.HasField("leader"):
            raise RpcError(StatusCode.UNKNOWN, MISSING_LEADER_KEY)
        still = created_in(request.leader.key, request.leader.rev)
        try:
            return await self._queues.caller(call).txn([change], when=[still])
        except RpcError as error:
            raise as_etcd_error(error) from None

    async def _proclamations(self, caller: Caller, prefix: bytes) -> AsyncIterator[LeaderResponse]:
        """Yield each proclamation. When a leadership ends, look up the successor at that same revision."""
        anybody = Selection(prefix, range_end(prefix_end(prefix)), deletes=False)
        header, leader = await caller.first(prefix)
        told = (0, 0)  # a successor is created later than its predecessor, but may have been modified earlier
        while True:
            if leader is not None and (leader.create_revision, leader.mod_revision) > told:
                yield LeaderResponse(header=header, kv=leader)
                told = leader.create_revision, leader.mod_revision
            awaited = anybody if leader is None else Selection(leader.key)
            events = await self._queues.watches.next_events([awaited], header.revision)
            if events and events[0].type == Event.PUT:
                leader = events[0].kv
                header.revision = leader.mod_revision
                await caller.check_may_read(leader.key)
            else:
                header, leader = await caller.first_then(prefix, events[0].kv.mod_revision if events else 0)
