"""Replaying the write-ahead log restores the term, the vote and the entries of a Raft group."""

from plasmacloud.flaredb.groups.group_log import GroupLog, GroupWrite, first_state
from plasmacloud.raft_storage.entry import EntryKind, HardState
from plasmacloud.raft_storage.entry_codec import make_entry


def entries(term, *indexes):
    return [make_entry(term, index, EntryKind.EMPTY, b"") for index in indexes]


def group_write(hard_state=None, appended=()):
    return GroupWrite(1, hard_state, [entry.record for entry in appended])


def test_the_last_vote_is_restored_although_later_writes_have_none():
    state = first_state(1, (1, 2, 3), sequence=0)
    state.replay(1, group_write(HardState(2, 2, 1)))
    state.replay(2, group_write(HardState(3, 3, 1)))
    state.replay(3, group_write(appended=entries(3, 2)))
    assert state.hard_state == HardState(3, 3, 1)


def test_a_write_that_the_checkpoint_covers_is_ignored():
    state = first_state(1, (1, 2, 3), sequence=5)
    state.replay(5, group_write(HardState(), entries(1, 2)))
    assert state == first_state(1, (1, 2, 3), sequence=5)


def test_the_entry_of_a_new_leader_replaces_all_later_entries_in_memory_and_in_a_replay():
    state = first_state(1, (1, 2, 3), sequence=0)
    running = GroupLog(state)
    for sequence, appended in enumerate([entries(2, 2, 3, 4), entries(3, 3)], 1):
        running.append(appended)
        state.replay(sequence, group_write(appended=appended))
    for log in (running, GroupLog(state)):
        assert (log.last_index(), log.term(2), log.term(3)) == (3, 2, 3)
