"""Watchers receive whole revisions, in order and exactly once, however slowly they read."""

import pytest
from dict_store import DictStore, new_machine
from watch_oracle import Reader, WrittenStore, events_of, serve

from plasmacloud.chainfire.mvcc.events import Selection
from plasmacloud.chainfire.mvcc.store import MvccStore
from plasmacloud.chainfire.mvcc.watch_hub import Watch, WatchHub
from plasmacloud.rpc.proto.rpc_pb2 import CompactionRequest

JOBS = Selection(b"jobs/", b"jobs0")


def new_store() -> tuple[MvccStore, WrittenStore]:
    store = new_machine().store
    return store, WrittenStore(store)


def ready(hub: WatchHub) -> Watch:
    watch = hub.take()
    assert watch is not None
    return watch


def compact(store: MvccStore, revision: int) -> None:
    serve(store, [])
    store.compact(CompactionRequest(revision=revision))
    while not store.compact_step():
        pass


def test_a_watch_receives_only_later_changes_in_its_range() -> None:
    store, written = new_store()
    written.write((b"jobs/1", b"before"))
    reader = Reader(store, JOBS)
    written.write((b"jobs/2", b"x"), (b"other", b"y"))
    written.write((b"jobs/2", None))
    serve(store, [reader])
    assert [(event.kv.key, event.kv.mod_revision, event.type) for event in reader.heard] == [
        (b"jobs/2", 3, 0),
        (b"jobs/2", 4, 1),
    ]


def test_a_watch_may_begin_in_the_past_or_in_the_future() -> None:
    store, written = new_store()
    readers = [Reader(store, JOBS, start) for start in (1, 2, 3, 5, 6)]
    for number in range(5):
        written.write((b"jobs/%d" % number, b""))
        serve(store, readers)
    assert [[event.kv.mod_revision for event in reader.heard] for reader in readers] == [
        [2, 3, 4, 5, 6],
        [2, 3, 4, 5, 6],
        [3, 4, 5, 6],
        [5, 6],
        [6],
    ]


def test_watches_of_the_same_prefix_share_one_encoded_batch() -> None:
    store, written = new_store()
    readers = [Reader(store, JOBS) for _ in range(1000)]
    written.write((b"jobs/1", b"x"))
    hub = store.watches
    assert hub.advance()
    batches = [hub.read(ready(hub)) for _ in readers]
    assert len(set(map(id, batches))) == 1
    assert hub.take() is None


def test_progress_excludes_undelivered_revisions() -> None:
    """The slice ends in the middle of revision 3, and revision 2 is delivered together with revision 3."""
    store, written = new_store()
    reader = Reader(store, JOBS)
    hub = store.watches
    written.write((b"jobs/1", b"x"))
    written.write((b"jobs/1", b"y"), (b"jobs/2", b"y"))
    assert not hub.advance(2)
    assert hub.take() is None
    assert hub.progress(reader.watch) == 1
    serve(store, [reader])
    assert hub.progress(reader.watch) == 3


def test_a_reader_that_lags_gets_larger_batches() -> None:
    store, written = new_store()
    quick, slow = Reader(store, JOBS), Reader(store, JOBS)
    hub = store.watches
    for number in range(100):
        written.write((b"jobs/1", b"%d" % number))
        hub.advance()
        for _ in range(1 if number else 2):
            if ready(hub) is quick.watch:
                quick.take(hub.read(quick.watch))
    assert len(quick.heard) == 100
    hub.put_back(slow.watch)  # its client can take more
    assert len(events_of(hub.read(ready(hub)))) == 100


def test_a_full_batch_ends_at_a_revision_boundary() -> None:
    store, written = new_store()
    for _ in range(5):
        written.write(*((b"jobs/%d" % number, b"x" * 10_000) for number in range(3)))
    reader = Reader(store, JOBS, 2)
    hub, revisions = store.watches, []
    while (watch := hub.take()) is not None:
        events = events_of(hub.read(watch))
        if events:
            revisions.append([event.kv.mod_revision for event in events])
    assert revisions == [[2, 2, 2, 3, 3, 3], [4, 4, 4, 5, 5, 5], [6, 6, 6]]
    assert hub.progress(reader.watch) == 6


def test_a_large_revision_is_read_in_slices_and_delivered_in_parts(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(WatchHub, "part_bytes", 50_000)
    store, written = new_store()
    reader = Reader(store, JOBS)
    written.write(*((b"jobs/%05d" % number, b"x" * 100) for number in range(2000)))
    hub = store.watches
    slices = 1
    while not hub.advance():
        assert hub.take() is None, "a partial revision was delivered"
        slices += 1
    reads = 1
    while (batch := hub.read(ready(hub))) is None:
        reads += 1
    assert slices > 5
    assert reads > 5
    assert [len(part) < 51_000 for part in batch.parts] == [True] * len(batch.parts)
    assert len(batch.parts) > 4
    reader.take(batch)
    assert reader.heard == written.expected(JOBS, 2)


def test_a_watch_behind_the_compaction_ends_with_the_compact_revision() -> None:
    store, written = new_store()
    for number in range(5):
        written.write((b"jobs/%d" % number, b""))
    written.write((b"jobs/0", None))
    slow = Reader(store, JOBS, 2)
    assert ready(store.watches) is slow.watch  # its client does not read
    compact(store, 7)
    store.watches.put_back(slow.watch)
    early, exact = Reader(store, JOBS, 6), Reader(store, JOBS, 7)
    serve(store, [slow, early, exact])
    assert (slow.compacted, early.compacted, exact.compacted) == (7, 7, 0)
    assert exact.heard == written.expected(JOBS, 7), "a deletion at the compact revision must be delivered"
    assert slow.watch.feed is None


def test_compaction_does_not_cancel_an_up_to_date_watch() -> None:
    store, written = new_store()
    reader = Reader(store, JOBS)
    for number in range(5):
        written.write((b"other", b"%d" % number))
    written.write((b"jobs/1", b"x"))
    store.compact(CompactionRequest(revision=7))
    assert not store.compact_step(), "the compaction must wait until the events are dispatched"
    serve(store, [reader])
    assert not reader.compacted
    assert len(reader.heard) == 1
    while not store.compact_step():
        pass


def test_compaction_does_not_cancel_an_up_to_date_watch_when_many_changes_follow() -> None:
    """The changes overflow the cache of recent IDs. Their lookup must not start at the watch's last event."""
    store, written = new_store()
    store.watches.recent_changes = 1
    reader = Reader(store, JOBS)
    for number in range(5):
        written.write((b"other", b"%d" % number))
        serve(store, [reader])
    compact(store, 6)
    for number in range(4):
        written.write((b"jobs/%d" % number, b"x"))
    serve(store, [reader])
    assert not reader.compacted
    assert reader.heard == written.expected(JOBS, 2)


def test_prev_kv_is_delivered_unless_it_was_compacted() -> None:
    store, written = new_store()
    for value in (b"1", b"2", b"3"):
        written.write((b"jobs/1", value))
    compact(store, 3)
    reader = Reader(store, Selection(*JOBS[:2], prev_kv=True), 3)
    serve(store, [reader])
    assert [event.prev_kv.value for event in reader.heard] == [b"", b"2"]


def test_closing_the_last_watch_frees_all_hub_state() -> None:
    store, written = new_store()
    reader = Reader(store, JOBS)
    written.write((b"jobs/1", b"x"))
    serve(store, [reader])
    store.watches.close(reader.watch)
    store.watches.close(reader.watch)
    hub = store.watches
    assert not any((hub.feeds, hub.has_ready, hub._recent, hub._kept, hub._touched, store._pins))
    written.write((b"jobs/1", b"y"))
    later = Reader(store, JOBS)
    written.write((b"jobs/1", b"z"))
    serve(store, [later])
    assert [event.kv.value for event in later.heard] == [b"z"]


def test_history_is_read_from_memory_and_disk_alike() -> None:
    """Records are in the memtable, in the one that is being committed, or in the store: also while that changes."""
    disk = DictStore()
    machine = new_machine(disk)
    written = WrittenStore(machine.store)
    written.write((b"jobs/1", b"on disk"))
    disk.commit(machine.take_checkpoint())
    machine.checkpoint_done()
    written.write((b"jobs/1", b"about to be"), (b"jobs/2", b""))
    checkpoint = machine.take_checkpoint()
    written.write((b"jobs/1", None))
    before = Reader(machine.store, JOBS, 2)
    serve(machine.store, [before])
    disk.commit(checkpoint)
    between = Reader(machine.store, JOBS, 2)
    serve(machine.store, [between])
    machine.checkpoint_done()
    after = Reader(machine.store, JOBS, 2)
    serve(machine.store, [after])
    assert before.heard == between.heard == after.heard == written.expected(JOBS, 2)
