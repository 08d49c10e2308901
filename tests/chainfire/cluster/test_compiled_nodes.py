"""Compiled and interpreted members interoperate, as those of the Debian package and of pip do."""

import urllib.request
from pathlib import Path

import pytest

from plasmacloud.base.compiled import VARIABLE, find_binaries
from plasmacloud.client import SyncClient, Txn, get, missing, put
from support.store import ChainFire
from support.wait import DEADLINE_S

pytestmark = [
    pytest.mark.real_starts,
    pytest.mark.skipif(find_binaries() is None, reason="there is no compiled build; run ./dev compile"),
]


def test_compiled_and_interpreted_members_reach_the_same_state(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = ChainFire(tmp_path, members=3)
    first, *others = cluster.nodes
    try:
        monkeypatch.setenv(VARIABLE, "0")
        cluster.launch(first)
        monkeypatch.setenv(VARIABLE, "1")
        cluster.start(*others)
        first.wait_for_log("ready to serve clients")
        assert "modules=python" in first.log
        assert all("modules=compiled" in node.log for node in others)
        for _ in range(2):
            leader = cluster.leader()
            exercise(cluster, leader.name)
            cluster.kill(leader)
            others_left = [node for node in cluster.nodes if node is not leader]
            with SyncClient([node.client for node in others_left], timeout=DEADLINE_S) as client:
                client.put(b"while away", leader.name.encode())
            cluster.start(leader)
        cluster.wait_converged()
        with cluster.client() as client:
            revision = client.get(b"while away").header.revision
            assert len({client.hash_kv(node.client, revision=revision).hash for node in cluster.nodes}) == 1
        for node in cluster.nodes:
            assert cluster.terminate(node) == 0, node.log[-3000:]
    finally:
        cluster.stop()


def ask_by_json(endpoint: str) -> int:
    """Return the HTTP status of a gateway request, which passes different object types to the same handlers."""
    request = urllib.request.Request(f"http://{endpoint}/v3/kv/range", data=b'{"key": "YQ=="}', method="POST")
    with urllib.request.urlopen(request, timeout=DEADLINE_S) as answer:
        return int(answer.status)


def exercise(cluster: ChainFire, prefix: str) -> None:
    """Send the same requests to each member. The replies may differ only in their revisions."""
    answers = []
    for node in cluster.nodes:
        key = f"{prefix}/{node.name}".encode()
        with SyncClient([node.client], timeout=DEADLINE_S) as client:
            before = client.put(key, b"1" * 3000).header.revision
            swapped = client.txn(Txn().when(missing(key)).then(put(key, b"2")).otherwise(get(key), put(key, b"3")))
            found = client.get(key)
            deleted = client.delete(key)
            answers.append(
                (
                    swapped.succeeded,
                    swapped.header.revision - before,
                    [(kv.value, kv.version, kv.mod_revision - before) for kv in found.kvs],
                    deleted.deleted,
                    client.get(key).kvs,
                    len(client.get(key, serializable=True).kvs),
                    ask_by_json(node.client),
                )
            )
    assert answers == [answers[0]] * len(answers)
    assert answers[0][0] is False
