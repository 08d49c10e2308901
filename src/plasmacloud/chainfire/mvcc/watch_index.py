"""An index from a key to the watch selections that contain it.

Almost all watches are on single keys or prefixes. Both are looked up in dictionaries, prefixes once for each distinct
length, so ten thousand watches cost a change no more than ten. Other ranges are compared one by one.
"""

from typing import Generic, Protocol, TypeVar

from plasmacloud.base.keys import TO_THE_END, prefix_end
from plasmacloud.chainfire.mvcc.events import Selection


class HasSelection(Protocol):
    """An object with a watch selection."""

    @property
    def selection(self) -> Selection: ...


T = TypeVar("T", bound=HasSelection)


class WatchIndex(Generic[T]):
    """A set of objects that can be searched by a key in their selections."""

    def __init__(self) -> None:
        self._keys: dict[bytes, list[T]] = {}
        self._prefixes: dict[bytes, list[T]] = {}
        self._lengths: dict[int, int] = {}  # prefix length -> number of prefixes
        self._ranges: list[T] = []

    def add(self, interested: T) -> None:
        key, end = interested.selection.key, interested.selection.end
        if end is None:
            self._keys.setdefault(key, []).append(interested)
        elif _is_prefix(key, end):
            if key not in self._prefixes:
                self._lengths[len(key)] = self._lengths.get(len(key), 0) + 1
            self._prefixes.setdefault(key, []).append(interested)
        else:
            self._ranges.append(interested)

    def remove(self, interested: T) -> None:
        key, end = interested.selection.key, interested.selection.end
        if end is None:
            _remove(self._keys, key, interested)
        elif _is_prefix(key, end):
            _remove(self._prefixes, key, interested)
            if key not in self._prefixes:
                self._lengths[len(key)] -= 1
                if not self._lengths[len(key)]:
                    del self._lengths[len(key)]
        else:
            self._ranges.remove(interested)

    def in_key(self, key: bytes) -> list[T]:
        """Return the objects whose selections contain the key."""
        found = list(self._keys[key]) if key in self._keys else []
        for length in self._lengths:
            if length <= len(key) and (prefix := key[:length]) in self._prefixes:
                found += self._prefixes[prefix]
        if self._ranges:
            found += [interested for interested in self._ranges if interested.selection.has_key(key)]
        return found


def _is_prefix(key: bytes, end: bytes) -> bool:
    return prefix_end(key) == (end or TO_THE_END)


def _remove(table: dict[bytes, list[T]], key: bytes, interested: T) -> None:
    table[key].remove(interested)
    if not table[key]:
        del table[key]
