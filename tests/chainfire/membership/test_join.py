"""Joining with real processes: new members catch up, and an absent member blocks nothing."""

import shutil
import signal
from pathlib import Path

import pytest
from growing_cluster import Growing
from stable_leader import STABLE_TIMERS

from plasmacloud.base.errors import ExitCode
from plasmacloud.base.process import free_ports
from plasmacloud.client import ClusterView, RequestRefused, SyncClient
from plasmacloud.raft_storage.snapshot import verify
from support.store import ChainFire, Node
from support.wait import DEADLINE_S, wait_until


def view(node: Node) -> ClusterView:
    with SyncClient([node.client], timeout=DEADLINE_S) as client:
        return client.cluster_view()


def wait_for_voters(node: Node, count: int) -> None:
    wait_until(
        lambda: [m.role for m in view(node).members].count("voter") == count and not view(node).joint, f"{count} voters"
    )


def put(node: Node, key: str, value: str = "v") -> None:
    with SyncClient([node.client], timeout=DEADLINE_S) as client:
        client.put(key, value)


def local_keys(node: Node) -> set[bytes]:
    with SyncClient([node.client], timeout=DEADLINE_S) as client:
        return {kv.key for kv in client.get(b"\0", range_end=b"\0", serializable=True).kvs}


def test_members_that_join_a_bootstrapped_cluster_become_voters(growing: Growing) -> None:
    first = growing.start("n1", "--bootstrap")
    put(first, "before")
    second = growing.start("n2", "--join", first.client)
    third = growing.start("n3", "--join", first.client)
    wait_for_voters(first, 3)
    put(third, "after")
    for node in (first, second, third):
        wait_until(lambda node=node: local_keys(node) == {b"before", b"after"}, "both keys")
    first.process.signal(signal.SIGKILL)
    put(second, "without the first")


def test_a_member_that_never_starts_blocks_neither_writes_nor_other_joins(growing: Growing) -> None:
    first = growing.start("n1", "--bootstrap")
    (unused_port,) = free_ports(1)
    with SyncClient([first.client], timeout=DEADLINE_S) as client:
        absent = client.add_member([f"http://127.0.0.1:{unused_port}"], name="ghost")
    put(first, "one")
    second = growing.start("n2", "--join", first.client)
    wait_for_voters(first, 2)
    put(second, "two")
    ghost = next(m for m in view(first).members if m.id == absent.id)
    assert (ghost.role, ghost.started, ghost.match) == ("learner", False, 0)
    with SyncClient([first.client], timeout=DEADLINE_S) as client:
        client.member_remove(absent.id)
    assert absent.id not in [m.id for m in view(first).members]


def test_an_interrupted_join_resumes(growing: Growing) -> None:
    first = growing.start("n1", "--bootstrap")
    growing.start("n3", "--join", first.client)  # This keeps a quorum even if n2 is promoted before it is killed.
    wait_for_voters(first, 2)
    put(first, "k")
    second = growing.launch(growing.node("n2"), "--join", first.client)
    second.wait_for_log("added to the cluster as a learner")
    second.process.kill()
    put(first, "while it was dead")
    starts = second.log.count("ready to serve clients")
    growing.launch(second, "--join", first.client)
    second.wait_for_log("ready to serve clients", times=starts + 1)
    wait_for_voters(first, 3)
    assert [m.name for m in view(first).members if m.role == "learner"] == [], "the member must not be added twice"


def test_a_removed_member_logs_its_removal_and_exits(growing: Growing) -> None:
    first = growing.start("n1", "--bootstrap")
    second = growing.start("n2", "--join", first.client)
    third = growing.start("n3", "--join", first.client)
    wait_for_voters(first, 3)
    with SyncClient([first.client], timeout=DEADLINE_S) as client:
        client.member_remove(next(m.id for m in view(first).members if m.name == "n3"))
    assert third.process.wait(DEADLINE_S) == ExitCode.CONFIG
    assert "removed from the cluster" in third.log
    assert "Traceback" not in third.log
    put(second, "still two")
    growing.launch(third, "--join", first.client)
    assert third.process.wait(DEADLINE_S) == ExitCode.CONFIG, "its old directory does not bring it back"


def test_a_removed_leader_transfers_leadership_before_it_exits(growing: Growing) -> None:
    first = growing.start("n1", "--bootstrap", *STABLE_TIMERS)
    second = growing.start("n2", "--join", first.client, *STABLE_TIMERS)
    growing.start("n3", "--join", first.client, *STABLE_TIMERS)
    wait_for_voters(first, 3)
    leader_id = view(first).leader_id
    leader = next(
        node for node in growing.nodes for m in view(second).members if m.id == leader_id and m.name == node.name
    )
    other = next(node for node in growing.nodes if node is not leader)
    with SyncClient([other.client], timeout=DEADLINE_S) as client:
        client.member_remove(leader_id)
    assert leader.process.wait(DEADLINE_S) == ExitCode.CONFIG
    assert "transferring leadership before leaving" in leader.log
    put(other, "after")


def test_a_replaced_leader_transfers_leadership_before_it_exits(growing: Growing) -> None:
    first = growing.start("n1", "--bootstrap", *STABLE_TIMERS)
    second = growing.start("n2", "--join", first.client, *STABLE_TIMERS)
    wait_for_voters(first, 2)
    leader_id = view(first).leader_id
    leader = next(
        node for node in growing.nodes for m in view(second).members if m.id == leader_id and m.name == node.name
    )
    other = next(node for node in growing.nodes if node is not leader)
    heir = growing.node("n3")
    with SyncClient([other.client], timeout=DEADLINE_S) as client:
        client.add_member([f"http://{heir.peer}"], name="n3", replaces=leader_id)
    growing.launch(heir, "--join", other.client, *STABLE_TIMERS)
    assert leader.process.wait(DEADLINE_S) == ExitCode.CONFIG
    assert "transferring leadership before leaving" in leader.log
    put(other, "after")


def test_joining_an_unreachable_cluster_fails_with_an_explanation(growing: Growing) -> None:
    (unused_port,) = free_ports(1)
    node = growing.launch(growing.node("n1"), "--join", f"127.0.0.1:{unused_port}", "--join-timeout", "1s")
    assert node.process.wait(DEADLINE_S) == ExitCode.CONFIG
    assert "could not join" in node.log
    assert "Traceback" not in node.log


def test_joining_with_the_data_directory_of_another_cluster_is_refused(growing: Growing) -> None:
    first = growing.start("n1", "--bootstrap")
    other = growing.start("n2", "--bootstrap")
    put(other, "elsewhere")
    assert other.process.stop() == 0
    growing.launch(other, "--join", first.client)
    assert other.process.wait(DEADLINE_S) == ExitCode.CONFIG
    assert "belongs to member n2 of cluster" in other.log
    assert f"but {first.client} serves cluster" in other.log
    assert [member.name for member in view(first).members] == ["n1"], "no member may be added"
    put(first, "after")
    growing.launch(other, "--bootstrap").wait_for_log("ready to serve clients", times=2)
    assert b"elsewhere" in local_keys(other), "the other cluster's data must be unchanged"


def test_a_wiped_founder_is_refused_before_it_serves(growing: Growing) -> None:
    """With its original flags, the member would bootstrap the same cluster again and serve an empty store."""
    first = growing.start("n1", "--bootstrap")
    second = growing.start("n2", "--join", first.client)
    third = growing.start("n3", "--join", first.client)
    wait_for_voters(first, 3)
    put(first, "k")
    first.process.kill()
    shutil.rmtree(first.data_dir)
    put(second, "without the first")
    leaders = first.log.count("became leader")
    growing.launch(first, "--bootstrap")
    assert first.process.wait(DEADLINE_S) == ExitCode.CONFIG
    assert first.log.count("became leader") == leaders
    assert first.log.count("ready to serve clients") == 1
    put(third, "and goes on")


def test_joining_under_an_existing_name_with_an_empty_directory_is_refused(growing: Growing) -> None:
    first = growing.start("n1", "--bootstrap")
    second = growing.start("n2", "--join", first.client)
    growing.start("n3", "--join", first.client)
    wait_for_voters(first, 3)
    assert second.process.stop() == 0
    second.data_dir.rename(second.data_dir.with_name("lost"))
    growing.launch(second, "--join", first.client)
    assert second.process.wait(DEADLINE_S) == ExitCode.CONFIG
    assert "member remove" in second.log


@pytest.mark.extended
@pytest.mark.parametrize("count", [1, 3, 4])
def test_bootstrap_expect_forms_one_cluster(growing: Growing, count: int) -> None:
    nodes = [growing.node(f"n{n + 1}") for n in range(count)]
    expect = min(count, 3)
    for node in nodes:
        growing.launch(node, "--bootstrap-expect", str(expect), "--seeds", nodes[0].client)
    for node in nodes:
        node.wait_for_log("ready to serve clients")
    wait_for_voters(nodes[0], count)
    assert len({view(node).cluster_id for node in nodes}) == 1
    put(nodes[-1], "k")


def test_flags_that_exclude_each_other_are_refused(growing: Growing) -> None:
    node = growing.launch(growing.node("n1"), "--bootstrap", "--join", "127.0.0.1:1")
    assert node.process.wait(DEADLINE_S) == ExitCode.CONFIG
    assert "are mutually exclusive" in node.log


def test_a_permanent_learner_replicates_and_can_be_promoted_manually(growing: Growing) -> None:
    first = growing.start("n1", "--bootstrap")
    second = growing.start("n2", "--join", first.client, "--learner")
    put(first, "k")
    wait_until(lambda: local_keys(second) == {b"k"}, "the key")
    learner = next(m for m in view(first).members if m.name == "n2")
    assert learner.role == "learner"

    def promoted() -> bool:
        with SyncClient([first.client], timeout=DEADLINE_S) as client:
            try:
                client.member_promote(learner.id)
            except RequestRefused:
                return False
            return True

    wait_until(promoted, "promotion")
    wait_for_voters(first, 2)


def test_the_snapshot_rpc_returns_a_valid_file_with_all_records(tmp_path: Path) -> None:
    with ChainFire(tmp_path) as cluster, cluster.client() as client:
        for n in range(100):
            client.put(f"k{n}", "v" * 100)
        with (tmp_path / "backup").open("wb") as file:
            for chunk in client.snapshot(cluster.endpoints[0]):
                file.write(chunk.blob)
    assert verify(tmp_path / "backup").records >= 100
