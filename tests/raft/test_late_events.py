"""A message or a finished write that belongs to an earlier term or role counts for nothing in the current one."""

import pytest
from raft_cluster import conf, log_of, single_node, step_and_take

from plasmacloud.raft.messages import Message, MessageType
from plasmacloud.raft.state import StateRole
from plasmacloud.raft_storage.entry import EntryKind, HardState
from plasmacloud.raft_storage.entry_codec import make_entry

M = MessageType


def test_the_own_vote_of_an_earlier_candidacy_does_not_count_for_a_later_one():
    raft, writes = single_node(pre_vote=False).raft, []
    for _ in range(2):
        raft.campaign()
        writes.append(raft.ready())
    raft.step(Message(M.VOTE_RESPONSE, 1, 2, raft.term))
    for write, role in zip(writes, (StateRole.CANDIDATE, StateRole.LEADER), strict=True):
        raft.advance(write)
        assert raft.role is role


def test_late_votes_neither_elect_a_follower_nor_count_as_pre_votes():
    node = single_node(hard_state=HardState(term=3, vote=1))
    for role in (StateRole.FOLLOWER, StateRole.PRE_CANDIDATE):
        for voter in (2, 3):
            step_and_take(node, Message(M.VOTE_RESPONSE, 1, voter, 3))
        assert (node.raft.role, node.raft.term) == (role, 3)
        node.raft.campaign()


@pytest.mark.parametrize("next_leader", [2, 3])
def test_an_unsent_acknowledgement_is_not_reused_for_the_entries_of_a_later_term(next_leader):
    node = single_node()
    node.raft.step(Message(M.APPEND, 1, 2, 1, entries=log_of(1)))
    sent = step_and_take(node, Message(M.APPEND, 1, next_leader, 2, entries=log_of(2, 2)))
    assert [(answer.to, answer.term, answer.index) for answer in sent] == [(2, 1, 1), (next_leader, 2, 2)]


def test_a_follower_neither_votes_against_its_leader_nor_takes_orders_from_others():
    node = single_node()
    step_and_take(node, Message(M.APPEND, 1, 2, 1, entries=log_of(1)))
    (answer,) = step_and_take(node, Message(M.VOTE, 1, 3, 1, log_term=1, index=1))
    assert answer.reject
    for kind in (M.TIMEOUT_NOW, M.APPEND_RESPONSE, M.HEARTBEAT_RESPONSE, M.READ_INDEX):
        assert step_and_take(node, Message(kind, 1, 3, 1, log_term=1, index=1, context=1)) == []
    assert (node.raft.role, node.applied) == (StateRole.FOLLOWER, [])


def test_a_truncation_does_not_forget_an_earlier_unapplied_membership_change():
    node, change = single_node(pre_vote=False), make_entry(1, 1, EntryKind.MEMBERSHIP, conf("1234").encode())
    step_and_take(node, Message(M.APPEND, 1, 2, 1, entries=[change, log_of(1, 1)[1]]))
    node.raft.step(Message(M.APPEND, 1, 3, 2, log_term=1, index=1, entries=log_of(1, 2)[1:], commit=1))
    node.raft.campaign()
    assert node.raft.role is StateRole.FOLLOWER


def test_a_repeated_vote_request_is_not_answered_before_the_vote_is_durable():
    node = single_node(hard_state=HardState(term=3))
    node.held = True
    for kind in (M.VOTE, M.VOTE, M.HEARTBEAT):
        assert step_and_take(node, Message(kind, 1, 2, 3)) == []
    assert all(ready.number for ready in node.writing)
    assert len(node.sync()) == 3
