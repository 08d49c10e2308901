"""A client of etcd's lock and election services over plain gRPC, for any etcd."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import grpc
from google.protobuf.message import Message
from lease_client import neutral

from plasmacloud.rpc.proto import election_pb2, lock_pb2, rpc_pb2
from support.wait import DEADLINE_S, wait_until

Outcome = Message | tuple[str, str]
"""A reply without its cluster-specific fields, or the code and text of an error."""


class LockClient:
    """Has one method for each RPC, such as ``client.lock(name=b"a", lease=7)``. Use `begin` for blocking calls."""

    def __init__(self, address: str) -> None:
        self.address = address
        self.channel = grpc.insecure_channel(address)
        self.metadata: list[tuple[str, str]] = []

    def begin(self, path: str, request: Message, timeout_s: float = DEADLINE_S) -> "grpc.Future[bytes]":
        """Start a call and return its future."""
        call = self.channel.unary_unary(path)
        return call.future(request.SerializeToString(), timeout=timeout_s, wait_for_ready=True, metadata=self.metadata)

    def call(self, service: str, method: str, request: Message, reply: type[Message]) -> Any:
        return outcome(self.begin(f"/{service}/{method}", request), reply)

    def begin_lock(self, name: bytes, lease: int) -> "grpc.Future[bytes]":
        return self.begin("/v3lockpb.Lock/Lock", lock_pb2.LockRequest(name=name, lease=lease))

    def begin_campaign(self, name: bytes, lease: int, value: bytes) -> "grpc.Future[bytes]":
        request = election_pb2.CampaignRequest(name=name, lease=lease, value=value)
        return self.begin("/v3electionpb.Election/Campaign", request)

    def lock(self, **request: Any) -> Any:
        return self.call("v3lockpb.Lock", "Lock", lock_pb2.LockRequest(**request), lock_pb2.LockResponse)

    def unlock(self, **request: Any) -> Any:
        return self.call("v3lockpb.Lock", "Unlock", lock_pb2.UnlockRequest(**request), lock_pb2.UnlockResponse)

    def election(self, method: str, **request: Any) -> Any:
        asked = {"Observe": "Leader"}.get(method, method)
        request_type = getattr(election_pb2, f"{asked}Request")
        return self.call(
            "v3electionpb.Election", method, request_type(**request), getattr(election_pb2, f"{asked}Response")
        )

    @contextmanager
    def observing(self, name: bytes) -> Iterator[Iterator[Any]]:
        """Observe an election, and iterate over its leader changes."""
        request = election_pb2.LeaderRequest(name=name).SerializeToString()
        call = self.channel.unary_stream("/v3electionpb.Election/Observe")(
            request, timeout=DEADLINE_S, metadata=self.metadata
        )
        try:
            yield (neutral(election_pb2.LeaderResponse.FromString(body)) for body in call)
        finally:
            call.cancel()

    def auth(self, method: str, **request: Any) -> Any:
        """A call of the Auth service."""
        name = method if hasattr(rpc_pb2, f"{method}Request") else f"Auth{method}"
        message = getattr(rpc_pb2, f"{name}Request")(**request)
        return self.call("etcdserverpb.Auth", method, message, getattr(rpc_pb2, f"{name}Response"))

    def grant(self, *leases: int, ttl_s: int = 1000) -> None:
        for lease in leases:
            request = rpc_pb2.LeaseGrantRequest(ID=lease, TTL=ttl_s)
            self.call("etcdserverpb.Lease", "LeaseGrant", request, rpc_pb2.LeaseGrantResponse)

    def revoke(self, lease: int) -> None:
        request = rpc_pb2.LeaseRevokeRequest(ID=lease)
        self.call("etcdserverpb.Lease", "LeaseRevoke", request, rpc_pb2.LeaseRevokeResponse)

    def keys(self, prefix: bytes) -> list[bytes]:
        """Return the keys of a lock's queue, oldest first."""
        request = rpc_pb2.RangeRequest(key=prefix, range_end=prefix + b"\xff", sort_target=rpc_pb2.RangeRequest.CREATE)
        return [kv.key for kv in self.call("etcdserverpb.KV", "Range", request, rpc_pb2.RangeResponse).kvs]

    def kv(self, key: bytes) -> Any:
        return self.call("etcdserverpb.KV", "Range", rpc_pb2.RangeRequest(key=key), rpc_pb2.RangeResponse).kvs[0]

    def put(self, *keys: bytes) -> None:
        """Put the keys in transactions of 100, each of which is one revision."""
        for n in range(0, len(keys), 100):
            puts = [rpc_pb2.RequestOp(request_put=rpc_pb2.PutRequest(key=key)) for key in keys[n : n + 100]]
            self.call("etcdserverpb.KV", "Txn", rpc_pb2.TxnRequest(success=puts), rpc_pb2.TxnResponse)

    def delete(self, key: bytes, end: bytes = b"") -> None:
        request = rpc_pb2.DeleteRangeRequest(key=key, range_end=end)
        self.call("etcdserverpb.KV", "DeleteRange", request, rpc_pb2.DeleteRangeResponse)

    def until_keys(self, prefix: bytes, count: int) -> list[bytes]:
        """Wait until the queue has the given number of keys."""
        wait_until(lambda: len(self.keys(prefix)) == count, f"{count} keys under {prefix!r}")
        return self.keys(prefix)

    def close(self) -> None:
        self.channel.close()


def outcome(call: "grpc.Future[bytes]", reply: type[Message]) -> Any:
    """Wait for the call and return its `Outcome`."""
    refused: Any = call.exception(DEADLINE_S)
    if refused is not None:
        return refused.code().name, refused.details()
    return neutral(reply.FromString(call.result()))
