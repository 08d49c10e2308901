"""The lock and election services: comparisons with a real etcd, and ChainFire's additional guarantees."""

from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
from etcd_server import running_etcd
from lock_client import LockClient, outcome

from plasmacloud.rpc.proto.auth_pb2 import Permission
from plasmacloud.rpc.proto.election_pb2 import CampaignResponse, LeaderKey
from plasmacloud.rpc.proto.lock_pb2 import LockResponse
from support.store import ChainFire
from support.wait import wait_until

EXPIRED = ("UNKNOWN", "mutex: session is expired")


@pytest.fixture
def clients(tmp_path: Path) -> Iterator[tuple[LockClient, LockClient]]:
    """Connect to a new etcd and a new member. Their revisions stay equal while they receive the same writes."""
    with running_etcd(tmp_path) as etcd, ChainFire(tmp_path) as cluster:
        both = LockClient(etcd.address), LockClient(cluster.endpoints[0])
        try:
            yield both
        finally:
            for client in both:
                client.close()


@pytest.fixture
def ours(calm_cluster: ChainFire) -> Iterator[LockClient]:
    client = LockClient(calm_cluster.followers()[0].client)
    client.grant(7, 8, 9)
    try:
        yield client
    finally:
        for lease in (7, 8, 9):
            client.revoke(lease)
        client.close()


def assert_same_replies(
    clients: tuple[LockClient, LockClient], scenario: Callable[[LockClient], list[Any]]
) -> list[Any]:
    """Run the scenario on both stores, assert that the replies are equal, and return them."""
    etcd, ours = map(scenario, clients)
    for theirs, mine in zip(etcd, ours, strict=True):
        assert mine == theirs
    return ours


def test_locks_behave_as_on_etcd(clients: tuple[LockClient, LockClient]) -> None:
    def scenario(client: LockClient) -> list[Any]:
        client.grant(7, 8, 0xABC)
        answers = [client.lock(name=b"a", lease=7), client.lock(name=b"a", lease=7), client.lock(name=b"", lease=8)]
        waiting = client.begin_lock(b"a", 0xABC)
        client.until_keys(b"a/", 2)
        answers += [client.unlock(key=b"a/7"), outcome(waiting, LockResponse), client.unlock(key=b"a/7")]
        answers += [client.lock(name=b"a", lease=99), client.lock(name=b"a", lease=-5), client.unlock()]
        return [*answers, client.keys(b"a/"), client.keys(b"/")]

    answers = assert_same_replies(clients, scenario)
    assert [answer.key for answer in answers[:3]] == [b"a/7", b"a/7", b"/8"]
    assert answers[4].key == b"a/abc"
    assert answers[6] == ("UNKNOWN", "etcdserver: requested lease not found")
    assert answers[8] == ("UNKNOWN", "etcdserver: key is not provided")


def test_elections_behave_as_on_etcd(clients: tuple[LockClient, LockClient]) -> None:
    def scenario(client: LockClient) -> list[Any]:
        client.grant(7, 8)
        answers = [client.election("Leader", name=b"e")]
        first = client.election("Campaign", name=b"e", lease=7, value=b"1")
        wrong = LeaderKey(name=b"e", key=b"e/7", rev=1, lease=7)
        gone = LeaderKey(name=b"e", key=first.leader.key, rev=first.leader.rev, lease=99)
        answers += [
            first,
            client.election("Campaign", name=b"e", lease=7, value=b"1"),
            client.election("Campaign", name=b"e", lease=7, value=b"2"),
            client.election("Leader", name=b"e"),
            client.election("Proclaim", leader=first.leader, value=b"3"),
            client.election("Proclaim", leader=wrong, value=b"4"),
            client.election("Proclaim", leader=gone, value=b"4"),
            client.election("Proclaim"),
            client.election("Resign", leader=wrong),
            client.election("Resign"),
            client.election("Campaign", name=b"e", lease=99),
        ]
        waiting = client.begin_campaign(b"e", 8, b"next")
        client.until_keys(b"e/", 2)
        answers += [client.election("Resign", leader=first.leader), outcome(waiting, CampaignResponse)]
        return [*answers, client.election("Resign", leader=first.leader), client.election("Leader", name=b"e")]

    answers = assert_same_replies(clients, scenario)
    assert answers[0] == ("UNKNOWN", "election: no leader")
    assert answers[4].kv.value == b"2"
    assert answers[6] == ("UNKNOWN", "election: not leader")
    assert answers[-1].kv.value == b"next"


def test_observers_see_the_same_leaders_as_on_etcd(clients: tuple[LockClient, LockClient]) -> None:
    def scenario(client: LockClient) -> list[Any]:
        client.grant(7, 8)
        with client.observing(b"o") as observations:
            one = client.election("Campaign", name=b"o", lease=7, value=b"1").leader
            said = [next(observations)]
            client.election("Proclaim", leader=one, value=b"2")
            said.append(next(observations))
            waiting = client.begin_campaign(b"o", 8, b"3")
            client.until_keys(b"o/", 2)
            client.election("Resign", leader=one)
            outcome(waiting, CampaignResponse)
            said.append(next(observations))
        with client.observing(b"o") as later:
            return [*said, next(later)]

    assert [answer.kv.value for answer in assert_same_replies(clients, scenario)] == [b"1", b"2", b"3", b"3"]


def test_observers_miss_no_leader(ours: LockClient) -> None:
    """This includes a leader that resigned before the observer read its stream."""
    with ours.observing(b"short") as observations:
        ours.election("Campaign", name=b"short", lease=7, value=b"0")
        assert next(observations).kv.value == b"0"
        leader = ours.election("Leader", name=b"short").kv
        for number in range(1, 30):
            lease, other = (8, 7) if number % 2 else (7, 8)
            waiting = ours.begin_campaign(b"short", lease, b"%d" % number)
            ours.until_keys(b"short/", 2)
            ours.unlock(key=b"short/%d" % other)
            assert outcome(waiting, CampaignResponse).leader.rev > leader.create_revision
        assert [int(next(observations).kv.value) for _ in range(1, 30)] == list(range(1, 30))


def test_locking_requires_permission_on_the_lock_keys(clients: tuple[LockClient, LockClient]) -> None:
    def scenario(client: LockClient) -> list[Any]:
        client.grant(7)
        for name in ("root", "ann"):
            client.auth("UserAdd", name=name, password="secret")
            client.auth("RoleAdd", name=name)
            client.auth("UserGrantRole", user=name, role=name)
        mine = Permission(permType=Permission.READWRITE, key=b"mine/", range_end=b"mine0")
        client.auth("RoleGrantPermission", name="ann", perm=mine)
        client.auth("AuthEnable")
        answers = [client.lock(name=b"mine", lease=7)]
        client.metadata = [("token", client.auth("Authenticate", name="ann", password="secret").token)]
        for name in (b"mine", b"others"):
            answers += [
                client.lock(name=name, lease=7),
                client.election("Leader", name=name),
                client.election("Campaign", name=name, lease=7, value=b"v"),
                client.unlock(key=name + b"/7"),
            ]
        return answers

    answers = assert_same_replies(clients, scenario)
    assert answers[0] == ("UNKNOWN", "etcdserver: user name is empty")
    assert answers[1].key == b"mine/7"
    assert answers[5:] == [("UNKNOWN", "etcdserver: permission denied")] * 4


def test_a_caller_without_a_lease_is_granted_one(ours: LockClient) -> None:
    held = ours.lock(name=b"free")
    led = ours.election("Campaign", name=b"free-election", value=b"v").leader
    assert led.lease
    assert led.key == b"free-election/%x" % led.lease
    assert ours.keys(b"free/") == [held.key]
    ours.unlock(key=held.key)
    ours.election("Resign", leader=led)
    assert not ours.keys(b"free")


def test_proclaim_without_a_lease_keeps_the_leaders_lease(ours: LockClient) -> None:
    leader = ours.election("Campaign", name=b"kept", lease=7, value=b"1").leader
    leader.lease = 0
    ours.election("Proclaim", leader=leader, value=b"2")
    now = ours.election("Leader", name=b"kept").kv
    assert (now.value, now.lease) == (b"2", 7)


def test_waiters_acquire_in_arrival_order_across_members(calm_cluster: ChainFire, ours: LockClient) -> None:
    others = [LockClient(endpoint) for endpoint in calm_cluster.endpoints]
    leases = range(100, 130)
    ours.grant(*leases)
    try:
        ours.lock(name=b"fair", lease=7)
        waiting = []
        for lease in leases:
            waiting.append(others[lease % 3].begin_lock(b"fair", lease))
            ours.until_keys(b"fair/", len(waiting) + 1)
        held = b"fair/7"
        for call in waiting:
            assert not any(each.done() for each in waiting[waiting.index(call) :])
            ours.unlock(key=held)
            held = outcome(call, LockResponse).key
        assert held == b"fair/%x" % leases[-1]
    finally:
        for lease in leases:
            ours.revoke(lease)
        for client in others:
            client.close()


def test_revoking_the_lease_of_a_waiter_ends_its_call(ours: LockClient) -> None:
    ours.lock(name=b"over", lease=7)
    ours.election("Campaign", name=b"over-election", lease=7)
    lock, campaign = ours.begin_lock(b"over", 8), ours.begin_campaign(b"over-election", 8, b"")
    ours.until_keys(b"over/", 2)
    ours.until_keys(b"over-election/", 2)
    ours.revoke(8)
    assert outcome(lock, LockResponse) == EXPIRED
    assert outcome(campaign, CampaignResponse) == ("UNKNOWN", "election: not leader")
    assert ours.keys(b"over/") == [b"over/7"]


@pytest.mark.parametrize("lease", [8, 0], ids=["own lease", "no lease"])
def test_a_cancelled_waiter_leaves_the_queue(ours: LockClient, lease: int) -> None:
    ours.lock(name=b"gone", lease=7)
    waiting = ours.begin_lock(b"gone", lease)
    ours.until_keys(b"gone/", 2)
    waiting.cancel()
    assert ours.until_keys(b"gone/", 1) == [b"gone/7"]


def test_a_reconnecting_waiter_keeps_its_place(ours: LockClient) -> None:
    """The client retries after a broken connection. The later end of its old call must not remove its key."""
    ours.lock(name=b"back", lease=7)
    broken = ours.begin_lock(b"back", 8)
    ours.until_keys(b"back/", 2)
    third = ours.begin_lock(b"back", 9)
    ours.until_keys(b"back/", 3)
    again = ours.begin_lock(b"back", 8)

    def taken_over() -> bool:
        kv = ours.kv(b"back/8")
        return kv.version == 2

    wait_until(taken_over, "the second call has the place")
    broken.cancel()
    ours.unlock(key=b"back/7")
    assert outcome(again, LockResponse).key == b"back/8"
    assert not third.done()
    ours.unlock(key=b"back/8")
    assert outcome(third, LockResponse).key == b"back/9"


def test_a_waiter_survives_a_failover_and_the_loss_of_its_member(cluster: ChainFire) -> None:
    leader, (asked, other) = cluster.leader(), cluster.followers()
    client = LockClient(asked.client)
    client.grant(7, 8)
    client.lock(name=b"long", lease=7)
    waiting = client.begin_lock(b"long", 8)
    client.until_keys(b"long/", 2)
    cluster.kill(leader)
    client.unlock(key=b"long/7")
    assert outcome(waiting, LockResponse).key == b"long/8"

    cluster.start(leader)
    client.grant(9)
    waiting = client.begin_lock(b"long", 9)
    client.until_keys(b"long/", 2)
    assert cluster.terminate(asked) == 0
    code, text = outcome(waiting, LockResponse)
    assert (code, "shutting down" in text) == ("UNAVAILABLE", True)
    client.close()
    client = LockClient(other.client)
    assert client.keys(b"long/") == [b"long/8", b"long/9"]
    waiting = client.begin_lock(b"long", 9)
    client.unlock(key=b"long/8")
    assert outcome(waiting, LockResponse).key == b"long/9"
    client.close()


def test_a_queue_longer_than_one_page_advances(ours: LockClient) -> None:
    """As in etcd, any key under the prefix is a queue entry, and deleting it advances the queue."""
    ours.put(*(b"deep/%04d" % n for n in range(1200)))
    waiting = ours.begin_lock(b"deep", 7)
    ours.until_keys(b"deep/", 1201)
    ours.delete(b"deep/0000", b"deep/1199")
    assert ours.keys(b"deep/") == [b"deep/1199", b"deep/7"]
    assert not waiting.done()
    ours.delete(b"deep/1199")
    assert outcome(waiting, LockResponse).key == b"deep/7"


def test_an_observer_sees_a_successor_that_campaigned_before_the_last_proclaim(ours: LockClient) -> None:
    first = ours.election("Campaign", name=b"older", lease=7, value=b"a").leader
    with ours.observing(b"older") as observations:
        assert next(observations).kv.value == b"a"
        waiting = ours.begin_campaign(b"older", 8, b"b")
        ours.until_keys(b"older/", 2)
        ours.election("Proclaim", leader=first, value=b"a, moved")
        ours.election("Resign", leader=first)
        outcome(waiting, CampaignResponse)
        assert [next(observations).kv.value for _ in range(2)] == [b"a, moved", b"b"]


@pytest.mark.extended
def test_the_holder_unlocks_on_a_connection_with_more_waiters_than_streams(ours: LockClient) -> None:
    ours.lock(name=b"crowd", lease=7)
    waiting = []
    for _ in range(26):  # in portions below `admission.FLOOR`, so that a busy member sheds none
        waiting += [ours.begin_lock(b"crowd", 0) for _ in range(50)]
        ours.until_keys(b"crowd/", 1 + len(waiting))
    assert not isinstance(ours.unlock(key=b"crowd/7"), tuple)
    wait_until(lambda: any(call.done() for call in waiting), "a waiter has the lock")
    ours.delete(b"crowd/", b"crowd0")
