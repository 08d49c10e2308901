"""Lazy commit notification piggybacks on the next append, without delaying members that are waiting."""

from raft_cluster import Cluster

from plasmacloud.raft.messages import MessageType


def elected(**settings: int) -> Cluster:
    cluster = Cluster.of(3, **settings)
    cluster.elect(1)
    cluster.tick()
    cluster.trace.clear()
    return cluster


def test_without_lazy_commit_every_commit_is_announced_immediately() -> None:
    cluster = elected()
    cluster[1].propose(b"a")
    cluster.settle()
    assert len(cluster.sent(MessageType.COMMIT)) >= 2
    assert {cluster[id].log.commit for id in (1, 2, 3)} == {cluster[1].log.last_index}


def test_the_commit_index_is_piggybacked_on_the_next_append() -> None:
    cluster = elected(lazy_commit=True)
    _, first = cluster[1].propose(b"a")
    cluster.settle()
    assert cluster[1].log.commit == first
    assert cluster[2].log.commit == first - 1
    cluster[1].propose(b"b")
    cluster.settle()
    assert cluster[2].log.commit == cluster[3].log.commit == first
    assert not cluster.sent(MessageType.COMMIT)


def test_a_lazy_commit_is_announced_by_the_next_tick() -> None:
    cluster = elected(lazy_commit=True)
    _, index = cluster[1].propose(b"a")
    cluster.settle()
    cluster.tick(1, 1)
    assert cluster[2].log.commit == cluster[3].log.commit == index
    assert len(cluster.sent(MessageType.COMMIT)) == 2
    cluster.trace.clear()
    cluster.tick(1, 1)
    assert not cluster.sent(MessageType.COMMIT), "it is told once"


def test_a_member_with_a_waiting_client_is_notified_immediately() -> None:
    cluster = elected(lazy_commit=True)
    _, index = cluster[1].propose(b"for a client of member 2")
    cluster[1].notify_commit_now(2)
    cluster.settle()
    assert cluster[2].log.commit == index
    assert cluster[3].log.commit == index - 1
    assert {message.to for message in cluster.sent(MessageType.COMMIT)} == {2}


def test_notify_commit_now_is_ignored_for_non_members_and_on_followers() -> None:
    cluster = elected(lazy_commit=True)
    cluster[1].notify_commit_now(9)
    cluster[2].notify_commit_now(1)
    cluster.settle()
    assert not cluster.trace


def test_a_follower_read_also_delivers_the_commit_index() -> None:
    cluster = elected(lazy_commit=True)
    _, index = cluster[1].propose(b"a")
    cluster.settle()
    cluster[3].read_index(7)
    cluster.settle()
    assert cluster.nodes[3].reads == [(7, index)]
    assert cluster[3].log.commit == index, "the reader need not wait for a tick"


def test_a_redundant_acknowledgement_produces_no_ready() -> None:
    cluster = elected(lazy_commit=True)
    _, index = cluster[1].propose(b"a")
    (to_two, to_three) = (message for message in cluster.nodes[1].take() if message.type is MessageType.APPEND)
    cluster[2].step(to_two)
    cluster[3].step(to_three)
    for member in (2, 3):
        (answer,) = cluster.nodes[member].take()
        assert not cluster[1].has_ready()
        cluster[1].step(answer)
        cluster.nodes[1].take()
        assert cluster[1].log.commit == index
        cluster[1].step(answer)  # once more: what it says is known
    assert not cluster[1].has_ready()


def test_an_acknowledgement_that_frees_the_window_triggers_the_next_append() -> None:
    cluster = elected(lazy_commit=True, max_inflight_messages=1)
    cluster[1].propose(b"a")
    (first, _) = (message for message in cluster.nodes[1].take() if message.type is MessageType.APPEND)
    _, index = cluster[1].propose(b"b")
    assert not [message for message in cluster.nodes[1].take() if message.entries]
    cluster[2].step(first)
    (answer,) = cluster.nodes[2].take()
    cluster[1].step(answer)
    (second,) = (message for message in cluster.nodes[1].take() if message.entries)
    assert (second.to, second.entries[-1].index) == (2, index)
