"""Track how long the controller has been observing a condition.

The wall-clock times in records come from other machines and are never used for decisions. The controller instead
measures from when it first saw a condition. A restart loses these times, which only makes it wait longer.
"""

from collections.abc import Hashable, Iterable, Mapping
from typing import Final, Generic, NamedTuple, TypeVar

Thing = TypeVar("Thing", bound=Hashable)

REFILL_RATE: Final = 0.1
"""The seconds of a fault that each second without it forgives. A fault that takes a tenth of the time adds up."""


class Moment(NamedTuple):
    """A point in time: monotonic seconds for decisions, and wall-clock nanoseconds for reports."""

    s: float
    ns: int


class FirstSeen(Generic[Thing]):
    """Remembers since when each item has been continuously present.

    This suits a wait for stability. A timeout for a fault needs a `Budget`, or any brief success would restart it.
    """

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


class Budget(Generic[Thing]):
    """Adds up the time that each item has been faulty in its earlier episodes, and slowly forgives it.

    An episode ends at most ``longest_gap_s`` after it was last seen, because an observer that did not run saw nothing.
    """

    def __init__(self, longest_gap_s: float) -> None:
        self._longest_gap_s = longest_gap_s
        self._last_s = 0.0
        self._episodes: dict[Thing, tuple[float, float]] = {}  # when each began, and what had been spent by then
        self._forgiven_s: dict[Thing, float] = {}  # when all will have been forgiven

    def look(self, faulty: Mapping[Thing, float], now_s: float, limit_s: float) -> dict[Thing, float]:
        """Record since when each item has been ``faulty``, and return what it had spent before, up to ``limit_s``."""
        ended_s, self._last_s = min(now_s, self._last_s + self._longest_gap_s), now_s
        for thing, (since_s, spent_s) in list(self._episodes.items()):
            if faulty.get(thing) != since_s:
                self._forgiven_s[thing] = ended_s + min(spent_s + ended_s - since_s, limit_s) / REFILL_RATE
                del self._episodes[thing]
        self._forgiven_s = {thing: at_s for thing, at_s in self._forgiven_s.items() if now_s < at_s}
        for thing in faulty.keys() - self._episodes.keys():
            self._episodes[thing] = faulty[thing], (self._forgiven_s.pop(thing, now_s) - now_s) * REFILL_RATE
        return {thing: self._episodes[thing][1] for thing in faulty}

    def excuse(self, thing: Thing) -> None:
        """Forget the item's episodes so far, because it is not to blame."""
        self._episodes.pop(thing, None)
        self._forgiven_s.pop(thing, None)
