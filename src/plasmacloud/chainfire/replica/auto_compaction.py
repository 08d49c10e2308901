"""Automatic compaction, which limits the history to a number of bytes, and optionally by age or revisions.

Overwriting a few keys forever creates an unbounded history. By default etcd keeps it until the quota is exhausted and
then refuses writes. Here the leader compacts everything older than the last ``limit_bytes`` of changes, as if a client
had asked. The limit is in bytes rather than revisions or hours because its purpose is to bound memory and disk. Clients
that compact more often than that never notice.

Every member counts what it has loaded from disk and what it has applied since, so neither an election nor a restart
postpones a compaction. This module is pure.
"""

from collections import deque
from collections.abc import Iterable
from typing import NamedTuple

_MARKS = 16  # samples kept within the limit; sets the granularity of compaction
_STEPS = 10  # compactions per retention period
_LONGEST_STEP_S = 3600.0
_REVISIONS_EVERY_S = 300.0  # as in etcd


class HistoryLimit:
    """A member's tracker of the history size. A ``limit_bytes`` of 0 keeps everything."""

    def __init__(self, limit_bytes: int, marks: Iterable[tuple[int, int]] = ()) -> None:
        self._limit = limit_bytes
        self._marks = deque(marks)  # (bytes written, revision then), the oldest first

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


class Retention(NamedTuple):
    """How much history to keep: the changes of the last ``seconds``, or the last ``revisions``. 0 means no limit."""

    seconds: float = 0.0
    revisions: int = 0


class HistoryRetention:
    """A member's tracker for a `Retention`.

    It keeps its samples of (running time, revision) in ``marks``, which the caller saves. After a restart, the running
    time continues from the last sample, so no wall clock can cause an early compaction.
    """

    def __init__(self, retention: Retention, marks: list[tuple[float, int]] | None = None) -> None:
        self._retention = retention
        self._step_s = min(retention.seconds / _STEPS, _LONGEST_STEP_S) or _REVISIONS_EVERY_S
        self._marks = marks if marks is not None and retention.seconds else []
        self._origin_s: float | None = None
        self._target = 0

    def compaction_target(self, now: float, revision: int) -> int:
        """Return the revision to compact at, or 0 for none. Call this frequently, with monotonic seconds."""
        marks, (seconds, revisions) = self._marks, self._retention
        if self._origin_s is None:
            self._origin_s = now - (marks[-1][0] if marks else 0.0)
        now -= self._origin_s
        if not marks or now - marks[-1][0] >= self._step_s:
            if revisions and marks:
                self._target = max(0, revision - revisions)
            marks.append((now, revision))
        while len(marks) > 1 and now - marks[0][0] >= seconds:
            _, then = marks.pop(0)
            if seconds:
                self._target = then
        return self._target
