"""A read round normally contacts only the fastest quorum, and falls back to all members."""

from raft_cluster import Cluster, conf

from plasmacloud.raft.messages import Message, MessageType
from plasmacloud.raft.reads import RACE_EVERY


def elected(count: int = 3, **settings: int) -> Cluster:
    """Return a cluster after one read, so that the leader knows the fastest followers: those with the lowest IDs."""
    cluster = Cluster.of(count, **settings)
    cluster.elect(1)
    cluster.tick()
    assert read_round_targets(cluster, 1) == set(range(2, count + 1)), "the first round must contact all followers"
    return cluster


def read_round_targets(cluster: Cluster, context: int, at: int = 1) -> set[int]:
    """Complete a read at member ``at``, and return the members that the leader contacted."""
    cluster.trace.clear()
    cluster[at].read_index(context)
    cluster.settle()
    assert cluster.nodes[at].reads[-1] == (context, cluster[1].commit)
    return {message.to for message in cluster.sent(MessageType.HEARTBEAT)}


def test_a_read_round_contacts_only_a_quorum() -> None:
    cluster = elected(3)
    assert [read_round_targets(cluster, context) for context in range(2, 10)] == [{2}] * 8
    cluster = elected(5)
    assert read_round_targets(cluster, 2) == {2, 3}


def test_the_first_follower_to_respond_is_used_for_later_rounds() -> None:
    cluster = Cluster.of(3)
    cluster.elect(1)
    cluster.lost = lambda message: message.sender == 2
    read_round_targets(cluster, 1)
    cluster.heal()
    assert read_round_targets(cluster, 2) == {3}


def test_all_followers_are_contacted_periodically() -> None:
    cluster = elected()
    rounds = [read_round_targets(cluster, context) for context in range(2, 2 * RACE_EVERY + 2)]
    assert [at for at, who in enumerate(rounds, 2) if who == {2, 3}] == [RACE_EVERY, 2 * RACE_EVERY]


def test_all_followers_are_contacted_while_an_entry_is_uncommitted() -> None:
    cluster = elected()
    cluster.lost = lambda message: message.type is MessageType.APPEND_RESPONSE
    cluster[1].propose(b"a")
    assert read_round_targets(cluster, 2) == {2, 3}


def test_a_silent_preferred_follower_delays_a_read_by_two_ticks() -> None:
    cluster = elected()
    cluster.isolate(2)
    cluster.trace.clear()
    cluster[1].read_index(2)
    cluster.settle()
    assert {message.to for message in cluster.sent(MessageType.HEARTBEAT)} == {2}
    cluster.tick(1, 1)
    assert cluster.nodes[1].reads[-1][0] == 1
    cluster.tick(1, 1)
    assert cluster.nodes[1].reads[-1][0] == 2
    assert read_round_targets(cluster, 3) == {3}, "the one that answered is asked from now on"


def test_losing_the_preferred_follower_retries_the_read_immediately() -> None:
    cluster = elected()
    cluster.isolate(2)
    cluster[1].read_index(2)
    cluster.settle()
    cluster[1].peer_lost(2)
    cluster.settle()
    assert cluster.nodes[1].reads[-1][0] == 2


def test_losing_another_follower_keeps_the_preferred_one() -> None:
    cluster = elected()
    cluster.isolate(3)
    cluster[1].peer_lost(3)
    assert read_round_targets(cluster, 2) == {2}


def test_a_reading_follower_outside_the_round_still_learns_the_commit() -> None:
    cluster = elected(lazy_commit=True)
    _, index = cluster[1].propose(b"a")
    cluster.settle()
    assert cluster[3].commit == index - 1
    assert read_round_targets(cluster, 2, at=3) == {2}
    assert cluster[3].commit == index
    assert not cluster.sent(MessageType.APPEND)


def test_a_membership_change_resets_the_preferred_followers() -> None:
    cluster = elected(5)
    for member in cluster.nodes:
        cluster[member].apply_membership(conf("1234"))
    assert read_round_targets(cluster, 2) == {2, 3, 4}
    assert read_round_targets(cluster, 3) == {2, 3}


def test_a_joint_configuration_contacts_all_voters() -> None:
    cluster = elected(5)
    for member in cluster.nodes:
        cluster[member].apply_membership(conf("123", outgoing="145"))
    assert [read_round_targets(cluster, context) for context in (2, 3)] == [{2, 3, 4, 5}] * 2


def test_a_new_leader_contacts_all_followers() -> None:
    cluster = elected()
    cluster[2].campaign()
    cluster.tick(40, 2, 3)
    cluster.elect(2)
    cluster.trace.clear()
    cluster[2].read_index(2)
    cluster.settle()
    assert {message.to for message in cluster.sent(MessageType.HEARTBEAT)} == {1, 3}


def test_overlapping_rounds_still_select_the_preferred_follower() -> None:
    cluster = Cluster.of(3)
    cluster.elect(1)
    under_way: list[Message] = []
    asked_late: set[int] = set()
    for context in range(1, RACE_EVERY):  # a round begins while another one is open: answers take two turns
        cluster[1].read_index(context)
        arriving, under_way = under_way, [message for node in cluster.nodes.values() for message in node.take()]
        for message in arriving:
            cluster[message.to].step(message)
        if context > 10:
            asked_late |= {message.to for message in arriving if message.type is MessageType.HEARTBEAT}
    assert asked_late == {2}
    for message in under_way:
        cluster[message.to].step(message)
    cluster.settle()
    assert [context for context, _ in cluster.nodes[1].reads] == list(range(1, RACE_EVERY))
