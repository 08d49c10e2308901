"""Since when things are as they are: what a controller remembers between two looks at the records.

Records carry wall-clock times of other machines, and nothing is decided on those. So a controller counts for itself,
from when it has first seen something. What it forgets by a restart only makes it wait longer.
"""

from collections.abc import Hashable, Iterable
from typing import Generic, NamedTuple, TypeVar

Thing = TypeVar("Thing", bound=Hashable)


class Moment(NamedTuple):
    """Monotonic seconds to decide on, wall-clock nanoseconds to report."""

    s: float
    ns: int


class FirstSeen(Generic[Thing]):
    """When each thing was seen first, without a break."""

    def __init__(self) -> None:
        self._since: dict[Thing, Moment] = {}

    def look(self, present: Iterable[Thing], now: Moment) -> dict[Thing, Moment]:
        """``present``: all that there is now. What is missing is forgotten."""
        self._since = {thing: self._since.get(thing, now) for thing in present}
        return self._since
