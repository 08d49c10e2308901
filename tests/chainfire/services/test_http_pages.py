"""The HTTP endpoints on the client port answer as etcd's do."""

import http.client
import json
import re
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest
from etcd_server import running_etcd
from prometheus_client.parser import text_string_to_metric_families

from plasmacloud.client import SyncClient
from reference_etcd import as_upstream
from support.store import ChainFire
from support.wait import DEADLINE_S

Answer = tuple[int, str, object]


class Pair:
    """One member of each system."""

    def __init__(self, chainfire: str, etcd: str) -> None:
        self.chainfire = chainfire
        self.etcd = etcd


@pytest.fixture(scope="module")
def pair(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Pair]:
    directory: Path = tmp_path_factory.mktemp("pages")
    with running_etcd(directory) as etcd, ChainFire(directory) as cluster:
        yield Pair(cluster.endpoints[0], etcd.address)


def ask(address: str, method: str, path: str, body: str | None = None) -> Answer:
    with closing(http.client.HTTPConnection(address, timeout=DEADLINE_S)) as connection:
        connection.request(method, path, None if body is None else body.encode())
        response = connection.getresponse()
        raw = response.read()
        kind = response.headers["content-type"].split(";")[0]
        return response.status, kind, json.loads(raw) if raw[:1] == b"{" else raw.decode()


def without_names(answer: object) -> object:
    """An answer without what differs between any two clusters."""
    if isinstance(answer, dict):
        return {key: without_names(value) for key, value in answer.items() if key not in ("cluster_id", "member_id")}
    if isinstance(answer, list | tuple):
        return [without_names(value) for value in answer]
    return answer


REQUESTS = [
    ("put", {"key": "Zm9v", "value": "YmFy"}),
    ("put", {"key": "Zm9v", "value": "YmF6", "prevKv": True}),
    ("put", {"key": "Zm9w", "value": "", "prev_kv": True, "lease": "0"}),
    ("range", {"key": "Zm9v"}),
    ("range", {"key": "Zm9v", "rangeEnd": "Zm94", "limit": "1", "sort_order": "DESCEND", "sortTarget": "MOD"}),
    ("range", {"key": "AA==", "range_end": "AA==", "count_only": True}),
    ("range", {"key": "bm9uZQ==", "unknown": [1, {"a": None}]}),
    ("range", {"key": "Zm9v", "revision": 2}),
    ("range", {"key": "Zm9v", "revision": "99"}),
    ("range", {"key": ""}),
    ("range", {}),
    ("put", {"value": "YQ=="}),
    (
        "txn",
        {
            "compare": [{"key": "Zm9v", "target": "VALUE", "result": "EQUAL", "value": "YmF6"}],
            "success": [{"requestPut": {"key": "Zm9v", "value": "YQ=="}}, {"request_range": {"key": "Zm9v"}}],
            "failure": [{"requestDeleteRange": {"key": "Zm9v"}}],
        },
    ),
    ("txn", {"compare": [{"key": "Zm9v", "target": "VERSION", "version": "77", "result": "GREATER"}]}),
    ("deleterange", {"key": "Zm9v", "prev_kv": True}),
    ("deleterange", {"key": "Zm9v"}),
    ("compaction", {"revision": "3"}),
    ("compaction", {"revision": "3"}),
    ("range", {"key": "Zm9v", "revision": "2"}),
]


def test_the_gateway_answers_as_etcds_does(pair: Pair) -> None:
    for number, (method, body) in enumerate(REQUESTS):
        text = json.dumps(body)
        ours, theirs = (ask(address, "POST", f"/v3/kv/{method}", text) for address in (pair.chainfire, pair.etcd))
        assert without_names(ours) == without_names((*theirs[:2], as_upstream(theirs[2]))), (number, method, body)


@pytest.mark.parametrize(
    "body", ["{", "[]", "7", '"text"', '{"key": 5}', '{"key": "!!"}', '{"key": "YQ==", "limit": "many"}', "{]"]
)
def test_a_malformed_request_gets_the_same_status_as_from_etcd(pair: Pair, body: str) -> None:
    (ours_status, ours_kind, ours), (status, kind, theirs) = (
        ask(address, "POST", "/v3/kv/range", body) for address in (pair.chainfire, pair.etcd)
    )
    assert (ours_status, ours_kind) == (status, kind) == (400, "application/json")
    assert isinstance(ours, dict)
    assert isinstance(theirs, dict)
    assert ours["code"] == theirs["code"] == 3
    assert ours["error"] == ours["message"]
    assert ours.keys() == as_upstream(theirs).keys()


@pytest.mark.parametrize("depth", [2_000, 100_000])
def test_deeply_nested_json_is_refused(pair: Pair, depth: int) -> None:
    body = '{"compare":' * depth + "1" + "}" * depth
    status, _, answer = ask(pair.chainfire, "POST", "/v3/kv/txn", body)
    assert status == 400
    assert isinstance(answer, dict)
    assert answer["code"] == 3


@pytest.mark.parametrize(
    ("method", "path"),
    [("GET", "/"), ("POST", "/v3alpha/kv/range"), ("PUT", "/health"), ("GET", "/v3/kv/range"), ("GET", "/health")],
)
def test_http_paths_and_methods_get_the_same_status_as_from_etcd(pair: Pair, method: str, path: str) -> None:
    ours, theirs = ask(pair.chainfire, method, path), ask(pair.etcd, method, path)
    assert ours[0] == (405 if theirs[0] == 501 else theirs[0])  # Debian's build answers a wrong method with 501
    assert ours[2] == theirs[2] or ours[0] == 405


def test_member_list_status_and_version_have_etcds_json_fields(pair: Pair) -> None:
    for path in ("/v3/cluster/member/list", "/v3/maintenance/status", "/v3/maintenance/hash"):
        (status, kind, ours), (_, _, theirs) = (
            ask(address, "POST", path, "{}") for address in (pair.chainfire, pair.etcd)
        )
        assert (status, kind) == (200, "application/json")
        assert isinstance(ours, dict)
        assert isinstance(theirs, dict)
        own = {
            "compact_revision",
            "plasmacloudVersion",
            "clusterVersion",
            "dbSizeQuota",
            "storageVersion",
            "downgradeInfo",
            "hash_revision",
        }
        assert ours.keys() - own == theirs.keys() - own
        assert {key: type(value) for key, value in theirs.items()}.items() <= {
            **{key: type(value) for key, value in ours.items()},
            **({"compact_revision": str} if "compact_revision" in theirs else {}),
        }.items()
    ours, theirs = (ask(address, "GET", "/version")[2] for address in (pair.chainfire, pair.etcd))
    assert isinstance(ours, dict)
    assert isinstance(theirs, dict)
    assert ours.keys() == theirs.keys() | {"plasmacloud"}
    assert ours["etcdcluster"] == theirs["etcdcluster"]


def test_a_json_write_is_visible_over_grpc_and_in_the_metrics(pair: Pair) -> None:
    def metrics() -> dict[str, float]:
        _, kind, text = ask(pair.chainfire, "GET", "/metrics")
        assert kind == "text/plain"
        families = text_string_to_metric_families(str(text))
        return {sample.name: sample.value for family in families for sample in family.samples if not sample.labels}

    before = metrics()
    assert ask(pair.chainfire, "POST", "/v3/kv/put", '{"key": "anNvbg==", "value": "Z3JwYw=="}')[0] == 200
    with SyncClient([pair.chainfire], timeout=DEADLINE_S) as client:
        assert client.get(b"json").kvs[0].value == b"grpc"
    after = metrics()
    assert after["etcd_server_has_leader"] == after["etcd_server_is_leader"] == 1
    assert after["etcd_server_proposals_applied_total"] == before["etcd_server_proposals_applied_total"] + 1
    assert after["plasma_chainfire_command_duration_seconds_count"] >= 1
    assert after["etcd_disk_wal_fsync_duration_seconds_count"] > before["etcd_disk_wal_fsync_duration_seconds_count"]
    assert after["etcd_mvcc_db_total_size_in_bytes"] > 0
    assert after["plasma_rpc_requests_total"] >= before["plasma_rpc_requests_total"] + 3
    assert after["etcd_network_client_grpc_sent_bytes_total"] > before["etcd_network_client_grpc_sent_bytes_total"]
    theirs = ask(pair.etcd, "GET", "/metrics")[2]
    named = set(re.findall(r"^# TYPE (\S+)", str(theirs), re.MULTILINE))
    unknown = {
        re.sub(r"_(bucket|sum|count)$", "", name)
        for name in after
        if name.startswith("etcd_") and not {name, re.sub(r"_(bucket|sum|count)$", "", name)} & named
    }
    assert not unknown, "metrics with etcd's prefix must exist in etcd"


@pytest.mark.parametrize("version", ["--http1.1", "--http2-prior-knowledge"])
def test_curl_reads_health_pages_and_writes_a_large_value(pair: Pair, version: str) -> None:
    if shutil.which("curl") is None:
        pytest.skip("curl is not installed")

    def curl(*arguments: str) -> str:
        command = ["curl", "-sS", "--fail", "--max-time", "10", version, *arguments]
        return subprocess.run(command, capture_output=True, text=True, check=True, timeout=DEADLINE_S).stdout

    base = f"http://{pair.chainfire}"
    assert curl(f"{base}/health") == '{"health":"true","reason":""}'
    assert "etcd_server_has_leader 1.0\n" in curl(f"{base}/metrics")
    assert curl(f"{base}/livez") == "ok\n"
    assert curl(f"{base}/readyz?verbose").splitlines()[1:] == [
        *(f"[+]{name} ok" for name in ("linearizable_read", "data_corruption", "non_learner")),
        "ok",
    ]
    large = "QUJD" * 100_000  # This exceeds the flow control windows and curl's threshold for Expect: 100-continue.
    body = json.dumps({"key": "Y3VybA==", "value": large})
    command = ["curl", "-sS", "--max-time", "20", version, "-X", "POST", f"{base}/v3/kv/put", "-d", "@-"]
    done = subprocess.run(command, input=body, capture_output=True, text=True, check=True, timeout=DEADLINE_S)
    assert "header" in json.loads(done.stdout), done.stdout
    found = json.loads(curl("-X", "POST", f"{base}/v3/kv/range", "-d", '{"key":"Y3VybA=="}'))
    assert found["kvs"][0]["value"] == large
