"""Grafana's requests to three FlareDB servers beside one Prometheus, and the commands of FlareDB."""

import contextlib
import shutil
import time
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import Final

from bench import flaredb
from bench._services import Servers
from bench.features.cases import CLI, WRITES, Area, Case, Reference, cli, promql, send, write
from bench.features.installed import ONE_KEY
from bench.features.standalone import served
from bench.features.system import System

_SERIES: Final = 5000
_SAMPLES: Final = 20
_STEP_MS: Final = 15_000
_START_S: Final = 180.0
_PROMETHEUS: Final = Reference("Prometheus", program="prometheus")
_RANGE: Final = "start=$start&end=$end"
_PANEL: Final = f"query_range?{_RANGE}&step=15&query="
_RULES: Final = "groups: [{name: all, rules: [{alert: Down, expr: up == 0}]}]"


async def _remote_write(system: System, body: bytes) -> str:
    return await send(system, "POST", system.expand("$metrics/api/v1/write"), body, flaredb.HEADERS)


@contextlib.asynccontextmanager
async def _filled(directory: Path, start: Callable[[Servers], None], series: int, end_s: int) -> AsyncIterator[System]:
    times = range(1000 * end_s - _SAMPLES * _STEP_MS, 1000 * end_s, _STEP_MS)
    async with served(directory, start) as (system, servers):
        system.values |= {"metrics": servers.urls[0], "start": str(times[0] // 1000), "end": str(end_s)}
        await servers.until(lambda: promql("query?query=absent").action(system), _START_S)
        for bodies in flaredb.requests(series, times):
            for body in bodies:
                await _remote_write(system, body)
        for number, (body,) in enumerate(flaredb.requests(flaredb.PER_REQUEST, range(times.stop, times.stop + 20))):
            (directory / f"write-{number}").write_bytes(body)
        yield system


def _flaredb(servers: Servers) -> None:
    servers.run_ours("flaredb", "--no-monitoring")


@contextlib.asynccontextmanager
async def metric_stores(directory: Path, scale: int) -> AsyncIterator[System]:
    async with contextlib.AsyncExitStack() as stack:
        data = _SERIES * scale, int(time.time()) - 60
        ours = await stack.enter_async_context(_filled(directory, _flaredb, *data))
        if shutil.which("prometheus"):
            ours.peer = await stack.enter_async_context(_filled(directory, flaredb.prometheus, *data))
        yield ours


async def _write_samples(system: System) -> str:
    return await _remote_write(system, (system.directory / system.expand("write-$i")).read_bytes())


def _read(title: str, text: str, expect: str) -> Case:
    return promql(text, beside=_PROMETHEUS, expect=expect, title=title)


AREA: Final = Area(
    metric_stores,
    _SERIES,
    "series",
    (
        _read("label names", f"labels?{_RANGE}", "hostname"),
        _read("label values", f"label/mode/values?{_RANGE}", "m9"),
        _read("matching values", f'label/mode/values?{_RANGE}&match[]={{os="os-1"}}', "m9"),
        _read("series", f'series?{_RANGE}&match[]={{hostname="host_0000001"}}', "m9"),
        _read("one series", _PANEL + 'cpu_usage{mode="m0",hostname="host_0000001"}', "m0"),
        _read("sum of rates", _PANEL + "sum by (region) (rate(cpu_usage[1m]))", "region-1"),
        _read("topk", "query?time=$end&query=topk(5,cpu_usage)", "hostname"),
        Case("PromQL", "remote write", _write_samples, 5 * WRITES, _PROMETHEUS),
        write("rules.yml", _RULES),
        cli("flaredb status", exits=(0, 1)),
        cli("flaredb query 'count(cpu_usage)' --url $metrics"),
        cli("flaredb sql 'select count(*) from samples' --url $metrics"),
        cli("""flaredb export part.parquet --match '{mode="m0"}' --url $metrics"""),
        cli("flaredb tenant create shop"),
        cli("flaredb tenant set shop --max-series 1000000"),
        cli("flaredb tenant rules shop rules.yml"),
        cli("flaredb import part.parquet --tenant shop --url $metrics"),
        cli("flaredb tenant list"),
        cli("flaredb tenant replication shop", exits=(0, 1)),
        cli("""flaredb delete --match '{mode="m0"}' --url $metrics --yes"""),
        cli("flaredb tenant delete shop --yes"),
    ),
    {CLI: ONE_KEY, "PromQL": Reference("an empty query", promql("query?query=absent"))},
)
