"""Calls about the cluster as a whole: members, hashes, snapshots."""

import hashlib
from pathlib import Path

import pytest
from scripted import closed_endpoint

from plasmacloud.client import RequestRefused, SyncClient, Unavailable
from plasmacloud.rpc.status import StatusCode
from support.store import Etcd, Store
from support.wait import DEADLINE_S


def test_hash_kv_changes_with_the_data_and_is_stable_per_revision(store: Store) -> None:
    (endpoint,) = store.endpoints
    with SyncClient([endpoint], timeout=DEADLINE_S) as client:
        before = client.hash_kv(endpoint)
        client.put("hash-kv/a", "1")
        after = client.hash_kv(endpoint)
        assert after.hash != before.hash
        assert client.hash_kv(endpoint, revision=before.header.revision).hash == before.hash
        with pytest.raises(RequestRefused, match="future revision") as refused:
            client.hash_kv(endpoint, revision=after.header.revision + 1)
        assert refused.value.code is StatusCode.OUT_OF_RANGE


def test_invalid_member_addresses_are_refused(store: Store) -> None:
    with (
        SyncClient(store.endpoints, timeout=DEADLINE_S) as client,
        pytest.raises(RequestRefused, match="given member URLs are invalid"),
    ):
        client.member_add(["nonsense"])


def test_a_snapshot_comes_whole_and_in_order(tmp_path: Path) -> None:
    with Etcd(tmp_path) as etcd:
        (endpoint,) = etcd.endpoints
        with SyncClient([endpoint], timeout=DEADLINE_S) as client:
            for n in range(50):
                client.put(f"snapshot/{n}", b"x" * 10_000)
            chunks = list(client.snapshot(endpoint))
            data = b"".join(chunk.blob for chunk in chunks)
            left = len(data)
            for chunk in chunks[:-1]:  # the last one is the checksum, which etcd does not count
                left -= len(chunk.blob)
                assert chunk.remaining_bytes == left - len(chunks[-1].blob)
            assert hashlib.sha256(data[:-32]).digest() == data[-32:]
            early = client.snapshot(endpoint)
            next(early)
            early.close()  # type: ignore[attr-defined]  # giving up in the middle is fine
            assert client.put("snapshot/after", "1").header.revision


def test_a_snapshot_from_an_unreachable_member_fails() -> None:
    endpoint = closed_endpoint()
    with SyncClient([endpoint], timeout=2.0) as client, pytest.raises(Unavailable, match="refused"):
        list(client.snapshot(endpoint))
