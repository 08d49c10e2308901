"""The ``v3lockpb.Lock`` service, for clients whose library has no locks. See `key_queue`.

Semantics, codes and texts follow etcd 3.5 (``server/etcdserver/api/v3lock``), except that a caller whose lease ends is
told at once. etcd tells it only when its turn would have come.
"""

from plasmacloud.chainfire.services.cluster import parse
from plasmacloud.chainfire.services.key_queue import KeyQueues, as_etcd_error
from plasmacloud.rpc.proto import lock_pb2, rpc_pb2
from plasmacloud.rpc.server.routes import Call
from plasmacloud.rpc.server.service import ServiceTable
from plasmacloud.rpc.status import RpcError, StatusCode

SESSION_EXPIRED = "mutex: session is expired"


class LockService:
    """A member's implementation of ``v3lockpb.Lock``."""

    def __init__(self, queues: KeyQueues) -> None:
        self._queues = queues

    def register(self, table: ServiceTable) -> None:
        """Register the service's RPCs."""
        table.unary_async("/v3lockpb.Lock/Lock", self._lock)
        table.unary_async("/v3lockpb.Lock/Unlock", self._unlock)
        table.blocking.add("/v3lockpb.Lock/Lock")

    async def _lock(self, call: Call, body: bytes) -> bytes:
        request = parse(lock_pb2.LockRequest, body)
        try:
            place = await self._queues.wait_for_turn(self._queues.caller(call), request.name, request.lease, None)
        except RpcError as error:
            raise as_etcd_error(error) from None
        if place is None:
            raise RpcError(StatusCode.UNKNOWN, SESSION_EXPIRED)
        reply = lock_pb2.LockResponse(header=place.header, key=place.key)
        reply.header.revision = max(reply.header.revision, place.first_since)
        return reply.SerializeToString()

    async def _unlock(self, call: Call, body: bytes) -> bytes:
        """Delete the key of a lock holder or waiter."""
        request = rpc_pb2.DeleteRangeRequest(key=parse(lock_pb2.UnlockRequest, body).key)
        path = "/etcdserverpb.KV/DeleteRange"
        try:
            done = await self._queues.caller(call).ask(path, request, rpc_pb2.DeleteRangeResponse)
        except RpcError as error:
            raise as_etcd_error(error) from None
        return lock_pb2.UnlockResponse(header=done.header).SerializeToString()
