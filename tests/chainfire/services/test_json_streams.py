"""The JSON gateway's streams, which Patroni uses for watches and lease renewals, are compared with etcd's."""

import http.client
import json
import shutil
import socket
import subprocess
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

import pytest
from etcd_server import running_etcd

from plasmacloud.client import SyncClient
from reference_etcd import as_upstream
from support.store import ChainFire
from support.wait import DEADLINE_S, wait_until

Document = dict[str, Any]


@pytest.fixture(scope="module")
def member(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    with ChainFire(tmp_path_factory.mktemp("streams")) as cluster:
        yield cluster.endpoints[0]


@pytest.fixture(scope="module")
def addresses(member: str, tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[str, str]]:
    with running_etcd(tmp_path_factory.mktemp("etcd")) as etcd:
        yield member, etcd.address


@contextmanager
def stream(address: str, path: str, body: str) -> Iterator[http.client.HTTPResponse]:
    with closing(http.client.HTTPConnection(address, timeout=DEADLINE_S)) as connection:
        connection.request("POST", path, body.encode())
        yield connection.getresponse()


def plain(text: bytes) -> Document:
    """A line without what differs between clusters."""
    line: Document = json.loads(text)
    header = line.get("result", {}).get("header", {})
    for name in ("cluster_id", "member_id", "raft_term"):
        header.pop(name, None)
    return line


def post(address: str, path: str, body: Document) -> Document:
    with stream(address, path, json.dumps(body)) as answer:
        assert answer.status == 200
        found: Document = json.loads(answer.read())
        return found


def test_a_watch_reports_the_same_events_as_on_etcd(addresses: tuple[str, str]) -> None:
    transcripts = []
    for address in addresses:
        first = post(address, "/v3/kv/put", {"key": "d2F0Y2hlZA==", "value": "MQ=="})["header"]["revision"]
        request = {"create_request": {"key": "d2F0Y2hlZA==", "start_revision": first, "prev_kv": True}}
        with stream(address, "/v3/watch", json.dumps(request)) as answer:
            assert answer.status == 200
            assert answer.headers["transfer-encoding"] == "chunked"
            lines = [answer.readline(), answer.readline()]
            post(address, "/v3/kv/deleterange", {"key": "d2F0Y2hlZA=="})
            lines.append(answer.readline())
        seen = [plain(line) for line in lines]
        text = json.dumps(seen)
        for offset in range(3):  # The two stores have different revisions.
            text = text.replace(f'"{int(first) + offset}"', f'"+{offset}"')
        transcripts.append(json.loads(text))
    assert transcripts[0] == transcripts[1]
    assert transcripts[0][2]["result"]["events"][0]["type"] == "DELETE"


def test_leases_are_renewed_as_in_etcd(addresses: tuple[str, str]) -> None:
    transcripts = []
    for address in addresses:
        post(address, "/v3/lease/grant", {"ID": "78", "TTL": "60"})
        answers = []
        for body in ('{"ID":"78"}', '{"ID":"78"}{"ID":78} {"ID":"79"}', ""):
            with stream(address, "/v3/lease/keepalive", body) as answer:
                lines = answer.read().splitlines()
                answers.append((answer.status, [plain(line)["result"] for line in lines]))
        for _, results in answers:
            for result in results:
                del result["header"]
        transcripts.append(answers)
    assert transcripts[0] == transcripts[1]
    assert transcripts[0][0] == (200, [{"ID": "78", "TTL": "60"}])
    assert transcripts[0][1][1][2] == {"ID": "79"}, "no TTL: there is no such lease"


def test_a_snapshot_is_streamed_to_its_end(member: str) -> None:
    with stream(member, "/v3/maintenance/snapshot", "{}") as answer:
        lines = [json.loads(line)["result"] for line in answer.read().splitlines()]
    assert "remaining_bytes" not in lines[-1]
    assert all(line["blob"] for line in lines)


@pytest.mark.parametrize(("path", "body"), [("/v3/watch", "{"), ("/v3/lease/keepalive", '{"ID":"1"} {"ID":"x"}')])
def test_a_malformed_request_is_refused(member: str, path: str, body: str) -> None:
    with stream(member, path, body) as answer:
        assert answer.status == 400
        assert json.loads(answer.read())["code"] == 3


def test_an_unknown_watch_filter_name_is_refused_with_etcds_message(addresses: tuple[str, str]) -> None:
    """An unknown filter number is ignored, as it is over gRPC."""
    words = 'unknown value "\\"NOPE\\"" for enum etcdserverpb.WatchCreateRequest.FilterType'
    said = []
    for address in addresses:
        with stream(address, "/v3/watch", '{"create_request":{"key":"YQ==","filters":["NOPE"]}}') as answer:
            said.append(json.loads(answer.readline()))
        with stream(address, "/v3/watch", '{"create_request":{"key":"YQ==","filters":[7]}}') as answer:
            assert json.loads(answer.readline())["result"]["created"]
    assert said[0]["error"] == words
    if "result" not in said[1]:  # Debian's build of etcd ignores unknown names; the words are those of upstream
        assert said[1]["error"] == words


def test_a_watch_ends_when_its_client_disconnects(member: str) -> None:
    def open_connections() -> int:
        with closing(http.client.HTTPConnection(member, timeout=DEADLINE_S)) as connection:
            connection.request("GET", "/metrics")
            text = connection.getresponse().read().decode()
        return int(float(text.split("\nplasma_rpc_connections ")[1].split("\n")[0]))

    wait_until(lambda: open_connections() == 1, "the connections of earlier tests are closed")
    with stream(member, "/v3/watch", '{"create_request":{"key":"cXVpZXQ="}}') as answer:
        assert json.loads(answer.readline())["result"]["created"]
        assert open_connections() > 1
    wait_until(lambda: open_connections() == 1, "the watch has ended")


def test_a_slow_client_receives_all_events(member: str) -> None:
    value = b"v" * 100_000
    with (
        SyncClient([member], timeout=DEADLINE_S) as client,
        stream(member, "/v3/watch", '{"create_request":{"key":"c2xvdw=="}}') as answer,
    ):
        answer.readline()
        for _ in range(100):
            client.put("slow", value)
        events = 0
        while events < 100:
            events += len(json.loads(answer.readline())["result"]["events"])


def test_json_streams_work_over_http2(member: str) -> None:
    if shutil.which("curl") is None:
        pytest.skip("curl is not installed")
    command = ["curl", "-sS", "--fail", "--max-time", "100", "--http2-prior-knowledge", "-d", "@-"]
    for count in (1, 3, 24_000):  # The last count exceeds the flow control windows.
        done = subprocess.run(
            [*command, f"http://{member}/v3/lease/keepalive"],
            input=b'{"ID":"9000000000000000000"}' * count,
            capture_output=True,
            check=True,
            timeout=DEADLINE_S,
        )
        assert len(done.stdout.splitlines()) == count


def test_watches_end_with_an_error_when_the_member_shuts_down(tmp_path: Path) -> None:
    with ChainFire(tmp_path) as cluster:
        _ends_with_an_error(cluster)


def _ends_with_an_error(cluster: ChainFire) -> None:
    with stream(cluster.endpoints[0], "/v3/watch", '{"create_request":{"key":"YQ=="}}') as answer:
        answer.readline()
        assert cluster.terminate(cluster.nodes[0]) == 0
        assert json.loads(answer.readline())["error"]["grpc_code"] == 14


def test_a_half_closed_connection_ends_its_watch(member: str) -> None:
    host, port = member.split(":")
    body = b'{"create_request":{"key":"YQ=="}}'
    with socket.create_connection((host, int(port)), timeout=DEADLINE_S) as raw:
        raw.sendall(b"POST /v3/watch HTTP/1.1\r\nhost: x\r\ncontent-length: %d\r\n\r\n%s" % (len(body), body))
        heard = b""
        while b"created" not in heard:
            heard += raw.recv(10_000)
        raw.shutdown(socket.SHUT_WR)
        while raw.recv(10_000):
            pass


def test_an_unimplemented_method_returns_501_with_its_name(addresses: tuple[str, str]) -> None:
    ours, theirs = addresses
    path, unknown = "/v3/maintenance/downgrade", "unknown method /etcdserverpb.Maintenance/Downgrade"
    with stream(ours, path, "{}") as answer:
        assert answer.status == 501
        assert json.loads(answer.read()) == {"error": unknown, "code": 12, "message": unknown}
    with stream(theirs, path, "{}") as answer:
        assert answer.status != 404


def test_an_empty_watch_request_gets_an_empty_response(member: str) -> None:
    with stream(member, "/v3/watch", "{}") as answer:
        assert (answer.status, answer.read()) == (200, b"")


def test_locks_and_elections_behave_as_on_etcd(addresses: tuple[str, str]) -> None:
    """Callers queue over plain HTTP, and an observer is notified of the leader."""
    transcripts = []
    for address in addresses:
        post(address, "/v3/lease/grant", {"ID": "80", "TTL": "60"})
        with stream(address, "/v3/lock/lock", '{"name":"YQ==","lease":"80"}') as answer:
            answers = [plain_answer(answer)]
        with stream(address, "/v3/lock/lock", '{"name":"YQ==","lease":"99"}') as answer:
            answers.append(plain_answer(answer))
        answers.append(post(address, "/v3/lock/unlock", {"key": answers[0][1]["key"]}).keys())
        with stream(address, "/v3/election/campaign", '{"name":"ZQ==","lease":"80","value":"MQ=="}') as answer:
            leader = json.loads(answer.read())["leader"]
        with stream(address, "/v3/election/observe", '{"name":"ZQ=="}') as answer:
            values = [json.loads(answer.readline())["result"]["kv"]["value"]]
            post(address, "/v3/election/proclaim", {"leader": leader, "value": "Mg=="})
            values.append(json.loads(answer.readline())["result"]["kv"]["value"])
        with stream(address, "/v3/election/resign", json.dumps({"leader": leader})) as answer:
            answers.append((answer.status, leader["key"], values))
        with stream(address, "/v3/election/leader", '{"name":"ZQ=="}') as answer:
            answers.append(plain_answer(answer))
        transcripts.append(answers)
    for index in (1, -1):  # the two errors
        transcripts[1][index] = (transcripts[1][index][0], as_upstream(transcripts[1][index][1]))
    assert transcripts[0] == transcripts[1]
    assert transcripts[0][1] == (500, {"error": LEASE_GONE, "code": 2, "message": LEASE_GONE})


LEASE_GONE = "etcdserver: requested lease not found"


def plain_answer(answer: http.client.HTTPResponse) -> tuple[int, Document]:
    """Status and document without the header."""
    found: Document = json.loads(answer.read())
    found.pop("header", None)
    return answer.status, found


@pytest.mark.parametrize("path", ["/v3/lock/lock", "/v3/election/campaign"])
def test_a_disconnected_waiter_leaves_the_queue(member: str, path: str) -> None:
    """Otherwise it would acquire the lock and hold it until its lease expires."""
    first, second = (post(member, "/v3/lease/grant", {"TTL": "60"})["ID"] for _ in range(2))

    def waiting() -> int:
        return int(post(member, "/v3/kv/range", {"key": "aHUv", "range_end": "aHUw"}).get("count", 0))

    with stream(member, path, json.dumps({"name": "aHU=", "lease": first})) as answer:
        assert answer.status == 200
    with closing(http.client.HTTPConnection(member, timeout=DEADLINE_S)) as connection:
        connection.request("POST", path, json.dumps({"name": "aHU=", "lease": second}).encode())
        wait_until(lambda: waiting() == 2, "the second one waits")
    wait_until(lambda: waiting() == 1, "it is out of the queue")
    post(member, "/v3/lease/revoke", {"ID": first})
