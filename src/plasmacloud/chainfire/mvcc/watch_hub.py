"""The registry of watches and the source of their events. It is pure: no clock, event loop or connections.

Readers *pull*. A watch is little more than the next revision it needs. Nothing is queued for it, so a slow or stalled
reader costs no more than an idle one, and writers never wait for it.

`advance` scans newly applied changes once for all watches and marks the affected ones ready. `read` returns a watch's
next `EventBatch`: whole revisions, without gaps or duplicates. Recent changes are tracked by ID, and events encoded for
one watch are reused for all watches with the same selection. Older changes are read from the record store in slices; a
lagging reader gets larger batches and so catches up.

A watch is *idle* (up to date), *ready* (in a FIFO queue), or held by the caller that took it from the queue. The caller
returns it with `read`, or with `put_back` if its client cannot accept more.

Compaction cancels watches that lag behind it, but never one that has kept up: recently applied changes are not removed
until every idle watch has had a turn to read them.
"""

from collections import deque
from collections.abc import Callable
from typing import TYPE_CHECKING

from plasmacloud.chainfire.mvcc.events import Selection, creates, encode_event, key_of
from plasmacloud.chainfire.mvcc.feed import EventBatch, Feed, revision_of
from plasmacloud.chainfire.mvcc.key_index import bound
from plasmacloud.chainfire.mvcc.records import RECORD_ID_BYTES, end_of, is_tombstone
from plasmacloud.chainfire.mvcc.slices import Work
from plasmacloud.chainfire.mvcc.watch_index import WatchIndex

if TYPE_CHECKING:
    from plasmacloud.chainfire.mvcc.store import MvccStore

_FIRST_CHANGE = 2  # the empty store has revision 1

SLICE_CHANGES = 256
"""The number of changes scanned per slice: a quarter of a millisecond."""
CHUNK_CHANGES = 16
"""The number of records read at a time; each may be a megabyte."""
_SHORT_HISTORY_BYTES = 32 * RECORD_ID_BYTES


class Watch:
    """A reader's position in the history of a selection. ``next_revision`` is the first revision it lacks."""

    __slots__ = ("feed", "next_revision", "selection")

    def __init__(self, selection: Selection, start_revision: int = 0) -> None:
        """Create a watch. A ``start_revision`` of 0 selects only future changes."""
        self.selection = selection
        self.next_revision = start_revision
        self.feed: Feed | None = None  # while it is open


def _no_op() -> None:
    """Do nothing; the default for `WatchHub.wake`."""


class WatchHub:
    """The watches of one store. ``revision`` is the last revision scanned for them."""

    batch_bytes = 32 * 1024
    """A batch ends at the first revision boundary after this size."""
    part_bytes = 1024 * 1024
    """A revision larger than this is split into parts."""
    recent_changes = 50_000
    """The number of change IDs kept across all feeds: a few megabytes."""
    kept_bytes = 16 * 1024 * 1024
    """The size limit of the cache of encoded events."""

    def __init__(self, store: "MvccStore") -> None:
        self.revision = 0
        self.wake: Callable[[], None] = _no_op
        """A callback for newly applied changes while watches exist. Its owner then calls `advance`."""
        self.feeds: dict[Selection, Feed] = {}
        self._store = store
        self._ready: deque[Watch | int] = deque()  # an int marks that all watches ready at that revision have run
        self._has_mark = False  # whether the queue holds such a mark
        self._pinned = 0  # changes after this revision are not removed
        self._interest: WatchIndex[Feed] = WatchIndex()
        self._seen = b""  # the id of the last change looked at
        # Feeds with changes that their watches have not been woken for, and the last revision before those changes.
        self._touched: dict[Feed, int] = {}
        self._recent: deque[Feed] = deque()  # the feed of each tracked change ID, oldest first
        self._kept: dict[tuple[Feed, int], EventBatch] = {}
        self._kept_bytes = 0

    # -- watches ---------------------------------------------------------------------------------------------------

    def open(self, watch: Watch) -> None:
        store, selection = self._store, watch.selection
        if not self.feeds:
            self.revision, self._seen = store.revision, end_of(store.revision)
            self._pinned = store.revision
            store.pin(self._pinned)
        feed = self.feeds.get(selection)
        if feed is None:
            feed = self.feeds[selection] = Feed(selection, revision_of(self._seen) + 1)
            self._interest.add(feed)
            self._touched[feed] = 0  # it missed the part of the next revision that was already scanned
        feed.watches += 1
        watch.feed = feed
        watch.next_revision = max(watch.next_revision, _FIRST_CHANGE) if watch.next_revision > 0 else store.revision + 1
        self.put_back(watch)

    def close(self, watch: Watch) -> None:
        """Stop serving a watch. Closing it again has no effect."""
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
        """Return the next ready watch, or None."""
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
        """Queue a mark that unpins the history up to now once all currently ready watches have had a turn."""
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
        """Schedule a new or taken watch to be served when it has events."""
        if watch.feed is None:
            return
        if watch.next_revision <= self.revision:
            self._ready.append(watch)
        else:
            watch.feed.idle[watch] = None

    def progress(self, watch: Watch) -> int:
        """Return the revision up to which the watch has received every event."""
        heard, feed = watch.next_revision - 1, watch.feed
        if feed is None or watch not in feed.idle:
            return heard
        return max(heard, self._touched.get(feed, self.revision))  # it may be about to be woken

    # -- what was applied ------------------------------------------------------------------------------------------

    def advance(self, most: int = SLICE_CHANGES) -> bool:
        """Scan the next applied changes and return whether none remain."""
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
        self.revision = store.revision if is_all else revision_of(self._seen) - 1  # it may have more changes
        self._wake_idle()
        self._mark()
        while len(self._recent) > self.recent_changes:
            self._recent.popleft().forget_oldest()
        return self.revision == store.revision

    def _wake_idle(self) -> None:
        for feed in [feed for feed in self._touched if feed.newest <= self.revision]:
            heard = self._touched.pop(feed)
            for watch in feed.idle:  # they have seen everything up to there, even if it is compacted
                watch.next_revision = max(watch.next_revision, heard + 1)
            self._ready.extend(feed.idle)
            feed.idle.clear()

    # -- reading ---------------------------------------------------------------------------------------------------

    def read(self, watch: Watch) -> EventBatch | None:
        """Return the watch's next batch, or None if there is none yet, and reschedule the watch.

        If the revision it needs has been compacted, the watch is closed and the batch reports that.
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
        """Return the feed's batch for the revision ``needed``, or None if building it takes more slices."""
        after = end_of(needed - 1)
        lowest = first = needed
        if feed.knows(after):
            following = feed.following(after, end_of(self.revision), 1)
            if not following:
                return EventBatch(needed, self.revision, [])
            first, lowest = revision_of(following[0]), feed.before(following[0]) + 1
        batch = self._kept.get((feed, first))
        if batch is None or not (batch.is_full or batch.last >= self.revision):
            batch = self._build_slice(feed, first)
            if batch is not None and not batch.compacted:
                batch.lowest = lowest
                self._keep(feed, batch)
        return batch

    def _build_slice(self, feed: Feed, first: int) -> EventBatch | None:
        """Run one slice of work on a batch and return the batch if it is complete."""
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
        """Cache a batch for the other watches of the feed."""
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
        """Collect events from revision ``first`` until the current revision or until the batch is full."""
        store, last = self._store, self.revision
        after, before = end_of(first - 1), end_of(last)
        if first == store.compact_revision and not store.records.has_revision(first):
            after = end_of(first)  # a recovery has skipped to this revision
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
        """Return a feed's next changes, whether none remain, and the ID after which to continue."""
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
