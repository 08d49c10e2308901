"""Incremental removal of compacted history.

Once a compaction is applied, every member refuses reads before its revision; that is its only visible effect. Removing
the records may take long, so each member does it in steps between other work, at its own pace. After a restart the
removal starts again from the first key, which is safe because it is idempotent.
"""

from plasmacloud.chainfire.mvcc.key_index import KeyIndex, bound, take
from plasmacloud.chainfire.mvcc.records import Records

SLICE_KEYS = 2000  # about 1 ms of work
_CHUNK_KEYS = 128
_DROP_COST = 8  # dropping a record costs this many of the budget


class Compaction:
    """The removal of what a compaction at ``revision`` made unreachable."""

    __slots__ = ("_after", "_index", "_limit", "_living", "_records", "_revived", "revision")

    def __init__(self, revision: int, index: KeyIndex, records: Records) -> None:
        self.revision = revision
        self._index = index
        self._records = records
        self._limit = bound(revision - 1)  # watches may begin at the revision itself: its changes stay, also deletions
        self._living = True  # first the living keys, then the dead ones
        self._after: bytes | None = None
        self._revived: list[bytes] = []

    def revived(self, key: bytes) -> None:
        """Note that a deleted key was put again. It moves between the two key lists, so the scan could miss it."""
        self._revived.append(key)

    def step(self, budget: int = SLICE_KEYS) -> bool:
        """Process about ``budget`` more keys and return whether the removal is complete."""
        while budget > 0:
            walk = self._index.living if self._living else self._index.deleted
            wanted = min(_CHUNK_KEYS, budget)
            keys = take(walk(b"", b"", after=self._after), wanted)
            budget -= len(keys) + _DROP_COST * self._forget(keys)
            if len(keys) == wanted:
                self._after = keys[-1]
            elif self._living:
                self._living, self._after = False, None
            else:
                self._forget(self._revived)
                return True
        return False

    def _forget(self, keys: list[bytes]) -> int:
        history = self._index.history
        dropped = 0
        for key in keys:
            if key in history:
                ids = self._index.compact(key, self._limit)
                self._records.drop(ids)
                dropped += 1 + len(ids)
        return dropped
