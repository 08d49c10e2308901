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


class ObservedDurations(Generic[Thing]):
    """Measures how long each item has been continuously present while the observer was running.

    A gap between two calls counts as at most ``longest_gap_s``, because an observer that did not run saw nothing.
    """

    def __init__(self, longest_gap_s: float) -> None:
        self._longest_gap_s = longest_gap_s
        self._last_s = 0.0
        self._durations_s: dict[Thing, float] = {}

    def look(self, present: Iterable[Thing], now_s: float) -> dict[Thing, float]:
        """Record the items that are ``present`` now, forget all others, and return the duration of each."""
        gap_s, before = min(now_s - self._last_s, self._longest_gap_s), self._durations_s
        self._last_s = now_s
        self._durations_s = {thing: before[thing] + gap_s if thing in before else 0.0 for thing in present}
        return self._durations_s
