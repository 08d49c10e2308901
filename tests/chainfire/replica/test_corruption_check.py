"""A member with silently corrupted data is identified, refuses clients, and is rebuilt with one command."""

import shlex
from pathlib import Path

import pytest
from member_health import health

from plasmacloud.client import NotExecuted, SyncClient, Unavailable
from plasmacloud.raft_storage.state import StateStore
from plasmacloud.rpc.proto.kv_pb2 import KeyValue
from support.cli import invoke
from support.store import ChainFire, Node
from support.wait import DEADLINE_S, wait_until

_FREQUENT_CHECKS = ["--corrupt-check-time", "1s"]


def alter(node: Node) -> None:
    """Change a value in a stopped member's state and keep the checksum valid, as a software bug would."""
    store = StateStore.open(node.data_dir / "state")
    try:
        for identity, record in list(store.scan()):
            kv = KeyValue.FromString(record)
            if kv.key == b"k5":
                kv.value = b"altered"
                store.commit([(identity, kv.SerializeToString())], (), {})
                return
    finally:
        store.close()
    raise AssertionError("no such record")


def plasma(cluster: ChainFire, command: str) -> str:
    """Run a command line that must succeed, and return its standard output and error."""
    result = invoke(*shlex.split(command)[1:], "--endpoints", cluster.address, "--timeout", "60s")
    assert result.exit_code == 0, result.output
    return result.output


def fill(cluster: ChainFire) -> None:
    with cluster.client() as client:
        for number in range(10):
            client.put(f"k{number}", f"v{number}")


def restart_altered(cluster: ChainFire, node: Node) -> None:
    cluster.wait_converged()
    assert cluster.terminate(node) == 0
    alter(node)
    cluster.start(node)


def wait_for_alarm(cluster: ChainFire, member_id: int) -> None:
    """Wait until every member reports this alarm and no other, because a command may query any of them."""
    for node in cluster.nodes:
        with cluster.client(node) as client:
            wait_until(lambda: [each.member_id for each in client.alarms()] == [member_id], f"{node.name} knows")


@pytest.mark.extended
def test_a_corrupt_member_is_named_and_rebuilt_with_the_printed_command(tmp_path: Path) -> None:
    with ChainFire(tmp_path, members=3, flags=_FREQUENT_CHECKS) as cluster, cluster.client() as client:
        fill(cluster)
        wrong = cluster.leader()
        restart_altered(cluster, wrong)
        wrong.wait_for_log("this member's data is corrupt")
        with cluster.client(next(node for node in cluster.nodes if node is not wrong)) as other:
            # Until the third digest arrives, the alarm has the member ID 0, which stands for a dispute.
            corrupt = wait_until(lambda: [each for each in other.alarms() if each.member_id], "another member knows")
        assert {alarm.kind.name for alarm in corrupt} == {"CORRUPT"}
        assert [alarm.member_id for alarm in corrupt] == [client.status(wrong.client).header.member_id]
        with SyncClient([wrong.client], timeout=2.0) as alone:
            with pytest.raises((NotExecuted, Unavailable), match="corrupt"):
                alone.get("k5", serializable=True)
            with pytest.raises((NotExecuted, Unavailable), match="corrupt"):
                alone.put("k5", "v")
        assert health(wrong)["reason"] == "ALARM CORRUPT"
        assert client.get("k5").kvs[0].value == b"v5", "the others serve"

        cluster.terminate(wrong)
        wrong.flags += ["--corrupt-check-time", "0s"]  # The alarm must not depend on another comparison.
        cluster.launch(wrong)
        wait_until(lambda: health(wrong)["reason"] == "ALARM CORRUPT", "it knows after a restart")
        with cluster.client(wrong) as alone:
            assert corrupt[0] in alone.alarms()
        wait_for_alarm(cluster, corrupt[0].member_id)
        told = plasma(cluster, "plasma chainfire members")
        command = f"plasma chainfire member rebuild {wrong.name}"
        assert "CORRUPT" in told
        assert command in told
        assert command in wrong.log
        plasma(cluster, command)
        wait_until(lambda: health(wrong)["health"] == "true", "it serves")
        assert cluster.wait_converged()[b"k5"][0] == b"v5"
        wait_until(lambda: client.alarms() == (), "no alarm is left")
        assert cluster.leader().name in {"n1", "n2", "n3"}


@pytest.mark.extended
def test_the_operator_chooses_which_of_two_diverged_members_to_rebuild(tmp_path: Path) -> None:
    with ChainFire(tmp_path, members=2, flags=_FREQUENT_CHECKS) as cluster, cluster.client() as client:
        fill(cluster)
        wrong = cluster.followers()[0]
        restart_altered(cluster, wrong)
        wait_for_alarm(cluster, 0)
        assert "no majority agrees" in plasma(cluster, "plasma chainfire members")
        client.put("both", "serve")
        with SyncClient([wrong.client], timeout=DEADLINE_S) as alone:
            assert alone.get("k5").kvs[0].value == b"altered"
        plasma(cluster, f"plasma chainfire member rebuild {wrong.name}")
        wait_until(lambda: client.alarms() == (), "no alarm is left")
        assert cluster.wait_converged()[b"k5"][0] == b"v5"


def test_restarts_and_compactions_raise_no_false_corruption_alarm(tmp_path: Path) -> None:
    with ChainFire(tmp_path, members=3, flags=_FREQUENT_CHECKS) as cluster, cluster.client() as client:
        for node in cluster.nodes:
            fill(cluster)
            client.compact(client.get("k5").header.revision)
            cluster.kill(node)
            fill(cluster)
            cluster.start(node)
        assert client.alarms() == ()
        assert all("corrupt" not in node.log and "different data" not in node.log for node in cluster.nodes)
