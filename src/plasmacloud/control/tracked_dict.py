"""Dictionaries that remember how they differ from their predecessors, so that sums over them can be kept up to date."""

from collections.abc import Mapping
from typing import Self, TypeVar

V = TypeVar("V")


class TrackedDict(dict[str, V]):
    """A dictionary that is never modified. Its successors from `after` share a journal of the changed keys."""

    _journal: list[str] | None = None
    _position = 0

    def after(self, changes: Mapping[str, V | None], *, is_sorted: bool = False) -> Self:
        """Return a copy with these changes, of which None deletes a key. ``is_sorted`` keeps the keys in order."""
        successor = type(self)(self)
        for key, value in changes.items():
            if value is None:
                successor.pop(key, None)
            else:
                successor[key] = value
        if is_sorted and any(key in successor and key not in self for key in changes):
            keys = sorted(successor)
            successor = type(self)(zip(keys, map(successor.__getitem__, keys), strict=True))
        journal = self._journal
        if journal is None or len(journal) != self._position or len(journal) > 4 * len(self) + 1000:
            journal = []  # A second successor needs its own journal, and a long one saves nothing.
        journal += changes
        successor._journal, successor._position = journal, len(journal)
        return successor


def changed_keys(before: Mapping[str, V], after: Mapping[str, V]) -> set[str]:
    """Return at least the keys whose values are not the same objects in two unmodified mappings, in either order.

    Mappings without a common journal are compared key by key.
    """
    if before is after:
        return set()
    if isinstance(before, TrackedDict) and isinstance(after, TrackedDict):
        first, end = sorted((before._position, after._position))
        if before._journal is not None and before._journal is after._journal:
            return set(before._journal[first:end])
    return {key for key, value in after.items() if before.get(key) is not value} | (before.keys() - after.keys())
