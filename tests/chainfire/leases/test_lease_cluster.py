"""During failovers of a real cluster, leases last for their full TTL and still expire."""

import signal
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress

import grpc
import pytest
from lease_client import LeaseClient

from plasmacloud.rpc.proto.rpc_pb2 import LeaseGrantRequest, MoveLeaderRequest, PutRequest, RangeRequest
from support.store import ChainFire, Node
from support.wait import wait_until

TTL_S = 4


@contextmanager
def client(node: Node) -> Iterator[LeaseClient]:
    store = LeaseClient(node.client)
    try:
        yield store
    finally:
        store.channel.close()


def grant_and_renew(store: LeaseClient, lease: int) -> float:
    """Grant a lease with a key, renew it once, and return its earliest allowed expiry on the client's clock."""
    assert store.call(LeaseGrantRequest(ID=lease, TTL=TTL_S)).TTL == TTL_S
    store.call(PutRequest(key=b"%d" % lease, value=b"v", lease=lease))
    sent_at = time.monotonic()
    assert [answer.TTL for answer in store.keep_alive(lease)] == [TTL_S]
    return sent_at + TTL_S


def leased_key_exists(store: LeaseClient, lease: int) -> bool:
    return bool(store.call(RangeRequest(key=b"%d" % lease)).count)


@pytest.mark.parametrize("how", [signal.SIGKILL, signal.SIGSTOP], ids=["killed", "frozen"])
def test_leases_last_their_full_ttl_and_then_expire_after_a_failover(cluster: ChainFire, how: signal.Signals) -> None:
    old = cluster.leader()
    other = next(node for node in cluster.nodes if node is not old)
    with client(other) as store:
        forgotten_until = grant_and_renew(store, 1)
        grant_and_renew(store, 2)
        old.process.signal(how)

        def forgotten_is_gone() -> bool:
            """Renew lease 2, and return whether lease 1 has expired."""
            assert [answer.TTL for answer in store.keep_alive(2)] == [TTL_S]
            return not leased_key_exists(store, 1)

        # A member refuses renewals during an election that takes more than three election timeouts.
        wait_until(forgotten_is_gone, "the end of the lease that nobody renews", tolerate=grpc.RpcError)
        assert time.monotonic() >= forgotten_until
        assert leased_key_exists(store, 2)
        if how is signal.SIGSTOP:
            old.process.signal(signal.SIGCONT)
            with client(old) as late:
                wait_until(lambda: cluster.leader() is not old, "the old leader follows")
                assert [answer.TTL for answer in late.keep_alive(1, 2)] == [0, TTL_S]
        wait_until(lambda: not leased_key_exists(store, 2), "the end of the other one")


def test_a_lease_survives_killing_all_members_and_then_expires(cluster: ChainFire) -> None:
    with client(cluster.nodes[0]) as store:
        grant_and_renew(store, 1)
        cluster.kill(*cluster.nodes)
    cluster.start(*cluster.nodes[:2])  # The TTL runs once there is a quorum, however late the third member starts.
    with client(cluster.nodes[0]) as store:
        assert leased_key_exists(store, 1)
        cluster.start(cluster.nodes[2])
        wait_until(lambda: not leased_key_exists(store, 1), "the end of the lease")


def test_without_a_quorum_no_renewal_is_confirmed(cluster: ChainFire) -> None:
    survivor, *others = cluster.nodes
    with client(survivor) as store:
        grant_and_renew(store, 1)
        cluster.kill(*others)

        def is_refused() -> bool:
            with pytest.raises(grpc.RpcError) as refused:
                store.keep_alive(1)
            assert refused.value.code() is grpc.StatusCode.UNAVAILABLE
            return refused.value.details() == "etcdserver: no leader"

        wait_until(is_refused, "etcd's word for it")


@pytest.mark.extended
def test_frequent_leader_changes_expire_an_idle_lease_and_keep_a_renewed_one(cluster: ChainFire) -> None:
    """Leaders change far more often than the TTL, so a lease that each of them restarted would never end."""
    ttl_s = 8
    with cluster.client() as plain, client(cluster.nodes[0]) as store:
        granted_at = time.monotonic()
        for lease in (1, 2):
            store.call(LeaseGrantRequest(ID=lease, TTL=ttl_s))
            store.call(PutRequest(key=b"%d" % lease, value=b"v", lease=lease))
        granted_index = plain.status(cluster.endpoints[0]).raft_index
        wait_until(lambda: plain.status(cluster.endpoints[0]).raft_index > granted_index, "the leases are marked")

        def ends_under_the_next_leader() -> bool:
            assert [answer.TTL for answer in store.keep_alive(2)] == [ttl_s]
            transfer = MoveLeaderRequest(targetID=plain.status(cluster.followers()[0].client).header.member_id)
            with client(cluster.leader()) as leader, suppress(grpc.RpcError):  # a busy machine may time it out
                leader.channel.unary_unary("/etcdserverpb.Maintenance/MoveLeader")(transfer.SerializeToString(), 30)
            time.sleep(1.0)  # each leader's term of office
            return not plain.get("1").count

        wait_until(ends_under_the_next_leader, "the idle lease ends")
        assert time.monotonic() >= granted_at + ttl_s
        assert plain.get("2").count
