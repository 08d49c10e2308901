"""A set of key ranges: the keys that a user may read or write."""

from bisect import bisect_right
from collections.abc import Iterable


class KeyRanges:
    """A set of keys, built from (first key, end) ranges. Overlapping and adjacent ranges are merged.

    As in the key index, the end ``None`` means "this key only" and ``b""`` means "up to the last key".
    """

    __slots__ = ("_ends", "_starts")

    def __init__(self, ranges: Iterable[tuple[bytes, bytes | None]] = ()) -> None:
        self._starts: list[bytes] = []
        self._ends: list[bytes] = []
        for start, end in sorted((key, key + b"\0" if end is None else end) for key, end in ranges if key):
            if end and end <= start:
                continue
            if self._ends and (not self._ends[-1] or start <= self._ends[-1]):
                if self._ends[-1] and (not end or end > self._ends[-1]):
                    self._ends[-1] = end
            else:
                self._starts.append(start)
                self._ends.append(end)

    def has(self, key: bytes) -> bool:
        at = bisect_right(self._starts, key) - 1
        return at >= 0 and (not self._ends[at] or key < self._ends[at])

    def covers(self, key: bytes, end: bytes | None) -> bool:
        """Return whether the whole range is in the set. An inverted range counts as its first key, as in etcd."""
        at = bisect_right(self._starts, key) - 1
        if at < 0:
            return False
        behind = self._ends[at]
        if not behind:
            return True
        return key < behind and (end is None or b"" < end <= behind)
