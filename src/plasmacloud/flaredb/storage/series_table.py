"""The series of a region by ID, and label matching over them. IDs are never reused.

There is no index to maintain: the first query that uses a label builds a column for it. A matcher is evaluated once per
distinct value, and the result is then looked up for all series at once.
"""

import threading
from collections.abc import Iterable, Sequence
from typing import Final, NamedTuple

import numpy as np

from plasmacloud.flaredb.labels import LABEL_NAMES, LabelMatcher, slot_of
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
            self.columns = self.columns.after_removal(self.keys, len(numbers), len(self.ids))
            self.changes += 1

    def count(self, first: int, end: int, active_ms: int = 0) -> int:
        """Return the number of series in a range of slots that have a sample at or after ``active_ms``."""
        return int(np.count_nonzero((self.slots >= first) & (self.slots < end) & (self.newest >= active_ms)))


class _Column(NamedTuple):
    """A label's values with their codes, the code of each series, and the highest series ID of each code."""

    values: dict[bytes, int]
    codes: Array
    latest: Array


class LabelColumns:
    """A thread-safe cache of dictionary-encoded label columns."""

    def __init__(self, keys: list[bytes]) -> None:
        self.keys = keys
        self._columns: dict[str | None, _Column] = {}  # None has the label names
        self._matches: dict[tuple[str, str], Array] = {}
        self._lock = threading.Lock()
        self._removed = 0  # the series that are gone, but whose values may still be in the columns

    def after_removal(self, keys: list[bytes], removed: int, remaining: int) -> "LabelColumns":
        """Return the cache for a list of keys in which some series are blank. It never waits for a query.

        The columns are kept until the removed series outnumber the others.
        """
        after = LabelColumns(keys)
        if self._removed + removed <= remaining and self._lock.acquire(blocking=False):
            try:
                after._columns = {name: it._replace(values=it.values.copy()) for name, it in self._columns.items()}
                after._matches, after._removed = self._matches.copy(), self._removed + removed
            finally:
                self._lock.release()
        return after

    def codes(self, name: str, size: int) -> tuple[Array, Array]:
        """Return a label's code for the first ``size`` series, and each code's highest ID, which may be beyond them."""
        with self._lock:
            return self._column(None if name == LABEL_NAMES else name, size)[1:]

    def match(self, selectors: Iterable[Sequence[LabelMatcher]], size: int) -> Array:
        """Return, for each of the first ``size`` series, whether it satisfies all matchers of any selector."""
        found = np.zeros(size, bool)
        with self._lock:
            for matchers in selectors:
                fits = np.ones(size, bool)
                for name, op, value in matchers:
                    values, codes, _ = self._column(name, size)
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

    def _column(self, name: str | None, size: int) -> _Column:
        values, codes, latest = self._columns.pop(name, None) or ({}, np.empty(0, np.int32), np.empty(0, np.int32))
        if (known := len(codes)) < size:
            texts = _values_of(name, self.keys[known:size])
            new = np.array([values.setdefault(each, len(values)) for each in texts], np.int32)
            codes, latest = np.concatenate([codes, new]), np.pad(latest, (0, len(values) - len(latest)))
            np.maximum.at(latest, new, np.arange(known, size, dtype=np.int32))
        self._columns[name] = _Column(values, codes, latest)
        if len(self._columns) > _COLUMNS:
            del self._columns[next(iter(self._columns))]
        return _Column(values, codes[:size], latest)


def _values_of(name: str | None, keys: list[bytes]) -> Iterable[bytes]:
    if name is None:
        return (b"\xfd".join(key.replace(b"\xff", b"\xfd").split(b"\xfd")[1::2]) for key in keys)
    mark = b"\xfd%b\xff" % name.encode()
    return (key.partition(mark)[2].partition(b"\xfd")[0] for key in keys)
