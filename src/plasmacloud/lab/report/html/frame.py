"""Data shared by the panels of a chart: the scenario, the time range and the layout."""

from collections.abc import Sequence
from typing import TypeVar

import msgspec

from plasmacloud.lab.report.html.scales import Linear
from plasmacloud.lab.report.html.source import View
from plasmacloud.lab.report.html.timeline import LeaderSpan, Span, TrialSpan, Window

WIDTH = 960.0
NARROW = 388.0
"""The chart width for a 420-pixel phone screen, on which the wide chart would be unreadable."""
LANE = 19.0
CHARACTER_PX = 6.6
"""A generous estimate of the average character width in the chart font."""

Shown = TypeVar("Shown", LeaderSpan, Span, Window)


class Scene(msgspec.Struct, frozen=True):
    """The loaded data of a scenario and the timeline derived from it."""

    view: View
    windows: list[Window]
    lives: dict[str, list[Span]]
    reigns: list[LeaderSpan]
    rounds: list[TrialSpan]


class TimeRange(msgspec.Struct, frozen=True):
    """A range of the time axis with its zero at ``origin_ns``. ``gap_of`` is the trial whose outage is marked."""

    begin_ns: int
    end_ns: int
    origin_ns: int
    gap_of: TrialSpan | None = None

    def ms(self, at_ns: int) -> float:
        """Return the milliseconds since the origin."""
        return (at_ns - self.origin_ns) / 1e6


class Frame(msgspec.Struct, frozen=True):
    """The shared time axis and the edges of a chart's panels."""

    stretch: TimeRange
    x: Linear
    top: float
    bottom: float

    @property
    def left(self) -> float:
        return self.x.start

    @property
    def right(self) -> float:
        return self.x.end

    def at(self, at_ns: int) -> float:
        """Return the x coordinate of a timestamp."""
        return self.x(self.stretch.ms(at_ns))

    def visible(self, spans: Sequence[Shown]) -> list[Shown]:
        """Return the spans that overlap the time range."""
        return [s for s in spans if s.end_ns >= self.stretch.begin_ns and s.begin_ns <= self.stretch.end_ns]
