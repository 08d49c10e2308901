"""A member's history is bounded by the writes between two compactions, under any load."""

import pytest
from dict_store import DictStore, new_machine

from plasmacloud.chainfire.mvcc.store import MvccStore
from plasmacloud.chainfire.replica.compactor import LARGEST_SLICE, PACE, SLICE, Compactor
from plasmacloud.rpc.proto.rpc_pb2 import CompactionRequest, DeleteRangeRequest, PutRequest, RangeRequest

KEYS = [b"key/%04d" % number for number in range(3000)]


def overwrite(store: MvccStore, first: int, count: int) -> None:
    """Make ``count`` changes to a fixed set of keys in rotation, and occasionally delete a key."""
    for number in range(first, first + count):
        key = KEYS[number * 7 % len(KEYS)]
        if number % 50 == 49 and key in store.index.live:
            store.delete_range(DeleteRangeRequest(key=key))
        else:
            store.put(PutRequest(key=key, value=b"v" * 10))


def past_ids(store: MvccStore) -> int:
    return sum(len(ids) for ids in store.index.history.values()) // 12


@pytest.mark.extended
@pytest.mark.parametrize("a_turn", [1, 700, 3000])
def test_history_stays_bounded_while_the_same_keys_are_overwritten(a_turn: int) -> None:
    """The compaction slice must grow with the number of writes per iteration of the event loop."""
    disk = DictStore()
    machine = new_machine(disk)
    store = machine.store
    compactor = Compactor(store)
    between = max(3000, 4 * a_turn)  # writes between two compactions
    kept: list[int] = []
    written = 0
    while written < 15 * between:
        for _ in range(0, between, a_turn):
            overwrite(store, written, a_turn)
            written += a_turn
            compactor.step()
        store.compact(CompactionRequest(revision=store.revision))
        machine.applied_index += 1
        disk.commit(machine.take_checkpoint())
        machine.checkpoint_done()
        assert store.records.kept_count == past_ids(store) + len(store.index.live) + len(store.index.tombstones)
        assert len(disk.kv) == store.records.kept_count, "records dropped from memory must also be deleted from disk"
        kept.append(store.records.kept_count)
    assert max(kept) <= len(KEYS) + 2 * between
    assert max(kept[-5:]) <= max(kept[5:10]) * 1.1, "the history must not grow"
    while compactor.step():
        pass
    left = store.records.kept_count - len(store.index.live)
    assert left <= 2, (
        "the newest version of each key is all that is left, and what the compacted revision itself changed"
    )
    store.index.check()


@pytest.mark.interpreted
def test_the_slice_size_follows_the_write_rate_within_fixed_bounds() -> None:
    store = new_machine().store
    budgets: list[int] = []
    compactor = Compactor(store)
    overwrite(store, 0, 5000)
    store.compact(CompactionRequest(revision=store.revision))
    store.compact_step = budgets.append  # type: ignore[assignment,method-assign]
    compactor.step()
    compactor.step()
    overwrite(store, 5000, 1000)
    compactor.step()
    assert budgets == [LARGEST_SLICE, SLICE, PACE * 1000]


def test_an_open_query_of_an_old_revision_delays_physical_compaction() -> None:
    store = new_machine().store
    compactor = Compactor(store)
    overwrite(store, 0, 6000)
    query = store.open_range(RangeRequest(key=b"key", range_end=b"\0", revision=3000))
    store.compact(CompactionRequest(revision=5000))
    query.step()
    before = past_ids(store)
    assert not compactor.step(), "the compaction must wait for the query"
    assert past_ids(store) == before
    query.close()
    while compactor.step():
        pass
    assert store.has_removed(5000)
    assert past_ids(store) < before


def test_a_compaction_completes_even_if_a_later_one_is_pending() -> None:
    """Otherwise, back-to-back compactions would make a caller wait forever."""
    store = new_machine().store
    overwrite(store, 0, 3000)
    store.compact(CompactionRequest(revision=1000))
    store.compact_step(10)
    store.compact(CompactionRequest(revision=2000))
    assert not store.has_removed(1000)
    assert not store.has_removed(2000)
    assert not store.has_removed(2500), "this compaction was never requested"
    while store.compaction is not None and store.compaction.revision == 1000:
        store.compact_step(100)
    assert store.has_removed(1000)
    assert not store.has_removed(2000)
    while not store.compact_step():
        pass
    assert store.has_removed(2000)


def test_the_record_count_is_restored_after_a_restart() -> None:
    disk = DictStore()
    machine = new_machine(disk)
    overwrite(machine.store, 0, 5000)
    machine.applied_index = 1
    disk.commit(machine.take_checkpoint())
    machine.checkpoint_done()
    again = new_machine(disk)
    assert again.store.records.kept_count == machine.store.records.kept_count == 5000
    assert again.store.records.added_count == 0
    assert machine.store.records.added_count == 5000
