"""A client of the Lease service over plain gRPC, for any etcd."""

import json
import urllib.error
import urllib.request
from typing import Any

import grpc
from google.protobuf.message import Message

from plasmacloud.rpc.proto import rpc_pb2
from plasmacloud.rpc.proto.rpc_pb2 import (
    LeaseGrantRequest,
    LeaseKeepAliveRequest,
    LeaseLeasesRequest,
    LeaseRevokeRequest,
    LeaseTimeToLiveRequest,
    PutRequest,
    RangeRequest,
    TxnRequest,
)
from support.wait import DEADLINE_S

LEASE, KV = "/etcdserverpb.Lease/Lease", "/etcdserverpb.KV/"
CALLS: dict[type[Message], tuple[str, type[Message]]] = {
    LeaseGrantRequest: (f"{LEASE}Grant", rpc_pb2.LeaseGrantResponse),
    LeaseRevokeRequest: (f"{LEASE}Revoke", rpc_pb2.LeaseRevokeResponse),
    LeaseTimeToLiveRequest: (f"{LEASE}TimeToLive", rpc_pb2.LeaseTimeToLiveResponse),
    LeaseLeasesRequest: (f"{LEASE}Leases", rpc_pb2.LeaseLeasesResponse),
    PutRequest: (f"{KV}Put", rpc_pb2.PutResponse),
    RangeRequest: (f"{KV}Range", rpc_pb2.RangeResponse),
    TxnRequest: (f"{KV}Txn", rpc_pb2.TxnResponse),
}


class LeaseClient:
    """A client that speaks plain gRPC."""

    def __init__(self, address: str) -> None:
        self.address = address
        self.channel = grpc.insecure_channel(address)

    def call(self, request: Message) -> Any:
        """Return the reply without its cluster-specific fields, or the code and text of the error."""
        path, reply_type = CALLS[type(request)]
        try:
            body = self.channel.unary_unary(path)(request.SerializeToString(), timeout=DEADLINE_S, wait_for_ready=True)
        except grpc.RpcError as refused:
            return refused.code().name, refused.details()
        return neutral(reply_type.FromString(body))

    def post(self, path: str, body: dict[str, object]) -> tuple[int, Any]:
        """Status and answer of the JSON gateway."""
        request = urllib.request.Request(f"http://{self.address}{path}", json.dumps(body).encode())
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        try:
            with opener.open(request, timeout=DEADLINE_S) as reply:
                found = json.load(reply)
                return reply.status, {**found, "header": sorted(found["header"])}
        except urllib.error.HTTPError as refused:
            return refused.code, json.load(refused)

    def keep_alive(self, *leases: int) -> list[Any]:
        """The answers to renewals on one stream."""
        requests = iter([LeaseKeepAliveRequest(ID=lease).SerializeToString() for lease in leases])
        answers = self.channel.stream_stream(f"{LEASE}KeepAlive")(requests, timeout=DEADLINE_S)
        return [neutral(rpc_pb2.LeaseKeepAliveResponse.FromString(body)) for body in answers]


def neutral(reply: Any) -> Any:
    header = reply.header
    assert header.cluster_id
    assert header.member_id
    assert header.raft_term
    header.cluster_id = header.member_id = header.raft_term = 1
    return reply
