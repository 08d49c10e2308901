"""FlareDB with three replicas beside one VictoriaMetrics and one Prometheus: ingest, space and queries.

Peers are run if they are on the PATH. Series have eleven labels and random walks of whole numbers, ten seconds apart;
they come by remote write, 2000 samples in a request, over four connections. ChainFire's time counts as ours.
"""

import argparse
import asyncio
import shutil
import statistics
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import aiohttp
import numpy as np
import uvloop

from bench._services import Servers, in_flight, print_table
from bench.harness import HOST, BenchError
from plasmacloud.base.process import free_ports
from plasmacloud.flaredb.formats.protobuf import snap, write_series
from plasmacloud.flaredb.labels import make_key
from plasmacloud.flaredb.storage.samples import SeriesSet

PER_REQUEST = 2000
HEADERS = {"Content-Type": "application/x-protobuf", "Content-Encoding": "snappy"}
QUERIES = {
    "sum of rates, all series": "sum by (region) (rate(cpu_usage[5m]))",
    "sum of rates, a tenth": 'sum by (region) (rate(cpu_usage{mode="m0"}[5m]))',
    "one series": 'cpu_usage{mode="m0",hostname="host_0000001"}',
}


def flaredb(servers: Servers) -> None:
    servers.run_ours("flaredb", "--no-monitoring", "--seal-every", "20s")


def victoria_metrics(servers: Servers) -> None:
    servers.urls.append(f"http://{HOST}:{free_ports(1)[0]}")
    limits = "-search.disableCache", "-search.maxUniqueTimeseries=9999999", "-search.maxQueryDuration=5m"
    servers.run("n1", ["victoria-metrics", f"-httpListenAddr={servers.urls[0][7:]}", "-storageDataPath=data", *limits])


def prometheus(servers: Servers) -> None:
    servers.urls.append(f"http://{HOST}:{free_ports(1)[0]}")
    flags = "--config.file=/dev/null", "--storage.tsdb.path=data", "--web.enable-remote-write-receiver"
    servers.run("n1", ["prometheus", f"--web.listen-address={servers.urls[0][7:]}", *flags])


def requests(series: int, times: range) -> Iterator[list[bytes]]:
    """Those of each time. All series are equally long on the wire, so samples are written into a table of them."""
    kinds = ("region", "datacenter", "rack", "os", "arch", "team", "service", "environment")
    labels = (
        {name: f"{name}-{n // 10 % (9 - at)}" for at, name in enumerate(kinds)}
        | {"__name__": "cpu_usage", "mode": f"m{n % 10}", "hostname": f"host_{n // 10:07d}"}
        for n in range(series)
    )
    template = write_series(
        SeriesSet([*map(make_key, labels)], np.arange(series + 1), np.full(series, times[0]), np.zeros(series))
    )
    wire, rng, values = (
        np.frombuffer(template, np.uint8).reshape(series, -1).copy(),
        np.random.default_rng(1),
        np.full(series, 50.0),
    )
    for at_ms in times:
        values = np.abs(values + rng.normal(size=series).round())
        wire[:, -15:-7] = values.view(np.uint8).reshape(series, 8)
        wire[:, -6:] = [at_ms >> shift & 0x7F | 0x80 * (shift < 35) for shift in range(0, 42, 7)]
        yield [snap(wire[at : at + PER_REQUEST].tobytes()) for at in range(0, series, PER_REQUEST)]


async def measure(
    name: str, servers: Servers, series: int, times: range, bodies: list[list[bytes]]
) -> dict[str, float]:
    async def write(body: bytes) -> None:
        async with session.post("/api/v1/write", data=body, headers=HEADERS):
            pass

    async def ask(what: str, **parameters: object) -> Any:
        async with session.post(f"/api/v1/{what}", data=parameters) as answer:
            return (await answer.json())["data"]["result"]

    async def has_all() -> bool:
        found = await ask("query", query="sum(count_over_time(cpu_usage[1d]))", time=times[-1] // 1000)
        return bool(found) and float(found[0]["value"][1]) == series * len(times)

    async with aiohttp.ClientSession(servers.urls[0], raise_for_status=True) as session:
        await servers.until(lambda: ask("query", query="nothing"))
        await asyncio.sleep(2)
        marks_s = [servers.cpu_s()]
        for phase in (bodies[:1], bodies[1:]):
            for of_one_time in phase:
                await in_flight(4, of_one_time, write)
            await asyncio.sleep(2)  # what is done in the background
            marks_s.append(servers.cpu_s())
        costs = {
            "a new series, CPU us": (marks_s[1] - marks_s[0]) * 1e6 / series,
            "a million samples, CPU s": (marks_s[2] - marks_s[1]) * 1e6 / series / (len(times) - 1),
            "memory, MiB": servers.resident_mib(),
        }
        await asyncio.sleep(0 if name == "prometheus" else 22)  # until all is in files
        await servers.until(has_all)
        for row, query in QUERIES.items():
            took_ms = []
            for _ in range(5 if series < 100_000 else 2):
                began_s = time.perf_counter()
                if not await ask("query_range", query=query, start=times[0] // 1000, end=times[-1] // 1000, step=60):
                    raise BenchError(f"{name} finds nothing for {query}")
                took_ms.append((time.perf_counter() - began_s) * 1000)
            costs[f"{row}, ms"] = statistics.median(took_ms[1:])
    files = [file for file in (servers.directory / "n1").rglob("*") if file.is_file() and "wal" not in file.parts]
    size = sum(file.stat().st_size for file in files) / series / len(times)
    return costs | ({} if name == "prometheus" else {"a sample of one replica, bytes": size})


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--directory", help="where the data go; a real disk")
    parser.add_argument("--series", type=int, default=10_000)
    parser.add_argument("--samples", type=int, default=10_000_000)
    given, results = parser.parse_args(), {}
    end_ms = (int(time.time()) // 60 - 5) * 60_000
    times = range(end_ms - max(7, given.samples // given.series) * 10_000, end_ms, 10_000)
    bodies = list(requests(given.series, times))
    for start in (flaredb, victoria_metrics, prometheus):
        name = start.__name__.replace("_", "-")
        if start is flaredb or shutil.which(name):
            with tempfile.TemporaryDirectory(dir=given.directory) as scratch, Servers(Path(scratch) / name) as servers:
                start(servers)
                results[name] = uvloop.run(measure(name, servers, given.series, times, bodies))
    print_table(results)
