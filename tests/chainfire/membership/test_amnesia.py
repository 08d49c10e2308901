"""A real member that lost its data is refused by its peers, and a healthy member never is."""

import random
import shutil
import signal
from pathlib import Path

import pytest
from stable_leader import needs_stable_leader

from plasmacloud.base.errors import ExitCode
from plasmacloud.client import SyncClient
from support.store import ChainFire, Node
from support.wait import DEADLINE_S, wait_until


def write(cluster: ChainFire, *nodes: Node, count: int = 10) -> None:
    """Write keys through the given members, or through all of them by default."""
    with SyncClient([node.client for node in nodes or cluster.nodes], timeout=DEADLINE_S) as client:
        for n in range(count):
            client.put(f"k{n}", f"v{n}")


def others(cluster: ChainFire, node: Node) -> list[Node]:
    return [other for other in cluster.nodes if other is not node]


def assert_refused(cluster: ChainFire, node: Node, reason: str) -> None:
    """Assert that the member exits with an explanation, without taking part or disturbing the others."""
    leader = cluster.leader()
    elections = leader.log.count("became leader")
    log_start = len(node.log)
    process = cluster.launch(node)
    assert process.wait(DEADLINE_S) == ExitCode.CONFIG, node.log[-3000:]
    output = node.log[log_start:]
    assert reason in output
    assert "plasma chainfire member remove" in output
    assert "--join" in output
    assert "became leader" not in output
    assert "ready to serve clients" not in output
    assert "Traceback" not in output
    wait_until(lambda: any("refused a peer" in other.log for other in others(cluster, node)))
    write(cluster, *others(cluster, node))
    assert leader.log.count("became leader") == elections


def assert_no_member_refused(cluster: ChainFire) -> None:
    for node in cluster.nodes:
        assert node.process.running
        assert "refused a peer" not in node.log
        assert "this member was refused by" not in node.log


# Members that lost data


@pytest.mark.extended
@needs_stable_leader
def test_an_emptied_directory_under_the_old_name_is_refused(cluster: ChainFire) -> None:
    node = cluster.followers()[0]
    write(cluster)
    cluster.kill(node)
    shutil.rmtree(node.data_dir)
    assert_refused(cluster, node, "was replaced")
    assert_refused(cluster, node, "was replaced")


@needs_stable_leader
def test_a_leader_with_an_emptied_directory_is_refused_too(cluster: ChainFire) -> None:
    node = cluster.leader()
    write(cluster)
    cluster.kill(node)
    shutil.rmtree(node.data_dir)
    write(cluster, *others(cluster, node))
    assert_refused(cluster, node, "was replaced")


@needs_stable_leader
def test_a_directory_without_its_log_is_refused(cluster: ChainFire) -> None:
    """The identity file is intact and lists all incarnations, but the votes and log entries are gone."""
    node = cluster.followers()[0]
    write(cluster)
    cluster.kill(node)
    shutil.rmtree(node.data_dir / "wal")
    shutil.rmtree(node.data_dir / "state")
    assert_refused(cluster, node, "was replaced")


@pytest.mark.extended
@needs_stable_leader
def test_an_old_copy_of_the_whole_directory_is_refused_however_often_it_is_started(
    cluster: ChainFire, tmp_path: Path
) -> None:
    node = cluster.followers()[0]
    copy = tmp_path / "copy"
    assert cluster.terminate(node) == 0
    shutil.copytree(node.data_dir, copy)
    cluster.start(node)
    write(cluster)
    cluster.kill(node)
    newest = tmp_path / "newest"
    node.data_dir.rename(newest)
    copy.rename(node.data_dir)
    for _ in range(3):
        assert_refused(cluster, node, "old copy")
    shutil.rmtree(node.data_dir)
    newest.rename(node.data_dir)
    cluster.start(node)
    assert cluster.wait_converged()[b"k9"][0] == b"v9", "the member must be accepted with its newest directory"


@pytest.mark.extended
@pytest.mark.parametrize("how", ["lost", "damaged"])
@needs_stable_leader
def test_a_wiped_member_is_refused_even_by_a_peer_that_lost_its_identity_file(cluster: ChainFire, how: str) -> None:
    """The replicated state also records the member's identity."""
    node, forgetful, witness = *cluster.followers(), cluster.leader()
    write(cluster)
    cluster.kill(forgetful)
    memory = forgetful.data_dir / "peers.json"
    if how == "lost":
        memory.unlink()
    else:
        memory.write_bytes(memory.read_bytes()[:-40] + b"0" * 40)
    cluster.start(forgetful)
    assert ("peer identity file is damaged" in forgetful.log) == (how == "damaged")
    cluster.kill(node)
    shutil.rmtree(node.data_dir)
    assert_refused(cluster, node, "was replaced")
    for peer in (forgetful, witness):
        peer.wait_for_log("refused a peer")


def test_a_wiped_member_is_still_refused_after_all_members_restart(cluster: ChainFire) -> None:
    """The wiped member is among the first to connect to the restarted peers."""
    node = cluster.followers()[0]
    write(cluster)
    cluster.kill(*cluster.nodes)
    shutil.rmtree(node.data_dir)
    for each in cluster.nodes:
        cluster.launch(each)
    assert node.process.wait(DEADLINE_S) == ExitCode.CONFIG
    assert "was replaced" in node.log
    write(cluster, *others(cluster, node))
    assert node.log.rpartition("restored")[2].count("became leader") == 0


# Healthy members


@pytest.mark.extended
def test_a_member_is_accepted_after_restarts_that_its_peers_missed(cluster: ChainFire) -> None:
    node = cluster.nodes[0]
    rest = others(cluster, node)
    for _ in range(2):
        cluster.kill(node, *rest)
        for _ in range(3):
            starts = node.log.count("listening")
            cluster.launch(node)
            node.wait_for_log("listening", times=starts + 1)
            cluster.kill(node)
        cluster.start()
        write(cluster, count=5)
    assert_no_member_refused(cluster)


@pytest.mark.extended
@pytest.mark.slow
def test_random_restarts_cause_no_refusal(cluster: ChainFire) -> None:
    """Some members are killed before they connect, and some during the handshake."""
    rng = random.Random(7)
    begun = dict.fromkeys(cluster.nodes, 0)
    for _ in range(10):
        victims = rng.sample(cluster.nodes, rng.randint(1, 3))
        cluster.kill(*victims)
        for victim in victims:
            begun[victim] = len(victim.log)
            cluster.launch(victim)
        if rng.random() < 0.6:
            wait_until(lambda node=victims[0]: "listening" in node.log[begun[node] :], "it listens")  # type: ignore[misc]
    for node in cluster.nodes:
        wait_until(lambda node=node: "ready to serve" in node.log[begun[node] :], f"{node.name} serves")  # type: ignore[misc]
    write(cluster, count=10)
    cluster.wait_converged()
    assert_no_member_refused(cluster)


def test_the_cluster_survives_the_loss_of_all_peer_identity_files(cluster: ChainFire) -> None:
    write(cluster)
    cluster.kill(*cluster.nodes)
    for node in cluster.nodes:
        (node.data_dir / "peers.json").unlink()
    cluster.start()
    write(cluster)
    assert_no_member_refused(cluster)


def test_a_frozen_peer_does_not_block_a_members_startup(cluster: ChainFire) -> None:
    frozen, node = cluster.followers()
    cluster.kill(node)
    frozen.process.signal(signal.SIGSTOP)
    try:
        cluster.start(node)
        write(cluster, *others(cluster, frozen), count=5)
    finally:
        frozen.process.signal(signal.SIGCONT)
    assert_no_member_refused(cluster)


def test_a_single_member_restarts_without_peers(tmp_path: Path) -> None:
    with ChainFire(tmp_path) as cluster:
        cluster.kill(*cluster.nodes)
        cluster.start()
        write(cluster)
