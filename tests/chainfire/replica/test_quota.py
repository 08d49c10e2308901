"""Writes are refused while a majority of the members exceeds the backend quota, and resume afterwards."""

import urllib.request
from pathlib import Path

import pytest

from plasmacloud.chainfire.replica.quota import Quota
from plasmacloud.cli.chainfire.etcd_values import Interval, QuotaSize
from plasmacloud.client import RequestRefused, SyncClient
from support.cli import Cli
from support.store import ChainFire
from support.wait import DEADLINE_S, wait_until

_MIB = 1 << 20
_VALUE = bytes(100_000)


def test_the_quota_counts_stored_and_pending_bytes() -> None:
    quota = Quota(1000)
    quota.stored_bytes = 900
    assert not quota.check(100)
    assert quota.check(101)


def test_the_alarm_clears_only_well_below_the_quota() -> None:
    quota = Quota(1000)
    quota.stored_bytes = 1001
    assert quota.check(0)
    quota.stored_bytes = 960
    assert quota.check(0)
    quota.stored_bytes = 950
    assert not quota.check(0)
    quota.stored_bytes = 960
    assert not quota.check(0)


def test_a_quota_of_zero_is_unlimited() -> None:
    quota = Quota(0)
    quota.stored_bytes = 1 << 50
    assert not quota.check(1 << 50)


def fill(client: SyncClient) -> int:
    """Put keys until that is refused; returns how many there are."""
    for number in range(400):
        if not accepts_write(client, f"k{number:03}", _VALUE):
            return number
    raise AssertionError("40 MB within a quota of 8 MiB")


def accepts_write(client: SyncClient, key: str = "again", value: bytes = b"v") -> bool:
    try:
        client.put(key, value)
    except RequestRefused as refusal:
        if refusal.reason != "etcdserver: mvcc: database space exceeded":
            raise
        return False
    return True


def test_deleting_and_compacting_clears_the_quota_alarm(tmp_path: Path) -> None:
    with (
        ChainFire(tmp_path, flags=["--quota-backend-bytes", str(8 * _MIB)]) as cluster,
        cluster.client() as client,
    ):
        (node,) = cluster.nodes
        keys = fill(client)
        assert len(client.get("k", prefix=True).kvs) == keys
        assert [alarm.kind.name for alarm in client.alarms()] == ["NOSPACE"]
        status = client.status(node.client)
        assert status.db_size_quota == 8 * _MIB
        assert any("NOSPACE" in error for error in status.errors)
        assert "leader, NOSPACE" in Cli("--endpoints", cluster.address).ok("chainfire", "members")
        with urllib.request.urlopen(f"http://{node.client}/metrics", timeout=DEADLINE_S) as answer:
            metrics = answer.read().decode()
        assert "etcd_server_quota_backend_bytes 8.388608e+06" in metrics
        assert 'alarm_type="NOSPACE"' in metrics

        wait_until(lambda: client.status(node.client).db_size > 4 * _MIB, "the keys have reached the file")
        client.delete("k", prefix=True)
        assert not accepts_write(client), "deleted keys must count until a compaction"
        client.compact(client.get("k").header.revision)
        wait_until(lambda: accepts_write(client), "writes are taken again")
        assert client.alarms() == ()
        wait_until(lambda: client.status(node.client).db_size_in_use < _MIB, "the compaction is through")
        assert client.status(node.client).db_size > 4 * _MIB, "the file keeps its size for reuse"
        assert fill(client) * len(_VALUE) > 4 * _MIB, "at least half of the quota is free again"


def test_one_member_over_its_quota_does_not_stop_writes(tmp_path: Path) -> None:
    cluster = ChainFire(tmp_path, members=3)
    small = cluster.nodes[2]
    small.flags += ["--quota-backend-bytes", "4MiB"]
    with cluster:
        with cluster.client() as client:
            for number in range(100):
                client.put(f"k{number:03}", _VALUE)
            wait_until(client.alarms, "its alarm is known")
            small_id = client.status(small.client).header.member_id
            assert {alarm.member_id for alarm in client.alarms()} == {small_id}
        with SyncClient([small.client], timeout=DEADLINE_S) as client:
            client.put("k", "v")
            assert len(client.get("k", prefix=True, serializable=True).kvs) == 101
        assert "transferring leadership" not in small.log


@pytest.mark.parametrize(
    ("text", "limit"),
    [("none", 0), ("-1", 0), ("0", 8 << 30), ("8589934592", 8 << 30), ("64MiB", 64 << 20)],
)
def test_the_quota_flag_accepts_etcd_values_and_size_suffixes(text: str, limit: int) -> None:
    assert QuotaSize().convert(text, None, None) == limit


@pytest.mark.parametrize(("text", "seconds"), [("0", 0.0), ("0s", 0.0), ("none", 0.0), ("240m", 14_400.0)])
def test_the_corruption_check_can_be_disabled(text: str, seconds: float) -> None:
    assert Interval().convert(text, None, None) == seconds
