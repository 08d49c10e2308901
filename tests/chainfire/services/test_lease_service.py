"""``etcdserverpb.Lease`` as clients see it: the same calls to a cluster of ours and to a real etcd."""

from collections.abc import Iterator
from typing import Any, NamedTuple

import pytest
from google.protobuf.message import Message
from lease_client import LeaseClient

from plasmacloud.rpc.proto.rpc_pb2 import (
    Compare,
    LeaseGrantRequest,
    LeaseLeasesRequest,
    LeaseRevokeRequest,
    LeaseTimeToLiveRequest,
    PutRequest,
    RangeRequest,
    RequestOp,
    TxnRequest,
)
from reference_etcd import as_upstream
from support.store import ChainFire, Etcd


class Stores(NamedTuple):
    ours: LeaseClient
    etcd: LeaseClient

    def call(self, request: Message) -> Any:
        """Send the request to both stores, and return their common reply."""
        ours, etcd = self.ours.call(request), self.etcd.call(request)
        assert ours == etcd, f"{request!r}: {ours} against {etcd}"
        return ours


@pytest.fixture(scope="module")
def etcd_address(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    with Etcd(tmp_path_factory.mktemp("etcd")) as etcd:
        yield etcd.address


@pytest.fixture(params=["leader", "follower"])
def stores(request: pytest.FixtureRequest, calm_cluster: ChainFire, etcd_address: str) -> Iterator[Stores]:
    """Clients of both shared stores. Every test makes the same writes to both, so their revisions stay equal."""
    node = calm_cluster.leader() if request.param == "leader" else calm_cluster.followers()[0]
    both = Stores(LeaseClient(node.client), LeaseClient(etcd_address))
    yield both
    for store in both:
        for lease in store.call(LeaseLeasesRequest()).leases:
            store.call(LeaseRevokeRequest(ID=lease.ID))
        store.channel.close()


def test_the_lease_life_cycle_matches_etcd(stores: Stores) -> None:
    granted = stores.call(LeaseGrantRequest(ID=7, TTL=1000))
    assert (granted.ID, granted.TTL) == (7, 1000)
    for key in (b"b", b"a"):
        stores.call(PutRequest(key=key, value=b"v", lease=7))
    stores.call(PutRequest(key=b"free", value=b"v"))
    stores.call(TxnRequest(compare=[Compare(key=b"a", target=Compare.LEASE, lease=7)], success=[put_op(b"c", 7)]))
    ours, etcd = (store.call(LeaseTimeToLiveRequest(ID=7, keys=True)) for store in stores)
    assert sorted(ours.keys) == sorted(etcd.keys) == [b"a", b"b", b"c"]
    assert {ours.grantedTTL, etcd.grantedTTL} == {1000}
    assert 900 < ours.TTL <= 1000
    assert 900 < etcd.TTL <= 1000
    assert [each.ID for each in stores.call(LeaseLeasesRequest()).leases] == [7]
    for renewed in (store.keep_alive(7, 7, 8) for store in stores):
        assert [(answer.ID, answer.TTL) for answer in renewed] == [(7, 1000), (7, 1000), (8, 0)]
    assert stores.ours.keep_alive(7, 8) == stores.etcd.keep_alive(7, 8)
    stores.call(LeaseRevokeRequest(ID=7))
    assert [kv.key for kv in stores.call(RangeRequest(key=b"\0", range_end=b"\0")).kvs] == [b"free"]
    assert stores.call(LeaseTimeToLiveRequest(ID=7, keys=True)).TTL == -1
    assert not stores.call(LeaseLeasesRequest()).leases


def put_op(key: bytes, lease: int) -> RequestOp:
    return RequestOp(request_put=PutRequest(key=key, value=b"v", lease=lease))


def test_errors_have_the_same_messages_as_on_etcd(stores: Stores) -> None:
    stores.call(LeaseGrantRequest(ID=7, TTL=1000))
    assert stores.call(LeaseGrantRequest(ID=7, TTL=5)) == ("FAILED_PRECONDITION", "etcdserver: lease already exists")
    assert stores.call(LeaseGrantRequest(ID=8, TTL=9_000_000_000)).TTL == 9_000_000_000
    too_large = stores.call(LeaseGrantRequest(ID=9, TTL=9_000_000_001))
    assert too_large == ("OUT_OF_RANGE", "etcdserver: too large lease TTL")
    missing = ("NOT_FOUND", "etcdserver: requested lease not found")
    for request in (
        LeaseRevokeRequest(ID=9),
        LeaseRevokeRequest(),
        PutRequest(key=b"a", lease=9),
        TxnRequest(success=[put_op(b"a", 9)]),
    ):
        assert stores.call(request) == missing
    for lease in (0, 9):
        assert stores.call(LeaseTimeToLiveRequest(ID=lease)).TTL == -1


def test_the_json_gateway_serves_the_unary_lease_calls(stores: Stores) -> None:
    requests: list[tuple[str, dict[str, object]]] = [
        ("/v3/lease/grant", {"ID": 7, "TTL": "1000"}),
        ("/v3/lease/grant", {"ID": 7, "TTL": "1000"}),
        ("/v3/lease/leases", {}),
        ("/v3/kv/lease/leases", {}),
        ("/v3/lease/timetolive", {"ID": 8, "keys": True}),
        ("/v3/kv/lease/timetolive", {"ID": 8}),
        ("/v3/lease/revoke", {"ID": 7}),
        ("/v3/kv/lease/revoke", {"ID": 7}),
    ]
    for path, body in requests:
        ours, etcd = (store.post(path, body) for store in stores)
        assert ours == (etcd[0], as_upstream(etcd[1])), f"{path}: {ours} against {etcd}"


def test_the_server_chooses_the_id_and_enforces_a_minimum_ttl(stores: Stores) -> None:
    for ttl_s in (-5, 0, 1):
        ours, etcd = (store.call(LeaseGrantRequest(TTL=ttl_s)) for store in stores)
        assert 0 < ours.ID < 1 << 63
        assert ours.TTL == 1, "1.5 election timeouts, in whole seconds"
        assert etcd.TTL == 2, "the same, with etcd's election timeout"
