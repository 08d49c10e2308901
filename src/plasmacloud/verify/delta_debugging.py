"""Delta debugging (Zeller and Hildebrandt, 2002): the fewest parts of a failing whole with which it still fails."""

from collections.abc import Callable, Sequence
from typing import TypeVar

T = TypeVar("T")


def fewest(items: Sequence[T], still_fails: Callable[[Sequence[T]], bool]) -> Sequence[T]:
    """Leave parts out, halves first, then quarters, and so on down to single items, and keep what still fails.

    ``items`` are known to fail. None that is left could be left out alone, as far as ``still_fails`` is right.
    """
    parts = 2
    while items:
        parts = min(parts, len(items))
        size = -(-len(items) // parts)
        for start in range(0, len(items), size):
            fewer = [*items[:start], *items[start + size :]]
            if still_fails(fewer):
                items = fewer
                parts = max(parts - 1, 2)
                break
        else:
            if size == 1:
                break
            parts = 2 * parts
    return items
