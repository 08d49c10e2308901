"""The charts that the browser draws, and the forecast of pool usage. Pure."""

import statistics
from collections.abc import Sequence
from typing import Final, Literal

import msgspec

from plasmacloud.base.units import counted
from plasmacloud.vmc.host.usage.samples import Point

Unit = Literal["cores", "bytes", "bytes/s", ""]
RANGES: Final = {"1h": 3600, "6h": 6 * 3600, "24h": 86_400, "7d": 7 * 86_400, "30d": 30 * 86_400}
Range = Literal["1h", "6h", "24h", "7d", "30d"]
PoolPoint = tuple[float, float, float]
"""A time, the used bytes and the total bytes."""
_FORECAST_FROM: Final = 0.05
_FORECAST_NEEDS_S: Final = 600.0
_YEAR_S: Final = 365 * 86_400


class Line(msgspec.Struct, frozen=True):
    """One value for each time of a chart. None is a gap."""

    label: str
    values: list[float | None]
    dashed: bool = False


class Chart(msgspec.Struct, frozen=True, kw_only=True):
    """A chart. ``top`` is the limit of the resource, if it has one. ``note`` is shown below it."""

    title: str
    unit: Unit
    times: list[float]
    lines: list[Line]
    top: float | None = None
    note: str = ""


class Charts(msgspec.Struct, frozen=True, kw_only=True):
    """The charts of one subject. ``has_history`` tells whether ranges beyond an hour are available."""

    from_s: float
    to_s: float
    charts: list[Chart]
    has_history: bool
    note: str = ""


def usage_charts(points: Sequence[Point], cpus: int | None, memory_bytes: int | None) -> list[Chart]:
    """Return the CPU, memory, disk and network charts of a VM or host of the given size."""
    times = [point.at_s for point in points]

    def chart(title: str, unit: Unit, top: float | None, *fields: str) -> Chart:
        lines = [Line(name if len(fields) > 1 else "used", [getattr(p, name) for p in points]) for name in fields]
        return Chart(title=title, unit=unit, times=times, lines=lines, top=top)

    return [
        chart("CPU", "cores", cpus, "cpu"),
        chart("Memory", "bytes", memory_bytes, "memory"),
        chart("Disk", "bytes/s", None, "read", "written"),
        chart("Network", "bytes/s", None, "received", "sent"),
    ]


def pool_chart(pool: str, points: Sequence[PoolPoint], ahead_s: float) -> Chart:
    """Return the chart of a pool's usage, with its trend extended by ``ahead_s``. ``points`` must not be empty."""
    (now_s, used, size), rate = points[-1], growth(points)
    times, gap = [at_s for at_s, _, _ in points], list[float | None]([None] * len(points))
    lines = [Line("used on all servers", [*(each[1] for each in points), None])]
    end_s = now_s + ahead_s
    if rate is None:
        note = "The forecast needs ten minutes of history at the current capacity."
    elif used < _FORECAST_FROM * size and rate > 0:  # The first imports are no trend.
        note = f"The forecast begins when {_FORECAST_FROM:.0%} of the pool is used."
    else:
        left_s = (size - used) / rate if rate > 0 else None
        end_s = end_s if left_s is None else min(end_s, now_s + max(left_s, 1.0))
        lines.append(Line("forecast", [*gap[1:], used, max(0.0, used + rate * (end_s - now_s))], dashed=True))
        note = "The pool is full." if used >= size else _forecast(left_s)
    title = f"Pool {pool}: {100 * used / size:.0f}% used"
    return Chart(title=title, unit="bytes", times=[*times, end_s], lines=lines, top=size, note=note)


def growth(points: Sequence[PoolPoint]) -> float | None:
    """Return the least-squares growth in bytes per second, or None if there is too little history.

    Only points with the current capacity count, because a server that is down takes its used space with it.
    """
    alike = [(at_s - points[-1][0], used) for at_s, used, size in points if size == points[-1][2]]
    if not alike or -alike[0][0] < _FORECAST_NEEDS_S:
        return None
    return statistics.linear_regression([at_s for at_s, _ in alike], [used for _, used in alike]).slope


def _forecast(left_s: float | None) -> str:
    if left_s is None:
        return "Usage has not grown in this period."
    if left_s > _YEAR_S:
        return "At the rate of this period, the pool lasts for more than a year."
    unit, unit_s = ("day", 86_400) if left_s >= 172_800 else ("hour", 3600) if left_s >= 7200 else ("minute", 60)
    count = max(1, round(left_s / unit_s))
    return f"At the rate of this period, the pool is full in about {counted(count, unit)}."
