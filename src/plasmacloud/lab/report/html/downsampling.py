"""Downsampling of chart dots, so that a report of a million operations stays small and looks the same.

Dots that coincide at the drawing's resolution are merged first. If too many acknowledged operations remain, the slowest
and fastest of each column are kept and the rest are thinned evenly. Failed and unknown operations are thinned in the
same way only if they exceed their own limit, and the caption then says so.
"""

from collections.abc import Sequence

import msgspec

RESOLUTION = 2.0
"""The number of distinct positions per pixel."""

COLUMN_PX = 4.0
OTHERS_LIMIT = 4000


class Dot(msgspec.Struct, frozen=True, order=True):
    """One operation in a chart. ``outcome`` is ok, fail or info."""

    x: float
    y: float
    outcome: str


class Downsampled(msgspec.Struct, frozen=True):
    """The dots to draw. ``ok_total`` and ``others_total`` are the counts after merging but before thinning."""

    dots: list[Dot]
    ok_total: int
    others_total: int

    @property
    def ok_drawn(self) -> int:
        return sum(dot.outcome == "ok" for dot in self.dots)

    @property
    def others_drawn(self) -> int:
        return len(self.dots) - self.ok_drawn


def thin(dots: Sequence[Dot], limit: int, others_limit: int = OTHERS_LIMIT) -> Downsampled:
    """Reduce to about ``limit`` acknowledged dots and ``others_limit`` others. The input order does not matter."""
    merged = sorted({Dot(_snap(dot.x), _snap(dot.y), dot.outcome) for dot in dots})
    ok = [dot for dot in merged if dot.outcome == "ok"]
    others = [dot for dot in merged if dot.outcome != "ok"]
    return Downsampled(_bounded(ok, limit) + _bounded(others, others_limit), len(ok), len(others))


def _snap(value: float) -> float:
    return round(value * RESOLUTION) / RESOLUTION


def _bounded(dots: list[Dot], limit: int) -> list[Dot]:
    if len(dots) <= limit:
        return dots
    extremes: dict[tuple[int, str], tuple[Dot, Dot]] = {}
    for dot in dots:
        column = (int(dot.x // COLUMN_PX), dot.outcome)
        low, high = extremes.get(column, (dot, dot))
        extremes[column] = (min(low, dot, key=_height), max(high, dot, key=_height))
    kept = {dot for pair in extremes.values() for dot in pair}
    rest = [dot for dot in dots if dot not in kept]
    room = max(0, limit - len(kept))
    if room:
        stride = len(rest) / room
        kept |= {rest[int(index * stride)] for index in range(room) if int(index * stride) < len(rest)}
    return sorted(kept)


def _height(dot: Dot) -> tuple[float, float]:
    return dot.y, dot.x
