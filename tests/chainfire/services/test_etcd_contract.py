"""Implicit etcd behaviour that clients and proxies rely on, compared with a real etcd where possible."""

import http.client
import json
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import grpc
import pytest
from etcd_server import running_etcd
from google.protobuf.message import Message
from prometheus_client.parser import text_string_to_metric_families

from plasmacloud import __version__
from plasmacloud.client import ClientError, RequestRefused, SyncClient
from plasmacloud.rpc.proto import rpc_pb2
from reference_etcd import as_upstream
from support.store import ChainFire
from support.wait import DEADLINE_S, wait_until

LEADER_REQUIRED = [("hasleader", "true")]


@pytest.fixture(scope="module")
def member(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """The address of a new member."""
    with ChainFire(tmp_path_factory.mktemp("contract")) as cluster:
        yield cluster.endpoints[0]


def ask(address: str, method: str, path: str, body: str | None = None) -> tuple[int, dict[str, str], bytes]:
    with closing(http.client.HTTPConnection(address, timeout=DEADLINE_S)) as connection:
        connection.request(method, path, None if body is None else body.encode())
        response = connection.getresponse()
        return response.status, {name.lower(): value for name, value in response.getheaders()}, response.read()


def test_versions_are_numbers_that_clients_can_parse(member: str) -> None:
    answer = json.loads(ask(member, "GET", "/version")[2])
    for name in ("etcdserver", "etcdcluster"):
        assert tuple(map(int, answer[name].split("."))) >= (3, 5, 0)
    assert answer["plasmacloud"] == __version__
    with SyncClient([member], timeout=DEADLINE_S) as client:
        status = client.status(member)
    assert status.version == answer["etcdserver"]
    assert status.plasmacloud_version == __version__


def test_a_new_member_reports_compact_revision_minus_one(member: str, tmp_path: Path) -> None:
    def compacted(address: str) -> list[int]:
        with SyncClient([address], timeout=DEADLINE_S) as client:
            client.put("a", "1")
            return [client.hash_kv(address, revision=revision).compact_revision for revision in (0, 1, 2)]

    with running_etcd(tmp_path) as etcd:
        assert compacted(member) == compacted(etcd.address) == [-1, -1, -1]


def test_an_oversized_request_is_refused_with_a_known_outcome(member: str) -> None:
    with SyncClient([member], timeout=DEADLINE_S) as client:
        for size in (1_700_000, 3_000_000):
            with pytest.raises(RequestRefused):
                client.put("big", b"v" * size)
        assert client.get("big").count == 0


def test_every_get_route_supports_head(member: str) -> None:
    for path in ("/health", "/livez", "/readyz", "/version", "/metrics"):
        (status, headers, _), (again, same, body) = (ask(member, method, path) for method in ("GET", "HEAD"))
        assert (status, again, body) == (200, 200, b"")
        assert same["content-type"] == headers["content-type"]


def test_auth_calls_are_answered_as_by_etcd_while_auth_is_disabled(member: str, tmp_path: Path) -> None:
    def answers(address: str) -> list[tuple[int, object]]:
        found = []
        for path in ("status", "authenticate"):
            status, _, body = ask(address, "POST", f"/v3/auth/{path}", '{"name": "root", "password": "x"}')
            answer = json.loads(body)
            answer.pop("header", None)
            found.append((status, answer))
        return found

    with running_etcd(tmp_path) as etcd:
        assert answers(member) == [(status, as_upstream(answer)) for status, answer in answers(etcd.address)]


def test_grpc_metrics_count_calls_as_etcd_does(member: str, tmp_path: Path) -> None:
    def counted(address: str) -> dict[tuple[str, ...], float]:
        with SyncClient(address, timeout=DEADLINE_S) as client:
            client.put("a", "1")
            client.get("a")
            client.member_list()
            with pytest.raises(RequestRefused):
                client.put("", "1")
            with pytest.raises(RequestRefused):
                client.get("a", revision=999)
            assert next(client.watch("a", start_revision=1)).events
            lease = client.lease_grant(60).id
            client.lease_keep_alive(lease)
        text = ask(address, "GET", "/metrics")[2].decode()
        return {
            (sample.name, *(value for _, value in sorted(sample.labels.items()))): sample.value
            for family in text_string_to_metric_families(text)
            for sample in family.samples
            if sample.name in ("grpc_server_started_total", "grpc_server_handled_total") and sample.value
        }

    before = counted(member)
    with running_etcd(tmp_path) as etcd:
        at_start = counted(etcd.address)  # This includes the calls of the readiness check, which may have failed.
        theirs = {key for key, count in counted(etcd.address).items() if count > at_start.get(key, 0)}
    after = counted(member)
    assert {key for key in theirs if "Canceled" not in key} <= after.keys()
    for name, grown in {
        ("grpc_server_started_total", "Put", "etcdserverpb.KV", "unary"): 2,
        ("grpc_server_handled_total", "OK", "Put", "etcdserverpb.KV", "unary"): 1,
        ("grpc_server_handled_total", "InvalidArgument", "Put", "etcdserverpb.KV", "unary"): 1,
        ("grpc_server_handled_total", "OutOfRange", "Range", "etcdserverpb.KV", "unary"): 1,
        ("grpc_server_started_total", "Watch", "etcdserverpb.Watch", "bidi_stream"): 1,
    }.items():
        assert after[name] - before[name] == grown, name


# A member without a quorum serves these calls, unless the client requires a leader.

CALLS = (
    ("KV/Range", rpc_pb2.RangeRequest(key=b"x", serializable=True)),
    ("Cluster/MemberList", rpc_pb2.MemberListRequest()),
    ("Maintenance/Status", rpc_pb2.StatusRequest()),
)


@pytest.fixture(scope="module")
def leaderless_member(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """The address of a member without a leader."""
    cluster = ChainFire(tmp_path_factory.mktemp("alone"), members=3)
    first = cluster.nodes[0]
    cluster.launch(first)
    try:
        with cluster.client(first) as client:
            wait_until(lambda: client.status(first.client), "the member listens", tolerate=ClientError)
        yield first.client
    finally:
        cluster.stop()


@pytest.mark.parametrize(("path", "request_"), CALLS, ids=[path for path, _ in CALLS])
def test_unary_calls_with_hasleader_fail_without_a_leader(leaderless_member: str, path: str, request_: Message) -> None:
    with grpc.insecure_channel(leaderless_member) as channel:
        method = channel.unary_unary(f"/etcdserverpb.{path}")
        assert method(request_.SerializeToString(), timeout=DEADLINE_S)
        with pytest.raises(grpc.RpcError) as refused:
            method(request_.SerializeToString(), timeout=DEADLINE_S, metadata=LEADER_REQUIRED)
    assert refused.value.code() is grpc.StatusCode.UNAVAILABLE
    assert refused.value.details() == "etcdserver: no leader"


@pytest.mark.parametrize("path", ["Watch/Watch", "Lease/LeaseKeepAlive"])
def test_streams_with_hasleader_fail_without_a_leader(leaderless_member: str, path: str) -> None:
    with grpc.insecure_channel(leaderless_member) as channel:
        answers = channel.stream_stream(f"/etcdserverpb.{path}")(
            iter([b""]), timeout=DEADLINE_S, metadata=LEADER_REQUIRED
        )
        with pytest.raises(grpc.RpcError) as refused:
            next(answers)
    assert refused.value.details() == "etcdserver: no leader"


def test_without_a_leader_a_member_is_alive_and_not_ready(leaderless_member: str) -> None:
    pages = ("/livez", "/health?serializable=true", "/readyz", "/health")
    assert [ask(leaderless_member, "GET", path)[0] for path in pages] == [200, 200, 503, 503]
