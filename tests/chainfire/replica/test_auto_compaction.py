"""The history is bounded also where no client ever compacts."""

import http.client
from collections.abc import Iterator
from contextlib import closing
from functools import partial

import pytest
from dict_store import DictStore, new_machine
from hypothesis import given
from hypothesis import strategies as st
from prometheus_client.parser import text_string_to_metric_families

from plasmacloud.chainfire.replica.auto_compaction import HistoryLimit, HistoryRetention, Retention
from plasmacloud.client import ClientError
from support.store import ChainFire, Node
from support.wait import DEADLINE_S, wait_until

MIB = 1 << 20


def test_history_beyond_the_size_limit_is_compacted() -> None:
    limit = HistoryLimit(1600)
    assert [limit.compaction_target(written, 10 + written // 100) for written in range(0, 1600, 100)] == [0] * 16
    assert limit.compaction_target(1600, 26) == 10
    assert limit.compaction_target(1700, 27) == 11
    assert limit.compaction_target(1700, 27) == 11, "the target must stay until the compaction is done"
    assert limit.compaction_target(5000, 60) == 27, "the target must catch up in one step"
    assert limit.compaction_target(6600, 76) == 60


def test_a_zero_limit_disables_compaction() -> None:
    limit = HistoryLimit(0)
    assert {limit.compaction_target(written, written) for written in range(0, 10**9, 10**7)} == {0}


@given(st.lists(st.tuples(st.integers(0, 500), st.integers(0, 3)), max_size=200), st.integers(256, 3000))
def test_retained_history_stays_slightly_above_the_limit(steps: list[tuple[int, int]], size: int) -> None:
    """Below 256 bytes, the distance between marks is rounded down so far that there can be more of them."""
    limit = HistoryLimit(size)
    written, revision = 0, 5
    at = {revision: 0}  # revision -> bytes written when it was made
    for more, revisions in steps:
        written, revision = written + more, revision + revisions
        at[revision] = written
        cut = limit.compaction_target(written, revision)
        if cut:
            kept = written - at[cut]
            assert kept >= size or at[cut] > written - size  # a revision's bytes may have come in several looks
            assert kept <= size + size // 16 + 2 * 500
        else:
            assert written < size + 500
        assert len(limit._marks) <= 18


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ChainFire]:
    with ChainFire(tmp_path_factory.mktemp("history"), members=3, flags=["--history-limit", "1MiB"]) as running:
        yield running


def metrics(address: str) -> dict[str, float]:
    with closing(http.client.HTTPConnection(address, timeout=DEADLINE_S)) as connection:
        connection.request("GET", "/metrics")
        families = text_string_to_metric_families(connection.getresponse().read().decode())
        return {sample.name: sample.value for family in families for sample in family.samples}


def test_members_bound_their_history_without_client_compactions(cluster: ChainFire) -> None:
    value = "v" * 20_000
    with cluster.client() as client:
        for number in range(400):  # eight MiB
            client.put(f"key/{number % 7}", value)

        def past_is_short(node: Node) -> bool:
            client.put("key/0", value)  # the limit is looked at while there are changes
            return metrics(node.client)["plasma_chainfire_past_versions"] < 2 * MIB // 20_000

        for node in cluster.nodes:
            wait_until(partial(past_is_short, node), "a short past")
            seen = metrics(node.client)
            assert seen["etcd_debugging_mvcc_keys_total"] == 7
            assert seen["etcd_debugging_mvcc_compact_revision"] > 200
        assert len(client.get("key/", prefix=True).kvs) == 7
        with pytest.raises(ClientError, match="compacted"):
            client.get("key/1", revision=50)
        newest = client.get("key/1").header.revision
        assert client.get("key/1", revision=newest - 30).kvs, "the last MiB is there"


def test_history_from_before_a_restart_counts_towards_the_limit(tmp_path) -> None:
    with ChainFire(tmp_path, flags=["--history-limit", "1MiB"]) as store:
        (node,) = store.nodes
        for _ in range(2):
            with store.client() as client:
                revisions = [client.put("key", "v" * 100_000).header.revision for _ in range(8)]
            store.terminate(node)
            store.start(node)
        wait_until(lambda: metrics(node.client)["etcd_debugging_mvcc_compact_revision"] >= 6, "a compaction")
        with store.client() as client:
            assert client.get("key", revision=revisions[-1] - 10).kvs, "the last MiB is kept"


def test_a_retention_period_that_spans_restarts_still_ends() -> None:
    disk, targets = DictStore(), []
    for run in range(4):  # Each run lasts 40 s, with one revision per second.
        machine = new_machine(disk)
        retention = HistoryRetention(Retention(seconds=100), machine.store.revision_times)
        targets.append(max(retention.compaction_target(now, 40 * run + now) for now in range(41)))
        disk.commit(machine.take_checkpoint())
    assert targets == [0, 0, 20, 60]
