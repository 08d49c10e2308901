"""``v3lockpb.Lock``: etcd's locks for clients without a library that has them. See `key_queue`.

Meaning, codes and texts are etcd's 3.5 (``server/etcdserver/api/v3lock``). One thing is quicker here: a caller whose
lease ends hears of it at once, in etcd when its turn would have come.
"""

from plasmacloud.chainfire.services.cluster import parse
from plasmacloud.chainfire.services.key_queue import KeyQueues, in_etcds_code
from plasmacloud.rpc.proto import lock_pb2, rpc_pb2
from plasmacloud.rpc.server.routes import Call
from plasmacloud.rpc.server.service import ServiceTable
from plasmacloud.rpc.status import RpcError, StatusCode

SESSION_EXPIRED = "mutex: session is expired"


class LockService:
    """Locks for clients of this member."""

    def __init__(self, queues: KeyQueues) -> None:
        self._queues = queues

    def register(self, table: ServiceTable) -> None:
        """Serve the calls of this service."""
        table.unary_async("/v3lockpb.Lock/Lock", self._lock)
        table.unary_async("/v3lockpb.Lock/Unlock", self._unlock)

    async def _lock(self, call: Call, body: bytes) -> bytes:
        request = parse(lock_pb2.LockRequest, body)
        try:
            place = await self._queues.wait_for_turn(self._queues.caller(call), request.name, request.lease, None)
        except RpcError as error:
            raise in_etcds_code(error) from None
        if place is None:
            raise RpcError(StatusCode.UNKNOWN, SESSION_EXPIRED)
        reply = lock_pb2.LockResponse(header=place.header, key=place.key)
        reply.header.revision = max(reply.header.revision, place.first_since)
        return reply.SerializeToString()

    async def _unlock(self, call: Call, body: bytes) -> bytes:
        """Delete the key of whoever holds the lock, or waits for it."""
        request = rpc_pb2.DeleteRangeRequest(key=parse(lock_pb2.UnlockRequest, body).key)
        path = "/etcdserverpb.KV/DeleteRange"
        try:
            done = await self._queues.caller(call).ask(path, request, rpc_pb2.DeleteRangeResponse)
        except RpcError as error:
            raise in_etcds_code(error) from None
        return lock_pb2.UnlockResponse(header=done.header).SerializeToString()
