"""Every RPC of a real member against callers with and without its permission, and against a member without a quorum."""

import contextlib

import grpc
import pytest

from plasmacloud.chainfire.replica.waiters import NO_LEADER, TIMED_OUT
from plasmacloud.client.auth import Access
from plasmacloud.rpc.proto import admin_pb2, rpc_pb2
from plasmacloud.rpc.proto.rpc_pb2 import Compare, DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest
from support.store import ChainFire
from support.wait import DEADLINE_S

PATHS = {
    method.name: f"/{service.full_name}/{method.name}"
    for module in (rpc_pb2, admin_pb2)
    for service in module.DESCRIPTOR.services_by_name.values()
    for method in service.methods
}
LEASES = {b"none": 1, b"read": 2, b"write": 3, b"readwrite": 4}
"""The keys, named after ann's permission on them, with the lease of a further key that has the same permission."""
DENIED, ANONYMOUS = "etcdserver: permission denied", "etcdserver: user name is empty"


def call(channel, method, request=None, token=""):
    """Return the first reply as bytes, or the refusal as text."""
    body, metadata = request.SerializeToString() if request else b"", [("token", token)] if token else []
    replies = channel.unary_stream(PATHS[method])(body, timeout=DEADLINE_S, metadata=metadata, wait_for_ready=True)
    try:
        return next(replies)
    except grpc.RpcError as error:
        return error.details()
    finally:
        replies.cancel()


@pytest.fixture(scope="module")
def channel(tmp_path_factory):
    with ChainFire(tmp_path_factory.mktemp("store"), flags=["--bcrypt-cost", "4"]) as store, store.client() as client:
        for name in ("root", "ann"):
            client.auth.user_add(name, "password")
            client.auth.role_add(name)
            client.auth.user_grant_role(name, name)
        for key, lease in LEASES.items():
            client.put(key + b"/leased", lease=client.lease_grant(3600, lease).id)
            for granted in () if key == b"none" else (key, key + b"/leased"):
                client.auth.role_grant_permission("ann", Access[key.decode().upper()], granted)
        client.auth.enable()
        with grpc.insecure_channel(store.address) as channel:
            yield channel


@pytest.fixture
def token(channel):
    reply = call(channel, "Authenticate", rpc_pb2.AuthenticateRequest(name="ann", password="password"))
    return rpc_pb2.AuthenticateResponse.FromString(reply).token


def test_every_rpc_needs_root_unless_it_is_listed_here(channel, token):
    public = {"Authenticate", "MemberList", "Members", "Status", "Exchange"}
    about_keys = {"Range", "Put", "DeleteRange", "Txn", "Watch"}
    for_users = {"Alarm", "LeaseGrant", "LeaseRevoke", "LeaseKeepAlive", "LeaseTimeToLive"}
    for method in sorted(PATHS.keys() - public - about_keys):
        assert call(channel, method) == ANONYMOUS, method
        assert (call(channel, method, token=token) == DENIED) == (method not in for_users), method


def requests_about(key):
    """Yield the permission that a request needs on the key, with its method and the request."""
    for needed, method, field, request in (
        (b"read", "Range", "request_range", RangeRequest(key=key)),
        (b"read", "Range", "request_range", RangeRequest(key=key, serializable=True)),
        (b"read", "Range", "request_range", RangeRequest(key=key, count_only=True)),
        (b"everything", "Range", "request_range", RangeRequest(key=key, range_end=b"\0")),
        (b"write", "Put", "request_put", PutRequest(key=key, value=b"1")),
        (b"write", "Put", "request_put", PutRequest(key=b"readwrite", lease=LEASES[key])),
        (b"readwrite", "Put", "request_put", PutRequest(key=key, prev_kv=True)),
        (b"write", "DeleteRange", "request_delete_range", DeleteRangeRequest(key=key)),
        (b"readwrite", "DeleteRange", "request_delete_range", DeleteRangeRequest(key=key, prev_kv=True)),
    ):
        operations = [RequestOp(**{field: request})]
        yield needed, method, request
        yield needed, "Txn", TxnRequest(success=operations)
        yield needed, "Txn", TxnRequest(failure=[RequestOp(request_txn=TxnRequest(failure=operations))])
    yield b"read", "Txn", TxnRequest(compare=[Compare(key=key)])
    yield b"read", "LeaseTimeToLive", rpc_pb2.LeaseTimeToLiveRequest(ID=LEASES[key], keys=True)
    yield b"write", "LeaseKeepAlive", rpc_pb2.LeaseKeepAliveRequest(ID=LEASES[key])
    yield b"write", "LeaseRevoke", rpc_pb2.LeaseRevokeRequest(ID=LEASES[key])


@pytest.mark.parametrize("key", LEASES)
def test_every_way_to_read_or_change_a_key_needs_its_permission(channel, token, key):
    for needed, *request in requests_about(key):
        assert call(channel, *request) == ANONYMOUS, request
        reply = call(channel, *request, token)
        assert isinstance(reply, bytes) if needed in key else reply == DENIED, request
    for end, allowed in ((b"", b"read" in key), (b"\0", False)):
        watch = rpc_pb2.WatchRequest(create_request=rpc_pb2.WatchCreateRequest(key=key, range_end=end))
        assert (DENIED.encode() not in call(channel, "Watch", watch, token)) == allowed


def test_a_member_without_a_quorum_answers_only_serializable_reads(tmp_path):
    local, current = (RequestOp(request_range=RangeRequest(key=b"a", serializable=each)) for each in (True, False))
    store = ChainFire(tmp_path, members=3)
    with contextlib.ExitStack() as stack:
        stack.callback(store.stop)
        store.launch(store.nodes[0])
        channel = stack.enter_context(grpc.insecure_channel(store.endpoints[0]))
        assert isinstance(call(channel, "Txn", TxnRequest(success=[local])), bytes)
        for request in (
            ("Range", current.request_range),
            ("Range", RangeRequest(key=b"a", range_end=b"b")),
            ("Txn", TxnRequest(success=[local, current])),
            ("Txn", TxnRequest(success=[local], failure=[current])),
            ("Txn", TxnRequest(success=[local], failure=[RequestOp(request_put=PutRequest(key=b"a"))])),
            ("Txn", TxnRequest(success=[RequestOp(request_txn=TxnRequest(success=[current]))])),
            ("MemberList", rpc_pb2.MemberListRequest(linearizable=True)),
            *((method,) for method in ("LeaseLeases", "LeaseTimeToLive", "LeaseKeepAlive", "UserList", "Authenticate")),
        ):
            assert call(channel, *request) in (NO_LEADER, TIMED_OUT), request
