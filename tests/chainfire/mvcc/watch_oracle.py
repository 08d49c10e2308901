"""An oracle for watches that keeps all events in a list."""

from plasmacloud.chainfire.mvcc.events import Selection
from plasmacloud.chainfire.mvcc.feed import EventBatch
from plasmacloud.chainfire.mvcc.store import MvccStore
from plasmacloud.chainfire.mvcc.watch_hub import Watch
from plasmacloud.rpc.proto.kv_pb2 import Event, KeyValue
from plasmacloud.rpc.proto.rpc_pb2 import DeleteRangeRequest, PutRequest, RequestOp, TxnRequest, WatchResponse


def events_of(batch: EventBatch | None) -> list[Event]:
    return [] if batch is None else list(WatchResponse.FromString(b"".join(batch.parts)).events)


class WrittenStore:
    """Writes to a store, and records the events that watchers must receive."""

    def __init__(self, store: MvccStore) -> None:
        self.store = store
        self.events: list[Event] = []
        self._living: dict[bytes, KeyValue] = {}

    def write(self, *changes: tuple[bytes, bytes | None]) -> None:
        """Put or (None) delete some keys, all at one revision."""
        revision = self.store.revision + 1
        ops = []
        for key, value in changes:
            before = self._living.get(key)
            if value is not None:
                ops.append(RequestOp(request_put=PutRequest(key=key, value=value)))
                self._living[key] = KeyValue(
                    key=key, value=value, mod_revision=revision,
                    create_revision=before.create_revision if before else revision,
                    version=before.version + 1 if before else 1,
                )  # fmt: skip
                self.events.append(Event(kv=self._living[key], prev_kv=before))
            else:
                ops.append(RequestOp(request_delete_range=DeleteRangeRequest(key=key)))
                if before is not None:
                    del self._living[key]
                    tombstone = KeyValue(key=key, mod_revision=revision)
                    self.events.append(Event(type=Event.DELETE, kv=tombstone, prev_kv=before))
        self.store.txn(TxnRequest(success=ops))

    def expected(self, selection: Selection, start: int) -> list[Event]:
        """Return the events that a watch of these keys must receive from a revision on."""
        found = []
        for event in self.events:
            wanted = selection.deletes if event.type == Event.DELETE else selection.puts
            if event.kv.mod_revision >= start and selection.has_key(event.kv.key) and wanted:
                shown = Event.FromString(event.SerializeToString())
                if not selection.prev_kv:
                    shown.ClearField("prev_kv")
                found.append(shown)
        return found


class Reader:
    """A watch and the events that it has received."""

    def __init__(self, store: MvccStore, selection: Selection, start: int = 0) -> None:
        self.watch = Watch(selection, start)
        self.heard: list[Event] = []
        self.compacted = 0
        self.opened_at = store.revision
        self.start = start or store.revision + 1
        store.watches.open(self.watch)

    def take(self, batch: EventBatch | None) -> None:
        if batch is not None:
            events = events_of(batch)
            assert events or batch.compacted
            self.compacted = batch.compacted
            self.heard += events


def serve(store: MvccStore, readers: list[Reader], turns: int = 1_000_000) -> None:
    """Run the hub until it is idle, or for at most ``turns`` steps."""
    hub = store.watches
    by_watch = {reader.watch: reader for reader in readers}
    is_all = False
    while turns > 0 and not (is_all and not hub.has_ready):
        turns -= 1
        is_all = hub.advance()
        if (watch := hub.take()) is not None:
            by_watch[watch].take(hub.read(watch))
