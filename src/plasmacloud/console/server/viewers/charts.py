"""The charts that the browser draws. No I/O."""

from collections.abc import Sequence
from typing import Final, Literal

import msgspec

from plasmacloud.vmc.host.usage.samples import Point
from plasmacloud.vmc.service.space_outlook import PoolSpace

Unit = Literal["cores", "bytes", "bytes/s", "share", "ms", "1/s", ""]
RANGES: Final = {"1h": 3600, "6h": 6 * 3600, "24h": 86_400, "7d": 7 * 86_400, "30d": 30 * 86_400}
_WAITS: Final = {"cpu": "CPU", "disk": "disk", "memory": "swap", "network": "NIC"}
Range = Literal["1h", "6h", "24h", "7d", "30d"]
PoolPoint = tuple[float, float, float]
"""A time, the used bytes and the total bytes."""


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


def wait_charts(points: Sequence[Point]) -> list[Chart]:
    """Return the charts of a guest's waits, and of the rate and the latency of its disk requests."""
    times, waits = [point.at_s for point in points], [point.waits for point in points]
    limits = [[it for it in (w.cpu_limit, w.disk_limit, w.network_limit) if it is not None] for w in waits]
    lines = [Line(label, [getattr(each, name) for each in waits]) for name, label in _WAITS.items()]
    lines.append(Line("own limits", [max(each, default=None) for each in limits]))
    latencies = [1000 * p.in_flight / p.requests if p.requests and p.in_flight is not None else None for p in points]
    return [
        Chart(title="Waiting", unit="share", times=times, lines=lines),
        Chart(title="Disk requests", unit="1/s", times=times, lines=[Line("finished", [p.requests for p in points])]),
        Chart(title="Disk latency", unit="ms", times=times, lines=[Line("mean", latencies)]),
    ]


def pool_chart(pool: str, points: Sequence[PoolPoint], ahead_s: float, space: PoolSpace) -> Chart:
    """Return the chart of a pool's usage, with its forecast for ``ahead_s``. ``points`` must not be empty."""
    now_s, used, size = points[-1]
    times, gap = [at_s for at_s, _, _ in points], list[float | None]([None] * len(points))
    lines = [Line("used on all servers", [*(each[1] for each in points), None])]
    end_s, note = now_s + ahead_s, "There is no forecast: usage has not grown, or has been measured for under an hour."
    if space.days_left is not None:
        left_s = max(space.days_left * 86_400, 1.0)
        end_s = min(end_s, now_s + left_s)
        lines.append(Line("forecast", [*gap[1:], used, used + (size - used) * (end_s - now_s) / left_s], dashed=True))
        note = f"At the growth of the last week, the pool is full in {space.time_left}."
    title = f"Pool {pool}: {100 * used / size:.0f}% used"
    return Chart(title=title, unit="bytes", times=[*times, end_s], lines=lines, top=size, note=note)
