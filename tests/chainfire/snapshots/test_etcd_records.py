"""A cluster restored from an etcd database has the same keys, history, leases and users."""

import signal
from pathlib import Path

import pytest
from etcd_server import running_etcd

from plasmacloud.client import (
    Access,
    Compacted,
    Event,
    KeyValue,
    Permission,
    RequestRefused,
    SyncClient,
    Txn,
    delete,
    put,
)
from support.cli import Cli
from support.store import ChainFire
from support.wait import DEADLINE_S

TOKEN = "from-etcd"
History = tuple[list[list[KeyValue]], list[tuple[int, tuple[Event, ...]]], int]


def write(client: SyncClient) -> int:
    """Some history; returns the revision that the rest is compacted to."""
    client.lease_grant(600, 7)
    client.lease_grant(600, 8)
    for number in range(40):
        client.txn(Txn().then(put(f"a/{number % 7}", f"{number}"), put(f"b/{number}", b"\xff" * number, lease=7)))
        if number % 3 == 0:
            client.txn(Txn().then(delete(f"a/{number % 5}"), delete(f"b/{number}")))
    client.put("b/1", "free")
    cut = client.delete("a/1").header.revision
    client.compact(cut, physical=True)
    for number in range(10):
        client.put("a/2", f"{number}")
        client.put("a/1", "again", lease=8)
        client.delete("a/", prefix=True)
    client.put("a/9", "9", lease=8)
    return cut


def read(client: SyncClient, cut: int) -> History:
    """All keys at every revision since, and all events."""
    newest = client.get("a").header.revision
    states = [list(client.get("", prefix=True, revision=revision).kvs) for revision in range(cut, newest + 1)]
    events = []
    for batch in client.watch("", prefix=True, start_revision=cut + 1, prev_kv=True):
        events.append((batch.revision, batch.events))
        if batch.revision == newest:
            break
    return states, events, newest


def restore(cluster: ChainFire, file: Path) -> None:
    for node in cluster.nodes:
        words = ["--name", node.name, "--data-dir", str(node.data_dir), "--listen-peer", node.peer]
        words += ["--initial-cluster", cluster.initial_cluster, "--cluster-token", TOKEN]
        Cli().ok("chainfire", "snapshot", "restore", file, *words)


@pytest.mark.extended
def test_an_etcd_import_preserves_revisions_versions_leases_and_history(tmp_path: Path) -> None:
    with running_etcd(tmp_path) as etcd, SyncClient(etcd.address, timeout=DEADLINE_S) as client:
        cut = write(client)
        told = read(client, cut)
        file = tmp_path / "etcd.db"
        with file.open("wb") as output:
            for chunk in client.snapshot(etcd.address):
                output.write(chunk.blob)
    cluster = ChainFire(tmp_path, members=3, flags=["--cluster-token", TOKEN])
    restore(cluster, file)
    assert not list(tmp_path.glob(".n*")), "nothing is left behind"
    with cluster:
        for node in cluster.nodes:
            with SyncClient(node.client, timeout=DEADLINE_S) as client:
                assert read(client, cut) == told
                with pytest.raises(Compacted):
                    client.get("a", revision=cut - 1)
        with cluster.client() as client:
            assert client.put("new", "1").header.revision == told[2] + 1
            assert client.lease_keep_alive(7).ttl_s == 600
            assert client.lease_time_to_live(8, keys=True).keys == (b"a/9",)
            client.lease_revoke(7)
            left = {kv.key for kv in told[0][-1] if kv.lease != 7} | {b"new"}
            assert {kv.key for kv in client.scan()} == left
            client.compact(told[2], physical=True)
            cluster.wait_serving()  # Each member hashes its local state, so all must have applied the compaction.
            hashes = {client.hash_kv(node.client, revision=told[2] + 1).hash for node in cluster.nodes}
            assert len(hashes) == 1
        for node in cluster.nodes:  # The members must also reopen the state that they wrote themselves.
            node.process.signal(signal.SIGKILL)
            node.process.wait(DEADLINE_S)
        cluster.start()
        with cluster.client() as client:
            assert {kv.key for kv in client.scan()} == left


def test_an_etcd_import_preserves_users_passwords_and_permissions(tmp_path: Path) -> None:
    with running_etcd(tmp_path, "--bcrypt-cost=4") as etcd, SyncClient(etcd.address, timeout=DEADLINE_S) as client:
        client.put("b", "1")
        for name in ("root", "ann"):
            client.auth.user_add(name, f"{name}'s")
        client.auth.user_grant_role("root", "root")
        client.auth.role_add("clerk")
        client.auth.role_grant_permission("clerk", Access.READWRITE, "a")
        client.auth.user_grant_role("ann", "clerk")
        client.auth.enable()
        client.authenticate("root", "root's")
        status = client.auth.status()
        file = tmp_path / "etcd.db"
        with file.open("wb") as output:
            for chunk in client.snapshot(etcd.address):
                output.write(chunk.blob)
    cluster = ChainFire(tmp_path, flags=["--cluster-token", TOKEN])
    restore(cluster, file)
    with cluster:
        with cluster.client() as client, pytest.raises(RequestRefused, match="name is empty"):
            client.get("b")
        with SyncClient(cluster.endpoints, timeout=DEADLINE_S, user=("ann", "ann's")) as client:
            client.put("a", "1")
            with pytest.raises(RequestRefused, match="permission denied"):
                client.get("b")
        with SyncClient(cluster.endpoints, timeout=DEADLINE_S, user=("root", "root's")) as client:
            assert client.auth.status().revision == status.revision
            assert client.auth.role_get("clerk") == (Permission(Access.READWRITE, b"a"),)
            assert client.get("b").count == 1
