"""Track how long the controller has been observing a condition.

The wall-clock times in records come from other machines and are never used for decisions. The controller instead
measures from when it first saw a condition. A restart loses these times, which only makes it wait longer.
"""

from collections.abc import Hashable, Iterable
from typing import Generic, NamedTuple, TypeVar

Thing = TypeVar("Thing", bound=Hashable)


class Moment(NamedTuple):
    """A point in time: monotonic seconds for decisions, and wall-clock nanoseconds for reports."""

    s: float
    ns: int


class FirstSeen(Generic[Thing]):
    """Remembers since when each item has been continuously present."""

    def __init__(self) -> None:
        self._since: dict[Thing, Moment] = {}

    def look(self, present: Iterable[Thing], now: Moment) -> dict[Thing, Moment]:
        """Record the items that are ``present`` now, forget all others, and return when each was first seen."""
        self._since = {thing: self._since.get(thing, now) for thing in present}
        return self._since
