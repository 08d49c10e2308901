"""Who watches what, and what each reader gets next. Pure: no clock, no loop, no connections.

Readers *pull*. A watch is little more than the next revision that it needs; nothing is queued for it, so a reader that
is slow, or stands still, costs what an idle one does, and whoever writes never waits for it.

`advance` looks at what was applied since, once for all watches, and makes those ready that it concerns. `read` gives a
watch its next `EventBatch`: whole revisions, without a gap, each once. The latest changes are known by their ids, and
whatever was encoded for one watch is there for all others of the same selection. What is older is read from the records
of the store, a slice at a time; a reader that lags gets larger batches, and so catches up.

A watch is *idle* (it has everything), *ready* (in a queue, one after the other), or in the hands of whoever takes it
from that queue: it goes back with `read`, or with `put_back` when its client could not take more then.

Compactions end watches that lag behind them, but none that has kept up: what was applied just before is not removed
until everybody who was idle had a turn to read it.
"""

from collections import deque
from collections.abc import Callable
from typing import TYPE_CHECKING

from plasmacloud.chainfire.mvcc.events import Selection, creates, encode_event, key_of
from plasmacloud.chainfire.mvcc.feed import EventBatch, Feed, revision_of
from plasmacloud.chainfire.mvcc.key_index import bound
from plasmacloud.chainfire.mvcc.records import RECORD_ID_BYTES, end_of, is_tombstone
from plasmacloud.chainfire.mvcc.slices import Work
from plasmacloud.chainfire.mvcc.watch_index import Interest

if TYPE_CHECKING:
    from plasmacloud.chainfire.mvcc.store import MvccStore

_FIRST_CHANGE = 2  # the empty store has revision 1

SLICE_CHANGES = 256
"""So many are looked at in one go: a quarter of a millisecond."""
CHUNK_CHANGES = 16
"""So many records are read at a time: each may be a megabyte."""
_SHORT_HISTORY_BYTES = 32 * RECORD_ID_BYTES


class Watch:
    """One reader's place in the history of a selection. ``next_revision``: the first that it lacks."""

    __slots__ = ("feed", "next_revision", "selection")

    def __init__(self, selection: Selection, start_revision: int = 0) -> None:
        """``start_revision`` 0: what comes from now on."""
        self.selection = selection
        self.next_revision = start_revision
        self.feed: Feed | None = None  # while it is open


def _nobody() -> None:
    """Nobody serves watches."""


class WatchHub:
    """Of one store. ``revision``: up to here all watches were made ready."""

    batch_bytes = 32 * 1024
    """A batch is full when it is larger than this: at the end of a revision."""
    part_bytes = 1024 * 1024
    """A larger revision comes in parts."""
    recent_changes = 50_000
    """Changes known by their ids, over all feeds: a few megabytes."""
    kept_bytes = 16 * 1024 * 1024
    """Encoded events that are kept for other readers."""

    def __init__(self, store: "MvccStore") -> None:
        self.revision = 0
        self.wake: Callable[[], None] = _nobody
        """Called when changes were applied and there are watches: whoever serves them then calls `advance`."""
        self.feeds: dict[Selection, Feed] = {}
        self._store = store
        self._ready: deque[Watch | int] = deque()  # a number: who was made ready up to this revision had a turn
        self._has_mark = False  # whether there is a number
        self._pinned = 0  # nothing behind this revision is removed
        self._interest: Interest[Feed] = Interest()
        self._seen = b""  # the id of the last change looked at
        # Feeds with changes that their watches were not told of, and up to which revision there was nothing to tell.
        self._touched: dict[Feed, int] = {}
        self._recent: deque[Feed] = deque()  # whose changes are known by id, the oldest first
        self._kept: dict[tuple[Feed, int], EventBatch] = {}
        self._kept_bytes = 0

    # -- watches ---------------------------------------------------------------------------------------------------

    def open(self, watch: Watch) -> None:
        """From now on the watch is served."""
        store, selection = self._store, watch.selection
        if not self.feeds:
            self.revision, self._seen = store.revision, end_of(store.revision)
            self._pinned = store.revision
            store.pin(self._pinned)
        feed = self.feeds.get(selection)
        if feed is None:
            feed = self.feeds[selection] = Feed(selection, revision_of(self._seen) + 1)
            self._interest.add(feed)
            self._touched[feed] = 0  # it was not told of what was looked at of the next revision
        feed.watches += 1
        watch.feed = feed
        watch.next_revision = max(watch.next_revision, _FIRST_CHANGE) if watch.next_revision > 0 else store.revision + 1
        self.put_back(watch)

    def close(self, watch: Watch) -> None:
        """It is no longer served; closing it again changes nothing."""
        feed, watch.feed = watch.feed, None
        if feed is None:
            return
        feed.idle.pop(watch, None)
        feed.watches -= 1
        if not feed.watches:
            del self.feeds[feed.selection]
            self._interest.remove(feed)
            self._touched.pop(feed, None)
        if not self.feeds:
            self._store.unpin(self._pinned)
            self._ready.clear()
            self._recent.clear()
            self._kept.clear()
            self._has_mark, self._kept_bytes = False, 0

    def take(self) -> Watch | None:
        """The next watch that is ready; None: there is none."""
        ready = self._ready
        while ready:
            watch = ready.popleft()
            if isinstance(watch, int):
                self._has_mark = False
                self._pin(watch)
                self._mark()
            elif watch.feed is not None:
                return watch
        return None

    def _mark(self) -> None:
        """When everybody who is ready now had a turn, what was applied up to now may be removed."""
        if not self._has_mark and self._pinned < self.revision:
            self._has_mark = True
            self._ready.append(self.revision)

    def _pin(self, revision: int) -> None:
        self._store.pin(revision)
        self._store.unpin(self._pinned)
        self._pinned = revision

    @property
    def has_ready(self) -> bool:
        """Whether `take` has something to do."""
        return bool(self._ready)

    def put_back(self, watch: Watch) -> None:
        """It was taken from the queue, or is new, and shall be served when there is something for it."""
        if watch.feed is None:
            return
        if watch.next_revision <= self.revision:
            self._ready.append(watch)
        else:
            watch.feed.idle[watch] = None

    def progress(self, watch: Watch) -> int:
        """Its reader has got every event up to this revision."""
        heard, feed = watch.next_revision - 1, watch.feed
        if feed is None or watch not in feed.idle:
            return heard
        return max(heard, self._touched.get(feed, self.revision))  # it may be about to be told of something

    # -- what was applied ------------------------------------------------------------------------------------------

    def advance(self, most: int = SLICE_CHANGES) -> bool:
        """Look at the next changes that were applied; whether that were all."""
        store = self._store
        if not self.feeds or self.revision == store.revision:
            return True
        changes, is_all = store.records.following(self._seen, end_of(store.revision), most)
        for identity, record in changes:
            for feed in self._interest.in_key(key_of(record)):
                if feed.selection.has_kind(identity):
                    feed.add(identity)
                    self._touched.setdefault(feed, self.revision)
                    self._recent.append(feed)
        self._seen = end_of(store.revision) if is_all else changes[-1][0]
        self.revision = store.revision if is_all else revision_of(self._seen) - 1  # there may be more of the last one
        self._tell()
        self._mark()
        while len(self._recent) > self.recent_changes:
            self._recent.popleft().forget_oldest()
        return self.revision == store.revision

    def _tell(self) -> None:
        for feed in [feed for feed in self._touched if feed.newest <= self.revision]:
            heard = self._touched.pop(feed)
            for watch in feed.idle:  # whatever is compacted up to there, they have heard of it
                watch.next_revision = max(watch.next_revision, heard + 1)
            self._ready.extend(feed.idle)
            feed.idle.clear()

    # -- reading ---------------------------------------------------------------------------------------------------

    def read(self, watch: Watch) -> EventBatch | None:
        """What the watch gets next. None: nothing now; it is in the queue again, or will be when there is something.

        When its past is compacted, the watch is closed, and the batch says so.
        """
        feed, needed = watch.feed, watch.next_revision
        if feed is None:
            return None
        batch = feed.latest
        if batch is None or not batch.lowest <= needed <= batch.first or batch.last < self.revision:
            if needed > self.revision:
                feed.idle[watch] = None
                return None
            batch = self._find(feed, needed)
            if batch is None:
                self._ready.append(watch)
                return None
        if batch.compacted:
            self.close(watch)
            return batch
        watch.next_revision = batch.last + 1
        self.put_back(watch)
        return batch if batch.parts else None

    def _find(self, feed: Feed, needed: int) -> EventBatch | None:
        """The batch that a watch of the feed gets which needs this revision; None: it takes more slices."""
        after = end_of(needed - 1)
        lowest = first = needed
        if feed.knows(after):
            following = feed.following(after, end_of(self.revision), 1)
            if not following:
                return EventBatch(needed, self.revision, [])
            first, lowest = revision_of(following[0]), feed.before(following[0]) + 1
        batch = self._kept.get((feed, first))
        if batch is None or not (batch.is_full or batch.last >= self.revision):
            batch = self._go_on(feed, first)
            if batch is not None and not batch.compacted:
                batch.lowest = lowest
                self._keep(feed, batch)
        return batch

    def _go_on(self, feed: Feed, first: int) -> EventBatch | None:
        """A slice of the work on a batch, which is returned if it is done with that."""
        work = feed.work.get(first)
        if work is None:
            work = feed.work[first] = self._collect(feed, first)
        left = SLICE_CHANGES
        try:
            while left > 0:
                left -= next(work)
        except StopIteration as done:
            del feed.work[first]
            batch: EventBatch = done.value
            return batch
        return None

    def _keep(self, feed: Feed, batch: EventBatch) -> None:
        """For the other watches of the feed."""
        if batch.last >= self.revision:
            feed.latest = batch
        kept, key = self._kept, (feed, batch.first)
        if key in kept:
            self._kept_bytes -= kept.pop(key).size_bytes
        kept[key] = batch
        self._kept_bytes += batch.size_bytes
        while self._kept_bytes > self.kept_bytes and len(kept) > 1:
            self._kept_bytes -= kept.pop(next(iter(kept))).size_bytes

    def _collect(self, feed: Feed, first: int) -> Work[EventBatch]:
        """All events from a revision on, up to the present one or until there are enough for a batch."""
        store, last = self._store, self.revision
        after, before = end_of(first - 1), end_of(last)
        parts: list[bytes] = []
        events: list[bytes] = []
        size = part_size = 0
        revision = b""
        is_all = False
        while not is_all:
            if after < end_of(min(self._pinned, max(1, store.compact_revision) - 1)):
                return EventBatch(first, last, [], compacted=store.compact_revision)
            changes, is_all, after = self._changes(feed, after, before)
            for identity, record in changes:
                if size >= self.batch_bytes and not identity.startswith(revision):
                    last, is_all = revision_of(identity) - 1, True
                    break
                revision = identity[:8]
                event = self._event(feed.selection, identity, record)
                events.append(event)
                size += len(event)
                part_size += len(event)
                if part_size >= self.part_bytes:
                    parts.append(b"".join(events))
                    events, part_size = [], 0
            if not is_all:
                yield CHUNK_CHANGES
        if events:
            parts.append(b"".join(events))
        return EventBatch(first, last, parts, is_full=size >= self.batch_bytes)

    def _changes(self, feed: Feed, after: bytes, before: bytes) -> tuple[list[tuple[bytes, bytes]], bool, bytes]:
        """Some of the next changes for a feed, whether that are all, and the id behind which to go on."""
        records, selection = self._store.records, feed.selection
        if feed.knows(after):
            ids = feed.following(after, before, CHUNK_CHANGES)
            known = [(identity, records.get(identity)) for identity in ids]
            return known, len(ids) < CHUNK_CHANGES, ids[-1] if ids else after
        if selection.end is None and len(self._store.index.history.get(selection.key) or b"") <= _SHORT_HISTORY_BYTES:
            ids = [identity for identity in self._store.index.ids(selection.key) if after < identity < before]
            known = [(identity, records.get(identity)) for identity in ids if selection.has_kind(identity)]
            return known, True, before
        changes, is_all = records.following(after, before, CHUNK_CHANGES)
        if changes:
            after = changes[-1][0]
        wanted = [
            (identity, record)
            for identity, record in changes
            if selection.has_key(key_of(record)) and selection.has_kind(identity)
        ]
        return wanted, is_all, after

    def _event(self, selection: Selection, identity: bytes, record: bytes) -> bytes:
        previous = None
        if selection.prev_kv and (is_tombstone(identity) or not creates(record)):
            store, before = self._store, revision_of(identity) - 1
            if before >= store.compact_revision:
                past = store.index.at(key_of(record), bound(before))
                previous = None if past is None else store.records.get(past)
        return encode_event(identity, record, previous)
