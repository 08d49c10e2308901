"""Watches are compared with a list of all events, under slow readers, compactions and checkpoints."""

from collections.abc import Iterator
from typing import Any

import pytest
from dict_store import DictStore, new_machine
from hypothesis import Phase, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, precondition, rule
from watch_oracle import Reader, WrittenStore, serve

from plasmacloud.chainfire.mvcc import watch_hub
from plasmacloud.chainfire.mvcc.events import Selection
from plasmacloud.rpc.proto.rpc_pb2 import CompactionRequest

KEYS = [b"a", b"aa", b"ab", b"b", b"ba"]
SELECTIONS = st.builds(
    lambda keys, filters, prev_kv: Selection(*keys, *filters, prev_kv),
    st.sampled_from([(b"a", None), (b"b", None), (b"a", b"b"), (b"aa", b"b"), (b"ab", b""), (b"\0", b"")]),
    st.sampled_from([(True, True), (True, True), (True, False), (False, True)]),
    st.booleans(),
)
CHANGES = st.dictionaries(st.sampled_from(KEYS), st.sampled_from([None, b"", b"x" * 30]), min_size=1)


@pytest.fixture(autouse=True, scope="module")
def small_sizes() -> Iterator[None]:
    """Shrink the limits, so that a few changes fill the batches and overflow the caches."""
    with pytest.MonkeyPatch.context() as patch:
        for name, size in (("SLICE_CHANGES", 4), ("CHUNK_CHANGES", 2)):
            patch.setattr(watch_hub, name, size)
        for name, size in (("batch_bytes", 100), ("part_bytes", 60), ("recent_changes", 5), ("kept_bytes", 300)):
            patch.setattr(watch_hub.WatchHub, name, size)
        yield


class WatchesAgainstList(RuleBasedStateMachine):
    @initialize()
    def begin(self) -> None:
        self.disk = DictStore()
        self.machine = new_machine(self.disk)
        self.store = self.machine.store
        self.written = WrittenStore(self.store)
        self.readers: list[Reader] = []
        self.checkpoint: Any = None

    @rule(changes=CHANGES)
    def write(self, changes: dict[bytes, bytes | None]) -> None:
        self.written.write(*changes.items())

    @rule(selection=SELECTIONS, back=st.integers(-3, 12))
    def watch(self, selection: Selection, back: int) -> None:
        self.readers.append(Reader(self.store, selection, max(0, self.store.revision - back)))

    @rule(turns=st.integers(1, 8))
    def work(self, turns: int) -> None:
        serve(self.store, self.readers, turns)

    @precondition(lambda self: self.readers)
    @rule(data=st.data())
    def close(self, data: Any) -> None:
        reader = data.draw(st.sampled_from(self.readers))
        self.store.watches.close(reader.watch)
        self.judge(reader, whole=False)
        self.readers.remove(reader)

    @rule(back=st.integers(0, 6), physical=st.booleans())
    def compact(self, back: int, physical: bool) -> None:
        revision = self.store.revision - back
        if revision > max(1, self.store.compact_revision):
            self.store.compact(CompactionRequest(revision=revision))
        while physical and self.store.may_compact:
            self.store.compact_step(1)

    @rule()
    def save(self) -> None:
        if self.checkpoint is None:
            self.checkpoint = self.machine.take_checkpoint()
        else:
            self.disk.commit(self.checkpoint)
            self.machine.checkpoint_done()
            self.checkpoint = None

    def judge(self, reader: Reader, *, whole: bool) -> None:
        expected = self.written.expected(reader.watch.selection, reader.start)
        heard = reader.heard
        assert all(not event.HasField("prev_kv") or reader.watch.selection.prev_kv for event in heard)
        for event, right in zip(heard, expected, strict=False):
            if not event.HasField("prev_kv"):
                right.ClearField("prev_kv")  # it was compacted by then
            assert event == right
        assert len(heard) <= len(expected)
        rest = expected[len(heard) :]
        if reader.compacted:
            needed = rest[0].kv.mod_revision if rest else reader.start
            assert min(needed, reader.watch.next_revision) < reader.compacted <= self.store.compact_revision
        elif whole:
            assert not rest
        elif heard and rest:
            assert rest[0].kv.mod_revision > heard[-1].kv.mod_revision, "a partial revision was delivered"

    def teardown(self) -> None:
        if not hasattr(self, "store"):
            return
        serve(self.store, self.readers)
        for reader in self.readers:
            self.judge(reader, whole=True)


TestWatchesAgainstList = WatchesAgainstList.TestCase
TestWatchesAgainstList.settings = settings(
    max_examples=120, stateful_step_count=40, deadline=None, phases=(Phase.explicit, Phase.generate)
)
