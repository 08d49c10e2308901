"""State shared by all watches with the same selection: the IDs of recent changes, and encoded events."""

import struct
from bisect import bisect_right
from typing import TYPE_CHECKING

from plasmacloud.chainfire.mvcc.events import Selection
from plasmacloud.chainfire.mvcc.records import end_of
from plasmacloud.chainfire.mvcc.slices import Work

if TYPE_CHECKING:
    from plasmacloud.chainfire.mvcc.watch_hub import Watch

_MAIN = struct.Struct(">Q")
_TIDY = 256


def revision_of(identity: bytes) -> int:
    revision: int = _MAIN.unpack_from(identity)[0]
    return revision


class EventBatch:
    """All events of a selection from revision ``first`` to ``last``. There are none from ``lowest`` up to ``first``.

    ``parts`` are the events in order, encoded as ``WatchResponse.events``; only a very large revision needs several. A
    nonzero ``compacted`` means that there are no events because the history was compacted at that revision.
    """

    __slots__ = ("compacted", "first", "is_full", "last", "lowest", "message", "parts", "size_bytes")

    def __init__(self, first: int, last: int, parts: list[bytes], *, is_full: bool = False, compacted: int = 0) -> None:
        self.lowest = self.first = first
        self.last = last
        self.parts = parts
        self.size_bytes = sum(map(len, parts))
        self.is_full = is_full
        self.compacted = compacted
        self.message: tuple[int, bytes] | None = None
        """The sender's cache: a watch ID and the message that was last encoded for it."""


class Feed:
    """The shared state of the watches with one selection. ``idle`` holds the watches that are up to date."""

    __slots__ = ("_begin", "_floor", "_recent", "idle", "latest", "selection", "watches", "work")

    def __init__(self, selection: Selection, begin: int) -> None:
        """Create a feed that receives all changes from revision ``begin`` on."""
        self.selection = selection
        self.watches = 0
        self.idle: dict[Watch, None] = {}
        self.latest: EventBatch | None = None
        self.work: dict[int, Work[EventBatch]] = {}
        """Batches under construction, by their first revision."""
        self._recent: list[bytes] = []  # ids of the latest changes, ascending
        self._begin = 0  # index of the first valid entry
        self._floor = end_of(begin - 1)

    def add(self, identity: bytes) -> None:
        """Record a change to a selected key."""
        self._recent.append(identity)

    def forget_oldest(self) -> None:
        """Evict the oldest change ID to bound memory. That change is then read from the record store."""
        self._floor = end_of(revision_of(self._recent[self._begin]))
        self._begin += 1
        if self._begin >= _TIDY and self._begin * 2 > len(self._recent):
            del self._recent[: self._begin]
            self._begin = 0

    @property
    def newest(self) -> int:
        """The revision of the latest change."""
        return revision_of(self._recent[-1] if self._recent else self._floor)

    def knows(self, after: bytes) -> bool:
        """Return whether the feed has all changes after this ID."""
        return after >= self._floor

    def following(self, after: bytes, before: bytes, most: int) -> list[bytes]:
        """Return the IDs of the next changes, with ``after`` < ID < ``before``."""
        recent = self._recent
        place = bisect_right(recent, after, self._begin)
        return recent[place : min(place + most, bisect_right(recent, before, place))]

    def before(self, identity: bytes) -> int:
        """Return a revision after which the feed has no change earlier than this one."""
        place = bisect_right(self._recent, identity, self._begin) - 1
        return revision_of(self._recent[place - 1] if place > self._begin else self._floor)
