"""Members that serve watches wrongly, each in one way."""

from typing import Any

from plasmacloud.chainfire.mvcc.feed import EventBatch
from plasmacloud.chainfire.mvcc.key_index import bound
from plasmacloud.chainfire.mvcc.records import Records
from plasmacloud.chainfire.mvcc.store import MvccStore
from plasmacloud.chainfire.mvcc.watch_hub import Watch, WatchHub
from plasmacloud.chainfire.state.state_machine import StateMachine
from plasmacloud.rpc.proto.rpc_pb2 import WatchResponse


def with_hub(hub: type[WatchHub]) -> type[StateMachine]:
    """A state machine with another hub."""

    class Mutant(StateMachine):
        @classmethod
        def restore(cls, *arguments: Any, **settings: Any) -> "Mutant":
            machine = super().restore(*arguments, **settings)
            machine.store.watches = hub(machine.store)
            return machine  # type: ignore[return-value]

    return Mutant


class TellsTwice(WatchHub):
    """The last revision of a batch is the first of the next one."""

    def read(self, watch: Watch) -> EventBatch | None:
        batch = super().read(watch)
        if batch is not None and watch.next_revision > self.revision:
            watch.next_revision -= 1
        return batch


class ForgetsThePast(WatchHub):
    """A watch that begins in the past begins now."""

    def open(self, watch: Watch) -> None:
        watch.next_revision = max(watch.next_revision, self._store.revision)
        super().open(watch)


class TellsHalf(WatchHub):
    """Delivers a revision before all of its events are collected."""

    def advance(self, most: int = 1) -> bool:
        is_all = super().advance(most)
        if not is_all:
            self.revision += 1
            self._wake_idle()
        return is_all


class KnowsOnlyMemory(Records):
    """What a checkpoint has written is not looked for."""

    __slots__ = ()

    def following(self, after: bytes, before: bytes, most: int) -> tuple[list[tuple[bytes, bytes]], bool]:
        found = [pair for pair in self.active.items() if after < pair[0] < before][:most]
        return found, len(found) < most


class ForgetsCheckpoints(StateMachine):
    @classmethod
    def restore(cls, *arguments: Any, **settings: Any) -> "ForgetsCheckpoints":
        machine = super().restore(*arguments, **settings)
        machine.store.records.__class__ = KnowsOnlyMemory
        return machine  # type: ignore[return-value]


class RemovesTooMuch(MvccStore):
    """A compaction removes what its own revision has deleted."""

    @property
    def may_compact(self) -> bool:
        if self.compaction is not None:
            self.compaction._limit = bound(self.compaction.revision)
        return super().may_compact


class LosesDeletions(StateMachine):
    @classmethod
    def restore(cls, *arguments: Any, **settings: Any) -> "LosesDeletions":
        machine = super().restore(*arguments, **settings)
        machine.store.__class__ = RemovesTooMuch
        return machine  # type: ignore[return-value]


class TellsBackwards(WatchHub):
    """The newest event comes first."""

    def read(self, watch: Watch) -> EventBatch | None:
        batch = super().read(watch)
        if batch is None or batch.compacted:
            return batch
        events = WatchResponse.FromString(b"".join(batch.parts)).events
        backwards = WatchResponse(events=reversed(events)).SerializeToString()
        return EventBatch(batch.first, batch.last, [backwards])


class AtTheTip:
    """A store that exposes the revision of a partly applied request."""

    def __init__(self, store: MvccStore) -> None:
        self._store = store

    def __getattr__(self, name: str) -> Any:
        return getattr(self._store, "tip" if name == "revision" else name)


class TellsTheFuture(WatchHub):
    """Events of a request that is still being executed are told."""

    def __init__(self, store: Any) -> None:
        super().__init__(AtTheTip(store))  # type: ignore[arg-type]


class PromisesProgress(WatchHub):
    """Reports the current revision as a watch's progress, even if the watch lags."""

    def progress(self, watch: Watch) -> int:
        return self._store.revision
