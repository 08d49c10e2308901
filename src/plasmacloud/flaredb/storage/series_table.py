"""The series of a region by ID, and label matching over them. IDs are never reused.

There is no index to maintain: the first query that uses a label builds a column for it. A matcher is evaluated once per
distinct value, and the result is then looked up for all series at once.
"""

import threading
from collections.abc import Iterable, Sequence
from typing import Final

import numpy as np

from plasmacloud.flaredb.labels import LabelMatcher, slot_of
from plasmacloud.flaredb.patterns import compile_regex
from plasmacloud.flaredb.storage.native import Array

GONE: Final = -1
_COLUMNS: Final = 64
_PATTERNS: Final = 256


class SeriesTable:
    """The table of a region's series.

    ``newest`` holds each ID's last timestamp, or `GONE`; like ``slots``, it has spare capacity. ``changes`` counts the
    changes to ``keys``. That list is only appended to or replaced, so other threads may read it.
    """

    def __init__(self, keys: list[bytes], newest: Array) -> None:
        self.keys = keys
        self.ids = {key: number for number, key in enumerate(keys) if key}
        self.newest = newest.copy()
        self.slots = np.array([slot_of(key) if key else GONE for key in keys], np.int32)
        self.columns = LabelColumns(keys)
        self.changes = 0

    def add(self, key: bytes, at_ms: int) -> int:
        number = self.ids[key] = len(self.keys)
        if number == len(self.slots):
            self.newest, self.slots = (
                np.pad(each, (0, number + 64), constant_values=GONE) for each in (self.newest, self.slots)
            )
        self.keys.append(key)
        self.newest[number], self.slots[number] = at_ms, slot_of(key)
        self.changes += 1
        return number

    def remove(self, numbers: Array) -> None:
        """Remove series by ID. They must exist."""
        if len(numbers):
            self.keys = self.keys.copy()
            for number in numbers.tolist():
                del self.ids[self.keys[number]]
                self.keys[number] = b""
            self.newest[numbers] = self.slots[numbers] = GONE
            self.columns = LabelColumns(self.keys)
            self.changes += 1

    def count(self, first: int, end: int, active_ms: int = 0) -> int:
        """Return the number of series in a range of slots that have a sample at or after ``active_ms``."""
        return int(np.count_nonzero((self.slots >= first) & (self.slots < end) & (self.newest >= active_ms)))


class LabelColumns:
    """A thread-safe cache of dictionary-encoded label columns."""

    def __init__(self, keys: list[bytes]) -> None:
        self.keys = keys
        self._columns: dict[str, tuple[dict[bytes, int], Array]] = {}
        self._matches: dict[tuple[str, str], Array] = {}
        self._lock = threading.Lock()

    def match(self, selectors: Iterable[Sequence[LabelMatcher]], size: int) -> Array:
        """Return, for each of the first ``size`` series, whether it satisfies all matchers of any selector."""
        found = np.zeros(size, bool)
        with self._lock:
            for matchers in selectors:
                fits = np.ones(size, bool)
                for name, op, value in matchers:
                    values, codes = self._column(name, size)
                    same = (
                        self._matching(name, value, values)[codes]
                        if "~" in op
                        else codes == values.get(value.encode(), -1)
                    )
                    fits &= ~same if "!" in op else same
                found |= fits
        return found

    def _matching(self, name: str, pattern: str, values: dict[bytes, int]) -> Array:
        """Return which values match. A label's values are always numbered in the same order, so results stay valid."""
        found = self._matches.pop((name, pattern), np.empty(0, bool))
        if len(found) < len(values):
            match = compile_regex(pattern).fullmatch
            found = np.append(found, [match(each) is not None for each in [*values][len(found) :]])
        self._matches[name, pattern] = found
        if len(self._matches) > _PATTERNS:
            del self._matches[next(iter(self._matches))]
        return found

    def _column(self, name: str, size: int) -> tuple[dict[bytes, int], Array]:
        values, codes = self._columns.pop(name, ({}, np.empty(0, np.int32)))
        if len(codes) < size:
            mark = b"\xfd%b\xff" % name.encode()
            texts = (key.partition(mark)[2].partition(b"\xfd")[0] for key in self.keys[len(codes) : size])
            codes = np.concatenate(
                [codes, np.array([values.setdefault(each, len(values)) for each in texts], np.int32)]
            )
        self._columns[name] = values, codes
        if len(self._columns) > _COLUMNS:
            del self._columns[next(iter(self._columns))]
        return values, codes[:size]
