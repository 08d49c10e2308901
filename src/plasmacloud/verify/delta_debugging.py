"""Delta debugging (Zeller and Hildebrandt, 2002): reduce a failing input to a minimal one that still fails."""

from collections.abc import Callable, Sequence
from typing import TypeVar

T = TypeVar("T")


def fewest(items: Sequence[T], still_fails: Callable[[Sequence[T]], bool]) -> Sequence[T]:
    """Return a minimal failing subsequence by removing halves, then quarters, and so on down to single items.

    ``items`` must be known to fail. If ``still_fails`` is reliable, no single item can be removed from the result.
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
