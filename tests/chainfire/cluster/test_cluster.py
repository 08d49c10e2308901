"""Three real processes: what an operator may rely on when members are killed, stopped and started."""

import signal

import pytest
from stable_leader import needs_stable_leader
from write_load import Writers, load

from plasmacloud.client import ClientError, NotExecuted, OutcomeUnknown, SyncClient
from support.store import ChainFire, Node
from support.wait import DEADLINE_S, wait_until


def test_a_killed_leader_is_replaced_and_nothing_acknowledged_is_lost(cluster: ChainFire) -> None:
    with load(cluster) as writers:
        for _ in range(2):
            old = cluster.leader()
            cluster.kill(old)
            writers.wait_for(50)
            cluster.start(old)
    writers.check(cluster.wait_converged())


@pytest.mark.parametrize("signum", [signal.SIGTERM, signal.SIGHUP])
@needs_stable_leader
def test_a_terminated_leader_transfers_leadership_and_exits_with_zero(
    cluster: ChainFire, signum: signal.Signals
) -> None:
    with load(cluster) as writers:
        old = cluster.leader()
        before = old.log.count("leadership handed over")
        assert cluster.terminate(old, signum) == 0
        assert old.log.count("leadership handed over") == before + 1
        writers.wait_for(50)
        cluster.start(old)
    writers.check(cluster.wait_converged())
    assert not writers.unknown, "a planned stop must leave no write with an unknown outcome"


@pytest.mark.extended
@needs_stable_leader
def test_a_killed_follower_causes_no_election_and_catches_up(cluster: ChainFire) -> None:
    with load(cluster) as writers:
        leader = cluster.leader()
        elections = leader.log.count("became leader")
        follower = cluster.followers()[0]
        cluster.kill(follower)
        writers.wait_for(300)
        cluster.start(follower)
    writers.check(cluster.wait_converged())
    assert cluster.leader() is leader
    assert leader.log.count("became leader") == elections


def test_killing_all_members_loses_no_acknowledged_write(cluster: ChainFire) -> None:
    for _ in range(2):
        with Writers(cluster.endpoints) as writers:
            writers.wait_for(200)
            cluster.kill(*cluster.nodes)
        cluster.start()
        writers.check(cluster.wait_converged())
        with cluster.client() as client:
            client.delete(b"w", prefix=True)


def test_a_frozen_leader_is_replaced_and_serves_nothing_stale_afterwards(cluster: ChainFire) -> None:
    old = cluster.leader()
    others = [node for node in cluster.nodes if node is not old]
    with SyncClient([node.client for node in others], timeout=DEADLINE_S) as client:
        client.put("k", "before")
        old.process.signal(signal.SIGSTOP)
        try:
            wait_until(lambda: any(_leads(client, node) for node in others), "a new leader")
            client.put("k", "after")
        finally:
            old.process.signal(signal.SIGCONT)
        with SyncClient([old.client], timeout=DEADLINE_S) as late:
            assert [kv.value for kv in late.get("k").kvs] == [b"after"]
    assert cluster.wait_converged()[b"k"][0] == b"after"


def _leads(client: SyncClient, node: Node) -> bool:
    state = client.status(node.client)
    return state.leader == state.header.member_id


def test_without_a_quorum_only_serializable_reads_succeed(cluster: ChainFire) -> None:
    survivor, *others = cluster.nodes
    with SyncClient([survivor.client], timeout=DEADLINE_S) as client:
        client.put("k", "v")
        cluster.kill(*others)
        with pytest.raises(ClientError) as write:
            client.put("k", "w", timeout=1.0)
        assert isinstance(write.value, (NotExecuted, OutcomeUnknown))
        with pytest.raises(ClientError):
            client.get("k", timeout=1.0)
        assert [kv.value for kv in client.get("k", serializable=True).kvs] == [b"v"]
        wait_until(lambda: _is_refused_cleanly(client), "a clean refusal")
        cluster.start(*others)
        client.put("k", "x")
        assert [kv.value for kv in client.get("k").kvs] == [b"x"]
    assert cluster.wait_converged()[b"k"][0] == b"x"


def _is_refused_cleanly(client: SyncClient) -> bool:
    """Return whether a write fails as "not executed", as it does once the quorum has been lost for a while."""
    try:
        client.put("k", "never", timeout=1.0)
    except NotExecuted:
        return True
    except OutcomeUnknown:
        return False
    raise AssertionError("a write was acknowledged without a quorum")


def test_a_write_to_a_follower_is_forwarded_and_executed_once(cluster: ChainFire) -> None:
    follower = cluster.followers()[0]
    with SyncClient([follower.client], timeout=DEADLINE_S) as client:
        member = client.status(follower.client).header.member_id
        for n in range(200):
            assert client.put(f"f{n}", "v").header.member_id == member, "the member that was asked answers"
    held = cluster.wait_converged()
    assert [held[b"f%d" % n][1] for n in range(200)] == [1] * 200


@pytest.mark.extended
def test_a_restart_replays_only_what_came_after_the_last_checkpoint(cluster: ChainFire) -> None:
    node = cluster.followers()[0]
    with cluster.client() as client:
        for n in range(300):
            client.put(f"k{n}", "v" * 100)
        revision = client.put("last", "v").header.revision
    cluster.wait_converged()
    assert cluster.terminate(node) == 0
    cluster.start(node)
    restored = [line for line in node.log.splitlines() if " restored " in line][-1]
    assert f"revision={revision}" in restored, "a clean stop leaves nothing to replay"
    assert len(cluster.wait_converged()) == 301
