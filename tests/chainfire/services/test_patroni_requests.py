"""Patroni's requests for its leader key, including a change and the end of its lease, are compared with etcd."""

import http.client
import json
from base64 import b64encode
from contextlib import closing
from pathlib import Path
from typing import Any

from etcd_server import running_etcd

from reference_etcd import as_upstream
from support.store import ChainFire
from support.wait import DEADLINE_S

Document = dict[str, Any]
DIFFERS = {"cluster_id", "member_id", "raft_term"}


def text(value: str) -> str:
    return b64encode(value.encode()).decode()


LEADER, CONFIG, SCOPE = text("/service/demo/leader"), text("/service/demo/config"), text("/service/demo/")
BEHIND = text("/service/demo0")
ME, OTHER = text("pg1"), text("pg2")


def put(key: str, value: str, lease: str = "") -> Document:
    return {"request_put": {"key": key, "value": value, **({"lease": lease} if lease else {})}}


CREATE = {"target": "CREATE", "key": LEADER, "create_revision": "0"}
MINE = {"target": "VALUE", "key": LEADER, "value": ME}
REATTACH = {
    "compare": [MINE],
    "success": [put(LEADER, ME, "102")],
    "failure": [{"request_txn": {"compare": [CREATE], "success": [put(LEADER, ME, "102")]}}],
}
REQUESTS: list[tuple[str, Document]] = [
    ("lease/grant", {"ID": "101", "TTL": 60}),
    ("lease/grant", {"ID": "102", "TTL": 60}),
    ("kv/txn", {"compare": [CREATE], "success": [put(LEADER, ME, "101")]}),
    ("kv/txn", {"compare": [CREATE], "success": [put(LEADER, OTHER, "101")]}),
    ("kv/txn", REATTACH),
    ("kv/range", {"key": SCOPE, "range_end": BEHIND, "serializable": True}),
    ("kv/txn", {"compare": [{"target": "MOD", "key": CONFIG, "mod_revision": "0"}], "success": [put(CONFIG, "e30=")]}),
    ("kv/txn", {"compare": [MINE], "success": [{"request_delete_range": {"key": LEADER}}]}),
    ("kv/txn", REATTACH),
    ("kv/put", {"key": text("/service/demo/members/pg1"), "value": "e30=", "lease": "102"}),
    ("lease/revoke", {"ID": "102"}),
    ("lease/keepalive", {"ID": "102"}),
    ("kv/put", {"key": LEADER, "value": ME, "lease": "102"}),
    ("kv/txn", {"compare": [CREATE], "success": [put(LEADER, ME, "102")]}),
    ("kv/range", {"key": SCOPE, "range_end": BEHIND}),
    ("kv/deleterange", {"key": SCOPE, "range_end": BEHIND}),
    ("cluster/member/list", {}),
]


def ask(address: str, path: str, body: Document) -> tuple[int, Any]:
    with closing(http.client.HTTPConnection(address, timeout=DEADLINE_S)) as connection:
        connection.request("POST", f"/v3/{path}", json.dumps(body).encode())
        answer = connection.getresponse()
        return answer.status, plain(json.loads(answer.read()))


def plain(answer: Any) -> Any:
    if isinstance(answer, dict):
        return {key: plain(value) for key, value in answer.items() if key not in DIFFERS}
    return [plain(value) for value in answer] if isinstance(answer, list) else answer


def test_patronis_requests_are_answered_as_by_etcd(tmp_path: Path) -> None:
    with running_etcd(tmp_path) as etcd, ChainFire(tmp_path) as cluster:
        for path, body in REQUESTS:
            ours, theirs = (ask(address, path, body) for address in (cluster.endpoints[0], etcd.address))
            if path == "cluster/member/list":
                assert [member.keys() for member in ours[1]["members"]] == [m.keys() for m in theirs[1]["members"]]
            else:
                assert ours == (theirs[0], as_upstream(theirs[1])), (path, body)
