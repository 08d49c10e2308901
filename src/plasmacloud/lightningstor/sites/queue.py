"""Decides which entries of a bucket's outbox may be sent now. This module is pure.

Uploads start in the order of their changes, in separate lanes by size, so that small objects pass large ones.

A deletion waits for every earlier change, because a client that renames or repacks data deletes the old object only
after it has written the new one. The outbox keeps only a key's latest state, so that new object may itself have been
deleted before it was sent. Its data is then in whatever was written before the second deletion. Each deletion therefore
has a *span*, from the key's first unsent change to the deletion. Overlapping spans are merged, and their deletions are
released, in order, once no upload from before the end of the merged span remains.

That rule would deadlock if the oldest upload needs the space that the deletions free. No other upload starts while it
is refused for space. If the released deletions do not help, the oldest others are released early: one, two, four, ...
"""

import heapq
from collections import Counter, OrderedDict
from dataclasses import dataclass
from enum import Enum, auto
from itertools import islice
from typing import Final, NamedTuple

from sortedcontainers import SortedList

SMALL_BYTES: Final = 1 << 20
LONGEST_RETRY_S: Final = 60.0
_MEDIUM_BYTES: Final = 64 << 20


class Lane(Enum):
    """A class of changes with its own workers. Every change starts as ``SMALL``, until its object has been read."""

    SMALL = auto()
    MEDIUM = auto()
    LARGE = auto()
    DELETION = auto()


_WORKERS: Final = {Lane.SMALL: 8, Lane.MEDIUM: 8, Lane.LARGE: 4, Lane.DELETION: 16}


def upload_lane(size: int) -> Lane:
    return Lane.SMALL if size <= SMALL_BYTES else Lane.MEDIUM if size <= _MEDIUM_BYTES else Lane.LARGE


@dataclass(slots=True)
class QueuedKey:
    """A key's unsent changes, from ``first_revision`` at ``since_ms`` to ``last_revision``."""

    key: str
    first_revision: int
    last_revision: int
    since_ms: int
    lane: Lane = Lane.SMALL
    failures: int = 0
    retry_at_s: float = 0.0


class _Span(NamedTuple):
    first_revision: int
    last_revision: int


class ReplicationQueue:
    """The unsent changes of one bucket. Each result of `take` goes to `finish`, `move`, `retry` or `make_space`."""

    def __init__(self) -> None:
        self._entries: dict[str, QueuedKey] = {}
        self._taken: dict[str, QueuedKey | None] = {}  # with the changes that arrived meanwhile
        self._busy = Counter[Lane]()
        self._ready = {lane: OrderedDict[str, QueuedKey]() for lane in Lane if lane is not Lane.DELETION}
        self._ages = SortedList()
        self._uploads = SortedList()  # first revisions, including those of keys that have not been read yet
        self._deletions = SortedList()  # pairs of last revision and key
        self._delayed = SortedList()  # pairs of retry time and key
        self._spans: list[_Span] = []
        self._merged_revision = self._due_revision = self._released_revision = 0
        self._starved: QueuedKey | None = None  # the oldest upload, if it was refused for space
        self._early_count, self._early_at_s = 1, 0.0

    def __contains__(self, key: str) -> bool:
        return key in self._entries

    @property
    def oldest_ms(self) -> int:
        """The time of the oldest unsent change, or 0 if there is none."""
        return int(self._ages[0]) if self._ages else 0

    @property
    def deletions(self) -> int:
        return len(self._deletions)

    def add(self, change: QueuedKey) -> None:
        """Queue a change. Changes must be added in the order of their first revisions."""
        if change.key in self._taken:
            self._taken[change.key] = _combine(self._taken[change.key], change)
        elif (earlier := self._entries.get(change.key)) is None:
            self._insert(change)
        elif earlier.lane is Lane.DELETION or earlier.retry_at_s:
            self._remove(earlier)
            self._insert(_combine(earlier, change))
        else:  # A key that changes all the time keeps its place.
            earlier.last_revision = change.last_revision

    def take(self, now_s: float) -> list[QueuedKey]:
        """Return the keys to work on now."""
        while self._delayed and self._delayed[0][0] <= now_s:
            self._remove(entry := self._entries[self._delayed[0][1]])
            entry.retry_at_s = 0.0
            self._insert(entry)
        chosen, starved = self._next_deletions(), self._starved_key()
        for lane, ready in self._ready.items():
            keys = ready if starved is None else ready.keys() & {starved}
            chosen += [ready.pop(key) for key in list(islice(keys, _WORKERS[lane] - self._busy[lane]))]
        for entry in chosen:
            self._taken[entry.key] = None
            self._busy[entry.lane] += 1
        return chosen

    def finish(self, entry: QueuedKey) -> None:
        """Record that the changes up to the entry's last revision need no more work."""
        if (later := self._give_back(entry)) is not None:
            self._insert(later)

    def move(self, entry: QueuedKey, lane: Lane) -> None:
        """Put a key into the lane that its state at its last revision belongs to."""
        if (later := self._give_back(entry)) is not None:
            entry, lane = _combine(entry, later), Lane.SMALL if lane is Lane.DELETION else lane
        if lane is Lane.DELETION:
            heapq.heappush(self._spans, _Span(entry.first_revision, entry.last_revision))
        entry.lane = lane
        self._insert(entry)

    def retry(self, entry: QueuedKey, at_s: float) -> None:
        """Offer a key again at a later time, or as soon as it changes."""
        later = self._give_back(entry)
        entry.retry_at_s = at_s
        if self._starved is not None and self._starved.key == entry.key:
            self._starved = None
        self._insert(entry if later is None else _combine(entry, later))

    def can_make_space(self, entry: QueuedKey) -> bool:
        """Return whether an entry is the oldest upload, and there are deletions that the destination may accept."""
        is_oldest = entry.lane is not Lane.DELETION and entry.first_revision == self._uploads[0]
        return is_oldest and bool(self._deletions) and not self._entries[self._deletions[0][1]].failures

    def make_space(self, entry: QueuedKey, now_s: float, returns_s: float) -> None:
        """Retry an upload that `can_make_space`. A deletion takes up to ``returns_s`` to free its space."""
        if self._starved_key() is None or self._deletions[0][0] <= self._released_revision:
            self._early_at_s = now_s + returns_s
        elif now_s >= self._early_at_s:
            self._released_revision = self._deletions[min(self._early_count, len(self._deletions)) - 1][0]
            self._early_count, self._early_at_s = 2 * self._early_count, now_s + returns_s
        self.retry(entry, now_s + min(returns_s, LONGEST_RETRY_S))
        self._starved = entry

    def is_early(self, entry: QueuedKey) -> bool:
        """Return whether an entry is a deletion that only `make_space` has released."""
        return entry.lane is Lane.DELETION and entry.last_revision > self._due_revision

    def _starved_key(self) -> str | None:
        if self._starved is None or (entry := self._entries.get(self._starved.key)) is None:
            return None
        is_same_change = entry.first_revision == self._starved.first_revision
        return entry.key if is_same_change and self.can_make_space(entry) else None

    def _next_deletions(self) -> list[QueuedKey]:
        """Return the oldest deletions if they are released. Those of one transaction have no order."""
        self._release_deletions()
        if not self._deletions or (revision := self._deletions[0][0]) > self._released_revision:
            return []
        oldest = (self._entries[key] for _, key in self._deletions.irange(maximum=(revision + 1,)))
        idle = (entry for entry in oldest if entry.key not in self._taken and not entry.retry_at_s)
        return list(islice(idle, _WORKERS[Lane.DELETION] - self._busy[Lane.DELETION]))

    def _release_deletions(self) -> None:
        unread = [later.first_revision for later in self._taken.values() if later is not None]
        first_upload = min([*self._uploads[:1], *unread], default=None)
        while True:
            while self._spans and self._spans[0].first_revision <= self._merged_revision:
                self._merged_revision = max(self._merged_revision, heapq.heappop(self._spans).last_revision)
            if first_upload is not None and first_upload <= self._merged_revision:
                return
            self._due_revision = self._merged_revision
            self._released_revision = max(self._released_revision, self._merged_revision)
            if not self._spans:
                self._early_count = 1
                return
            self._merged_revision = self._spans[0].first_revision

    def _give_back(self, entry: QueuedKey) -> QueuedKey | None:
        self._busy[entry.lane] -= 1
        self._remove(entry)
        return self._taken.pop(entry.key)

    def _insert(self, entry: QueuedKey) -> None:
        self._entries[entry.key] = entry
        self._ages.add(entry.since_ms)
        if entry.lane is Lane.DELETION:
            self._deletions.add((entry.last_revision, entry.key))
        else:
            self._uploads.add(entry.first_revision)
        if entry.retry_at_s:
            self._delayed.add((entry.retry_at_s, entry.key))
        elif entry.lane is not Lane.DELETION:
            self._ready[entry.lane][entry.key] = entry

    def _remove(self, entry: QueuedKey) -> None:
        """Remove an entry that is taken, delayed or a deletion."""
        del self._entries[entry.key]
        self._ages.remove(entry.since_ms)
        self._delayed.discard((entry.retry_at_s, entry.key))
        if entry.lane is Lane.DELETION:
            self._deletions.remove((entry.last_revision, entry.key))
        else:
            self._uploads.remove(entry.first_revision)


def _combine(earlier: QueuedKey | None, later: QueuedKey) -> QueuedKey:
    if earlier is None:
        return later
    return QueuedKey(later.key, earlier.first_revision, later.last_revision, min(earlier.since_ms, later.since_ms))
