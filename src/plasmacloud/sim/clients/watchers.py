"""Simulated watch clients, which check that every event is delivered exactly once and in order.

A watcher reads from the watch hub of any running member, quickly or slowly, as `WatchService` would allow. When its
member dies or restarts from a snapshot, and sometimes at random, it resumes on another member from the last revision
that it saw. Its events are compared with the committed history in the `model`: revisions must be complete, and none may
be missing, duplicated or invented. A watcher trusts progress notifications.

None of this runs on the members' event loops, so watching does not affect them.
"""

import random
from typing import TYPE_CHECKING

from plasmacloud.base.errors import StorageError
from plasmacloud.chainfire.mvcc.events import Selection
from plasmacloud.chainfire.mvcc.feed import EventBatch
from plasmacloud.chainfire.mvcc.watch_hub import Watch, WatchHub
from plasmacloud.rpc.proto.kv_pb2 import Event, KeyValue
from plasmacloud.rpc.proto.rpc_pb2 import WatchResponse
from plasmacloud.sim.cluster import Cluster
from plasmacloud.sim.model import Model
from plasmacloud.sim.node import Node
from plasmacloud.sim.runtime.clock import NS_PER_S
from plasmacloud.sim.violation import Violation

if TYPE_CHECKING:
    from plasmacloud.chainfire.running_member import RunningMember

_WATCHERS = 4
_LEARN_S = 0.05
_MOVES = 0.01  # probability per turn that a watcher switches to another member
_SELECTIONS = (
    Selection(b"\0", b""),
    Selection(b"\0", b"", prev_kv=True),
    Selection(b"t", b"u", prev_kv=True),
    Selection(b"t1"),
    Selection(b"k", b"n", deletes=False),
    Selection(b"\0", b"", puts=False),
)


def _wrong(what: str) -> Violation:
    return Violation("every event once, in order", what)


class Committed:
    """The events of each committed revision according to the model, sorted by key."""

    def __init__(self, model: Model) -> None:
        self.revision = 1
        self._model = model
        self._events: dict[int, list[Event]] = {}

    @property
    def newest(self) -> int:
        """The highest revision that any member has applied."""
        return self._model.revision

    def learn(self) -> None:
        """Copy new revisions from the model. Call this often, because the model discards old states."""
        states = self._model.states
        while self.revision < self._model.revision:
            before, after = states[self.revision], states[self.revision + 1]
            self.revision += 1
            events = [
                Event(kv=version.message(key), prev_kv=before[key].message(key) if key in before else None)
                for key, version in after.items()
                if version.mod == self.revision
            ]
            for key in before.keys() - after.keys():
                tombstone = KeyValue(key=key, mod_revision=self.revision)
                events.append(Event(type=Event.DELETE, kv=tombstone, prev_kv=before[key].message(key)))
            self._events[self.revision] = sorted(events, key=lambda event: event.kv.key)

    def between(self, first: int, last: int, selection: Selection) -> list[Event]:
        """Return the events of revisions ``first`` to ``last`` that match ``selection``."""
        return [
            event
            for revision in range(max(first, 2), last + 1)
            for event in self._events[revision]
            if selection.has_key(event.kv.key) and (selection.deletes if event.type == Event.DELETE else selection.puts)
        ]


class SimWatch(Watch):
    """A watch of a simulated client."""

    __slots__ = ("watcher",)

    def __init__(self, watcher: "Watcher", start_revision: int) -> None:
        super().__init__(watcher.selection, start_revision)
        self.watcher = watcher


class Watcher:
    """A simulated watch client. ``needs`` is the next revision that it expects."""

    def __init__(self, number: int, seed: int) -> None:
        self.number = number
        self.rng = random.Random(f"watcher/{seed}/{number}")
        self.selection = self.rng.choice(_SELECTIONS)
        self.pause_s = self.rng.choice((0.02, 0.1, 0.5, 3.0))
        self.needs = 2
        self.watch: SimWatch | None = None
        self.node: Node | None = None
        self.member: RunningMember | None = None
        self.is_held = False  # the watch had events ready, but the client did not read them
        self.heard: list[tuple[int, int, list[Event], str]] = []  # unchecked: (first, last, events, member name)

    def hub(self) -> WatchHub | None:
        """Return the watch hub of the serving member, or None if that member is gone."""
        return (
            None
            if self.node is None or self.node.member is not self.member or self.member is None
            else (self.member.machine.store.watches)
        )

    def leave(self) -> None:
        """Close the watch, so that the next turn picks a member again."""
        hub = self.hub()
        if hub is not None and self.watch is not None:
            hub.close(self.watch)
        self.watch = self.node = self.member = None
        self.is_held = False

    def begin(self, node: Node) -> None:
        """Open a watch on a member, resuming at the next expected revision."""
        member = node.member
        assert member is not None
        self.node, self.member, self.watch = node, member, SimWatch(self, self.needs)
        hub = member.machine.store.watches
        if not hub.feeds:
            hub.batch_bytes = self.rng.choice((100, 1000, 32 * 1024))
            hub.recent_changes = self.rng.choice((3, 100, 50_000))
            hub.kept_bytes = self.rng.choice((0, 1000, 1 << 20))
        hub.open(self.watch)

    def hear(self, batch: EventBatch, newest: int) -> bool:
        """Record a batch of events and return whether the watch stays open.

        ``newest`` is the highest revision that any member has applied.
        """
        assert self.node is not None
        events = list(WatchResponse.FromString(b"".join(batch.parts)).events)
        if batch.compacted:
            if batch.compacted <= self.needs:
                raise _wrong(
                    f"{self._who()} needs revision {self.needs}, "
                    f"but was cancelled by the compaction at {batch.compacted}"
                )
            self.needs = batch.compacted
            self.leave()
            return False
        revisions = [event.kv.mod_revision for event in events]
        last = revisions[-1]
        if revisions != sorted(revisions):
            raise _wrong(f"{self._who()} received events out of order from {self.node.name}: {_shown(events)}")
        if last > max(newest, self._executed()):
            raise _wrong(f"{self._who()} received revision {last} from {self.node.name}, but the latest is {newest}")
        self.heard.append((self.needs, last, events, self.node.name))
        self.needs = max(self.needs, last + 1)
        return True

    def _executed(self) -> int:
        """Return the revision of the member's last applied command, which can be partway through a long entry."""
        assert self.member is not None
        return self.member.machine.store.revision

    def believe(self, revision: int) -> None:
        """Record a progress notification, which says that there are no further events up to ``revision``."""
        if revision >= self.needs:
            assert self.node is not None
            self.heard.append((self.needs, revision, [], self.node.name))
            self.needs = revision + 1

    def judge(self, committed: Committed) -> None:
        """Compare the received events with the committed history, as far as that is known."""
        while self.heard and self.heard[0][1] <= committed.revision:
            needed, last, events, name = self.heard.pop(0)
            expected = committed.between(needed, last, self.selection)
            events.sort(key=lambda event: (event.kv.mod_revision, event.kv.key))
            if len(events) != len(expected) or not all(map(self._same, events, expected)):
                raise _wrong(
                    f"{self._who()} received {_shown(events)} from {name} for revisions {needed} to {last}; "
                    f"expected {_shown(expected)}"
                )

    def _same(self, heard: Event, expected: Event) -> bool:
        """Compare two events. ``prev_kv`` may be missing, because it is omitted after a compaction."""
        told = heard.HasField("prev_kv")
        return (heard.type, heard.kv) == (expected.type, expected.kv) and (
            not told or (self.selection.prev_kv and heard.prev_kv == expected.prev_kv)
        )

    def _who(self) -> str:
        return f"watcher {self.number} of {self.selection.key!r}"


def _shown(events: list[Event]) -> str:
    return " ".join(f"{event.kv.mod_revision}:{event.kv.key!r}" for event in events[:12]) or "nothing"


class Watchers:
    """All watch clients of a run."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._committed = Committed(cluster.observer.model)
        self._watchers = [Watcher(number, cluster.options.seed) for number in range(_WATCHERS)]
        self._stopped = False

    def start(self) -> None:
        self._learn()
        for watcher in self._watchers:
            self._again(watcher)

    def _again(self, watcher: Watcher) -> None:
        pause_s = watcher.pause_s * watcher.rng.uniform(0.2, 1.8)
        self._cluster.world.after(round(pause_s * NS_PER_S), self._turn, watcher)

    def _learn(self) -> None:
        if not self._stopped:
            self._committed.learn()
            self._cluster.world.after(round(_LEARN_S * NS_PER_S), self._learn)

    def _turn(self, watcher: Watcher) -> None:
        if self._stopped:
            return
        self._again(watcher)
        try:
            self._watch(watcher, watcher.rng.choice((1, 3, 100)))
        except Violation as violation:
            self._cluster.fail(violation)

    def _watch(self, watcher: Watcher, rounds: int) -> None:
        """Read some pending events, first opening a watch on a random member if necessary."""
        if watcher.hub() is None or watcher.rng.random() < _MOVES:
            watcher.leave()
            running = [node for node in self._cluster.alive() if not node.paused]
            if not running:
                return
            watcher.begin(watcher.rng.choice(running))
            self._cluster.trace.count("watches begun")
        assert watcher.node is not None
        if not watcher.node.paused:
            try:
                self._read(watcher, rounds)
            except StorageError:
                if not (watcher.node.damaged or watcher.node.had_disk_error):
                    raise
                watcher.leave()
        self._committed.learn()
        watcher.judge(self._committed)

    def _read(self, watcher: Watcher, rounds: int) -> None:
        hub, count = watcher.hub(), self._cluster.trace.count
        assert hub is not None
        assert watcher.watch is not None
        if watcher.is_held:
            watcher.is_held = False
            hub.put_back(watcher.watch)
        watcher.believe(hub.progress(watcher.watch))  # a client may request progress at any time
        for _ in range(rounds):
            is_all = hub.advance(watcher.rng.choice((1, 5, 256)))
            while (watch := hub.take()) is not None and watch is not watcher.watch:
                assert isinstance(watch, SimWatch)
                watch.watcher.is_held = True
            if watch is not None:
                if (batch := hub.read(watch)) is None:
                    continue
                if not watcher.hear(batch, self._committed.newest):
                    count("watches ended by a compaction")
                    return
                count("answers to watchers")
            elif is_all:
                watcher.believe(hub.progress(watcher.watch))
                return

    def finish(self) -> None:
        """At the end of a run, check that every watcher can catch up to the latest revision."""
        self._stopped = True
        try:
            for watcher in self._watchers:
                while watcher.needs <= self._committed.revision or watcher.heard:
                    before = watcher.needs
                    self._watch(watcher, 1_000_000)
                    if watcher.needs == before and watcher.node is not None and not watcher.node.damaged:
                        raise _wrong(f"watcher {watcher.number} never got revision {before} from {watcher.node.name}")
        except Violation as violation:
            self._cluster.fail(violation)
