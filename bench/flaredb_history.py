"""One FlareDB store beside VictoriaMetrics on weeks of data: space, memory at rest, and panels over the whole range.

The series are counters with two decimals, like node_cpu_seconds_total, scraped every 15 s. VictoriaMetrics is run if it
is on the PATH, without its result cache. Its files are measured after a forced merge.

With --churn, the series are replaced by new ones every two hours, as pods are: the defaults then write 168,000 series.
"""

import argparse
import asyncio
import contextlib
import shutil
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import aiohttp
import numpy as np
import uvloop

from bench._services import Servers, print_table
from bench.harness import HOST, BenchError, memory_of, process_cpu_s
from plasmacloud.base.process import free_ports
from plasmacloud.flaredb.formats.protobuf import nested, snap

HEADERS = {"Content-Type": "application/x-protobuf", "Content-Encoding": "snappy"}
PLASMA = sys.executable, "-m", "plasmacloud"
TICKS_A_REQUEST = 480
REST_S = 12  # FlareDB returns freed memory to the system every 10 s.
PANELS = {
    "rate over 5m": "sum by (mode) (rate(cpu_seconds_total[5m]))",
    "rate over the step": "sum by (mode) (rate(cpu_seconds_total[{step}s]))",
}


def flaredb(servers: Servers) -> None:
    store, store_peer, listen, peer = (f"{HOST}:{port}" for port in free_ports(4))
    member = "--listen-client", store, "--listen-peer", store_peer, "--initial-cluster", f"store={store_peer}"
    servers.run("store", [*PLASMA, "chainfire", "serve", "--name", "store", "--data-dir", "data", *member])
    flags = "--listen", listen, "--listen-peer", peer, "--endpoints", store, "--copies", 1, "--seal-every", "5s"
    servers.run("n1", [*PLASMA, "flaredb", "serve", "--data-dir", "data", *flags])
    servers.urls.append(f"http://{listen}")


def victoria_metrics(servers: Servers) -> None:
    listen = f"{HOST}:{free_ports(1)[0]}"
    flags = "-storageDataPath=data", "-retentionPeriod=24", "-search.disableCache", "-search.maxQueryDuration=5m"
    servers.run("n1", ["victoria-metrics", f"-httpListenAddr={listen}", *flags, "-search.maxSamplesPerQuery=0"])
    servers.urls.append(f"http://{listen}")


def label_sets(first: int, series: int) -> list[bytes]:
    return [
        b"".join(nested(1, nested(1, name) + nested(2, value)) for name, value in pairs)
        for n in range(first, first + series)
        for pairs in [((b"__name__", b"cpu_seconds_total"), (b"cpu", b"%d" % (n // 8)), (b"mode", b"m%d" % (n % 8)))]
    ]


def requests(series: int, times: range, churn: bool = False) -> Iterator[bytes]:
    """Yield remote write requests. All samples are equally long on the wire, so they are rows of a table."""
    rng, totals = np.random.default_rng(1), np.full((series, 1), 10**6)
    rates = np.array([3, 40, 200, 1200])[np.arange(series) % 4, None]
    labels = label_sets(0, series)
    steps = rng.poisson(rates, (series, 16 * TICKS_A_REQUEST))
    rows = np.empty((series, TICKS_A_REQUEST, 18), np.uint8)
    rows[..., :3], rows[..., 11] = (0x12, 16, 0x09), 0x10
    for first in range(0, len(times), TICKS_A_REQUEST):
        labels = label_sets(first // TICKS_A_REQUEST * series, series) if churn else labels
        chosen = rng.integers(steps.shape[1], size=TICKS_A_REQUEST)
        totals = totals[:, -1:] + steps[:, chosen].cumsum(axis=1)
        rows[..., 3:11] = np.ascontiguousarray(totals / 100).view(np.uint8).reshape(series, -1, 8)
        at_ms = np.array(times[first : first + TICKS_A_REQUEST])[:, None]
        rows[..., 12:] = at_ms >> np.arange(0, 42, 7) & 0x7F | 0x80 * (np.arange(6) < 5)
        for at in range(0, series, 1000):
            yield snap(b"".join(nested(1, labels[n] + rows[n].tobytes()) for n in range(at, min(series, at + 1000))))


def peak_mib(pid: int) -> float:
    """Return the largest resident size since the last call."""
    kib = int(Path(f"/proc/{pid}/status").read_text().partition("VmHWM:")[2].split()[0])
    Path(f"/proc/{pid}/clear_refs").write_text("5")
    return kib / 1024


def file_sizes(servers: Servers) -> dict[Path, int]:
    """Return the sizes of the server's data files, without its write-ahead log."""
    sizes = {}
    for file in (servers.directory / "n1").rglob("*"):
        with contextlib.suppress(FileNotFoundError):  # A compaction has just removed it.
            if file.is_file() and "wal" not in file.parts:
                sizes[file] = file.stat().st_size
    return sizes


async def rest(servers: Servers) -> float:
    """Wait for a period without compaction, and return the server's CPU use in that period, in percent of a core."""

    def large_files() -> set[Path]:
        return {file for file, size in file_sizes(servers).items() if size > 1 << 19}

    pid = servers.processes[-1].pid
    for _ in range(25):
        files, cpu_s, resident = large_files(), process_cpu_s(pid), memory_of(pid).resident
        await asyncio.sleep(REST_S)
        # A compaction that is still running has taken memory, but has not written its file yet.
        if large_files() == files and memory_of(pid).resident < 1.1 * resident:
            return (process_cpu_s(pid) - cpu_s) / REST_S * 100
        report(servers, "still compacting")
    raise BenchError("the server does not stop compacting")


def report(servers: Servers, text: str) -> None:
    print(f"{time.strftime('%T')} {servers.directory.name}: {text}", file=sys.stderr, flush=True)


async def measure(servers: Servers, series: int, times: range, churn: bool = False) -> dict[str, float]:
    async def ask(what: str, **parameters: object) -> Any:
        async with session.post(f"/api/v1/{what}", data=parameters) as answer:
            return (await answer.json())["data"]["result"]

    async def has_all() -> bool:
        found = await ask("query", query="sum(count_over_time(cpu_seconds_total[2y]))", time=times[-1] // 1000)
        return bool(found) and float(found[0]["value"][1]) == series * len(times)

    pid, step = servers.processes[-1].pid, len(times) * 15 // 720
    async with aiohttp.ClientSession(servers.urls[0], raise_for_status=True) as session:
        await servers.until(lambda: ask("query", query="nothing"), 300)
        await asyncio.sleep(2)
        costs = {"memory when empty, MiB": memory_of(pid).resident}
        report(servers, f"writing {series * len(times):,} samples")
        for body in requests(series, times, churn):
            (await session.post("/api/v1/write", data=body, headers=HEADERS)).release()
        for path in ("force_flush", "force_merge"):
            (await session.get(f"/internal/{path}", raise_for_status=False)).release()
        if servers.directory.name == "flaredb":  # It compacts the last day only after four blocks of its own metrics.
            await asyncio.sleep(60)
        await rest(servers)
        report(servers, "querying")
        await servers.until(has_all)
        for name, query in PANELS.items():
            peak_mib(pid)
            began_s, cpu_s = time.perf_counter(), process_cpu_s(pid)
            edges = {"start": times[0] // 1000 + step, "end": times[-1] // 1000}
            if len(await ask("query_range", query=query.format(step=step), step=step, **edges)) != min(8, series):
                raise BenchError(f"the result of {query} is incomplete")
            costs |= {f"{name}, s": time.perf_counter() - began_s, f"{name}, CPU s": process_cpu_s(pid) - cpu_s}
            costs[f"{name}, peak MiB"] = peak_mib(pid)
        costs["CPU at rest, % of a core"] = await rest(servers)
        costs["memory at rest, MiB"], costs["of which not mapped from files, MiB"] = (
            (at_rest := memory_of(pid)).resident,
            at_rest.anonymous,
        )
    return costs | {"a sample, bytes": sum(file_sizes(servers).values()) / series / len(times)}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--directory", help="where the data go; a real disk")
    parser.add_argument("--series", type=int, default=1000)
    parser.add_argument("--days", type=int, default=14)
    parser.add_argument("--churn", action="store_true", help="replace all series every two hours")
    given, results = parser.parse_args(), {}
    end_ms = (int(time.time()) // 3600 - 1) * 3_600_000
    times = range(end_ms - given.days * 86_400_000, end_ms, 15_000)
    for start in (flaredb, victoria_metrics):
        name = start.__name__.replace("_", "-")
        if start is flaredb or shutil.which(name):
            with tempfile.TemporaryDirectory(dir=given.directory) as scratch, Servers(Path(scratch) / name) as servers:
                start(servers)
                results[name] = uvloop.run(measure(servers, given.series, times, given.churn))
                report(servers, "; ".join(f"{what}: {value:.2f}" for what, value in results[name].items()))
    print_table(results)


if __name__ == "__main__":
    main()
