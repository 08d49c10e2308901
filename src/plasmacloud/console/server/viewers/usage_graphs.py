"""The usage graphs of VMs, hosts and pools: from FlareDB where it runs, or else the last hour from memory."""

import asyncio
import time
from collections import deque
from collections.abc import Callable, Iterable
from typing import Any, Final

import msgspec
from litestar import get

from plasmacloud.base.problems import NOT_FOUND, Problem
from plasmacloud.base.tls import TlsFiles
from plasmacloud.base.units import format_size
from plasmacloud.common.http_api.guard import needs
from plasmacloud.console.server.viewers.charts import (
    RANGES,
    Chart,
    Charts,
    PoolPoint,
    Range,
    pool_chart,
    usage_charts,
    wait_charts,
)
from plasmacloud.console.server.viewers.flaredb_client import FlareDb, Series, times_of
from plasmacloud.flaredb.records import USAGE_TENANT
from plasmacloud.identity.records import EVERYWHERE
from plasmacloud.operations.health.snapshot import Snapshot
from plasmacloud.vmc.api.usage import PREFIX, SERIES, WAIT_SERIES, pool_usage
from plasmacloud.vmc.host.usage.samples import HOST, INTERVAL_S, KEPT_S, Point, UsageReport, Waits, points
from plasmacloud.vmc.service.space_outlook import space_of
from plasmacloud.vmc.service.usage_reports import ask_hosts

_MIN_WINDOW_S: Final = 60
_UNMEASURED: Final = {
    "Disk": "Not measured: QEMU does not answer, or the VM's hardware version is older than 3.",
    "Network": "Not measured: the VM has no NIC on a VM network, bridge or OVN network.",
    "Waiting": "Not measured: the host runs an older release.",
    "Disk requests": "Not measured: QEMU does not answer, or the host runs an older release.",
}


class UsageGraphs:
    """Builds charts. The hosts remember their own last hour, and this object remembers that of the pools."""

    def __init__(self, snapshot: Callable[[], Snapshot], flaredb: FlareDb, tls: TlsFiles | None) -> None:
        self._snapshot = snapshot
        self._flaredb = flaredb
        self._tls = tls
        self._pools: deque[tuple[float, dict[str, tuple[int, int]]]] = deque(maxlen=int(KEPT_S / INTERVAL_S))

    async def run(self) -> None:
        """Sample the pools until cancelled."""
        while True:
            self._pools.append((time.time(), pool_usage(self._snapshot().disks)))
            await asyncio.sleep(INTERVAL_S)

    async def of_vm(self, name: str, range_s: int) -> Charts:
        """Return a VM's charts. They follow its UUID, so a new VM of the same name starts afresh."""
        now = self._snapshot()
        if (vm := now.inventory.vms.get(name)) is None or (spec := vm.spec) is None:
            raise Problem(NOT_FOUND, f"there is no VM {name}")
        found, note = await self._history("vm", f'uuid="{spec.uuid}"', range_s)
        if not found:
            recent = [each for each in now.moves.get(name, ()) if each.committed_ns > now.now_ns - KEPT_S * 1e9]
            hosts = {host for move in recent for host in (move.from_host, move.to_host)}
            hosts |= {each.host for each in (vm.owner, vm.report) if each is not None}
            reports = await ask_hosts(now.inventory, hosts, self._tls, spec.uuid)
            found, range_s = _points(reports.values(), spec.uuid), RANGES["1h"]
        charts = usage_charts(found, spec.cpus, None) + wait_charts(found)
        if any(point.cpu is not None for point in found):
            charts = [
                msgspec.structs.replace(chart, note=_UNMEASURED.get(chart.title, ""))
                if all(value is None for line in chart.lines for value in line.values)
                else chart
                for chart in charts
            ]
        memory_note = f"Includes QEMU itself. The guest has {format_size(spec.memory_mib << 20)}."
        charts[1] = msgspec.structs.replace(charts[1], title="Memory on the host", note=memory_note)
        return self._page(charts, range_s, note)

    async def of_host(self, name: str, range_s: int) -> Charts:
        """Return the charts of a host's whole machine."""
        inventory = self._snapshot().inventory
        if name not in inventory.hosts:
            raise Problem(NOT_FOUND, f"there is no host {name}")
        (found, note), reports = await asyncio.gather(
            self._history("host", f"host={msgspec.json.encode(name).decode()}", range_s),
            ask_hosts(inventory, [name], self._tls, HOST),
        )
        if not found:
            found, range_s = _points(reports.values(), HOST), RANGES["1h"]
        if (report := reports.get(name)) is None:
            return self._page(usage_charts(found, None, None), range_s, f"{name} does not report its usage now.")
        return self._page(usage_charts(found, report.cpus, report.memory_bytes), range_s, note)

    async def of_pools(self, range_s: int) -> Charts:
        """Return one chart for each pool that has a live server."""
        times = times_of(time.time(), range_s)
        answers, note = await self._query([f"{PREFIX}pool_used_bytes", f"{PREFIX}pool_size_bytes"], times)
        used, sizes = ({each.metric["pool"]: each.by_time() for each in answer} for answer in answers)
        range_s = range_s if used else RANGES["1h"]
        charts, now = [], self._snapshot()
        for pool, current in pool_usage(now.disks).items():
            size_at = sizes.get(pool, {})
            past: list[PoolPoint] = [
                (at, each, size_at[at]) for at, each in used.get(pool, {}).items() if at in size_at
            ]
            past = past or [(at_s, *pools[pool]) for at_s, pools in self._pools if pool in pools]
            space = space_of(now.placement, now.disks.active(pool).values())
            charts.append(pool_chart(pool, [*past, (time.time(), *current)], range_s / 3, space))
        return self._page(charts, range_s, note, ahead_s=range_s / 3)

    async def _history(self, kind: str, selector: str, range_s: int) -> tuple[list[Point], str]:
        """Return the points that FlareDB has, if any, and the reason if it fails."""
        times = times_of(time.time(), range_s)
        window = f"[{max(times.step, _MIN_WINDOW_S)}s]"
        functions = {suffix: "rate" if suffix.endswith("_total") else "avg_over_time" for suffix in SERIES}
        queries = [f"max({how}({PREFIX}{kind}_{suffix}{{{selector}}}{window}))" for suffix, how in functions.items()]
        queries.append(f"max by (resource) (rate({WAIT_SERIES}{{{selector}}}{window}))")
        (*answers, by_resource), note = await self._query(queries, times)
        columns = [answer[0].by_time() if answer else {} for answer in answers]
        waits = {each.metric.get("resource"): each.by_time() for each in by_resource}

        def point(at_s: int) -> Point:
            shares = Waits(*(waits.get(name, {}).get(at_s) for name in Waits.__struct_fields__))
            values: list[Any] = [column.get(at_s) for column in columns]
            return Point(at_s, *values)._replace(waits=shares)

        return [point(at_s) for at_s in times] if columns[0] else [], note

    async def _query(self, queries: list[str], times: range) -> tuple[list[list[Series]], str]:
        """Query with the console's own identity. The routes have checked that the user may see the subject."""
        if USAGE_TENANT not in self._flaredb.tenants:
            return [[] for _ in queries], "Longer ranges need FlareDB."
        try:
            return await asyncio.gather(*(self._flaredb.query_range(USAGE_TENANT, each, times) for each in queries)), ""
        except Problem as problem:
            return [[] for _ in queries], f"Only the last hour is shown, because FlareDB failed: {problem}."

    def _page(self, charts: list[Chart], range_s: int, note: str, ahead_s: float = 0.0) -> Charts:
        now_s, has_history = time.time(), USAGE_TENANT in self._flaredb.tenants
        return Charts(from_s=now_s - range_s, to_s=now_s + ahead_s, charts=charts, has_history=has_history, note=note)


def _points(reports: Iterable[UsageReport], key: str) -> list[Point]:
    return points(sample for report in reports for sample in report.samples.get(key, ()))


@get("/graphs/vms/{name:str}", opt=needs("vm.read"))
async def vm_graphs(graphs: UsageGraphs, name: str, period: Range = "1h") -> Charts:
    """Return the charts of a VM."""
    return await graphs.of_vm(name, RANGES[period])


@get("/graphs/hosts/{host:str}", opt=needs("vm.read", project=EVERYWHERE))
async def host_graphs(graphs: UsageGraphs, host: str, period: Range = "1h") -> Charts:
    """Return the charts of a host. It runs the VMs of all projects, so they need a global role."""
    return await graphs.of_host(host, RANGES[period])


@get("/graphs/pools", opt=needs("vm.read", project=EVERYWHERE))
async def pool_graphs(graphs: UsageGraphs, period: Range = "1h") -> Charts:
    """Return the charts of all pools."""
    return await graphs.of_pools(RANGES[period])


GRAPH_ROUTES: Final = (vm_graphs, host_graphs, pool_graphs)
