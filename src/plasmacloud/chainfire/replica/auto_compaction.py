"""Automatic compaction, which limits the history to a number of bytes.

Overwriting a few keys forever creates an unbounded history. By default etcd keeps it until the quota is exhausted and
then refuses writes. Here the leader compacts everything older than the last ``limit_bytes`` of changes, as if a client
had asked. The limit is in bytes rather than revisions or hours because its purpose is to bound memory and disk. Clients
that compact more often than that never notice.

Every member counts what it applies, so a new leader knows as much as the old one. The count restarts with the member,
so the history may reach twice the limit once after a restart. This module is pure.
"""

from collections import deque

_MARKS = 16  # samples kept within the limit; sets the granularity of compaction
RECORD_BYTES = 100
"""The overhead of a record: its index entry, its ID and its share of a disk page."""


class HistoryLimit:
    """A member's tracker of the history size. A ``limit_bytes`` of 0 keeps everything."""

    def __init__(self, limit_bytes: int) -> None:
        self._limit = limit_bytes
        self._marks: deque[tuple[int, int]] = deque()  # (bytes written, revision then), the oldest first

    def compaction_target(self, written: int, revision: int) -> int:
        """Return the revision to compact at, or 0 for none. Call this frequently.

        ``written`` is the total size of the changes applied so far, and ``revision`` is the current revision.
        """
        if not self._limit:
            return 0
        marks = self._marks
        assert not marks or (written, revision) >= marks[-1]
        if not marks or written - marks[-1][0] >= self._limit // _MARKS:
            marks.append((written, revision))
        while len(marks) > 1 and marks[1][0] <= written - self._limit:
            marks.popleft()
        oldest, then = marks[0]
        return then if written - oldest >= self._limit else 0
