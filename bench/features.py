"""Some everyday requests at two sizes, each beside a peer or a floor, with the worst gap first.

It times label look-ups in FlareDB, S3 folder listings, and requests about VMs through the HTTP API and root's command
line. No other feature is covered yet. Prometheus is the peer of FlareDB if it is on the PATH. A floor is a simpler
request to the same servers. The hosts exist only in the store, and no guest runs.
"""

import argparse
import asyncio
import functools
import itertools
import os
import resource
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path
from typing import Final, NamedTuple

import aiohttp
import uvloop

from bench import flaredb, s3
from bench._services import Servers, in_flight
from bench._vm_plane import Plane
from bench.harness import HOST, BenchError, busy_machine, chainfire_cluster
from plasmacloud.base.process import free_ports
from plasmacloud.client import Client
from plasmacloud.common.s3_protocol.accounts import S3Account, S3Path
from plasmacloud.common.s3_protocol.client import S3Client

_REQUESTS: Final = 50
_COMMANDS: Final = 2
_START_S: Final = 180.0
_PLASMA: Final = (sys.executable, "-m", "plasmacloud")


class Cost(NamedTuple):
    """The mean cost of one request. The CPU time is that of the client and all servers."""

    wall_ms: float
    cpu_ms: float
    loopback_kib: float


class Row(NamedTuple):
    """One feature at one size."""

    feature: str
    size: str
    cost: Cost
    reference: str
    reference_cost: Cost

    @property
    def gap(self) -> float:
        return self.cost.cpu_ms / max(self.reference_cost.cpu_ms, 1e-3)


async def measure(servers: Servers, request: Callable[[], Awaitable[object]], count: int = _REQUESTS) -> Cost:
    """Return the cost of a request, after a first one that may fill caches."""

    def meters() -> tuple[float, float, float]:
        children = resource.getrusage(resource.RUSAGE_CHILDREN)
        cpu_s = servers.cpu_s() + time.process_time() + children.ru_utime + children.ru_stime
        received = int(Path("/proc/self/net/dev").read_text().partition(" lo:")[2].split()[0])
        return 1000 * time.perf_counter(), 1000 * cpu_s, received / 1024

    await request()
    before = meters()
    for _ in range(count):
        await request()
    return Cost(*((now - then) / count for now, then in zip(meters(), before, strict=True)))


async def labels(directory: Path, scale: int) -> AsyncIterator[Row]:
    series, now_ms = 10_000 * scale, int(time.time()) * 1000
    (bodies,) = flaredb.requests(series, range(now_ms, now_ms + 1))
    look_ups = {
        "label names": ("labels", {}),
        "label values": ("label/mode/values", {}),
        "label values with a matcher": ("label/mode/values", {"match[]": '{os="os-1"}', "start": f"{now_ms // 1000}"}),
    }

    async def costs(start: Callable[[Servers], None]) -> dict[str, Cost]:
        async def ask(path: str, query: dict[str, str], *, least: int = 10) -> None:
            async with session.get(f"/api/v1/{path}", params=query) as answer:
                if len((await answer.json()).get("data", ())) < least:
                    raise BenchError(f"{start.__name__} has an incomplete answer for {path}")

        with Servers(directory / start.__name__) as servers:
            await asyncio.to_thread(start, servers)
            async with aiohttp.ClientSession(servers.urls[0], raise_for_status=True) as session:
                await servers.until(functools.partial(ask, "labels", {}, least=0), _START_S)
                for body in bodies:
                    (await session.post("/api/v1/write", data=body, headers=flaredb.HEADERS)).release()
                floor = await measure(servers, functools.partial(ask, "query", {"query": "absent"}, least=0))
                found = {name: await measure(servers, functools.partial(ask, *it)) for name, it in look_ups.items()}
                return found | {"": floor}

    ours, peer = await costs(flaredb.flaredb), await costs(flaredb.prometheus) if shutil.which("prometheus") else {}
    for name in look_ups:
        reference = ("Prometheus", peer[name]) if peer else ("an empty query", ours[""])
        yield Row(f"PromQL API: {name}", f"{series} series", ours[name], *reference)


async def folders(directory: Path, scale: int) -> AsyncIterator[Row]:
    count = 20 * scale
    paths = [S3Path("bench", f"{folder:05}/{number}") for folder in range(count) for number in range(10)]

    async def listing(element: bytes, **query: str) -> None:
        query |= {"list-type": "2", "max-keys": str(count)}
        if (await client.ask("GET", S3Path("bench"), **query)).count(element) != count:
            raise BenchError("a page is not full")

    with Servers(directory / "s3") as servers:
        await asyncio.to_thread(s3.lightningstor, servers)
        async with S3Client(S3Account(endpoint=servers.urls[0], access_key="bench", secret_key=s3.SECRET)) as client:
            await servers.until(lambda: client.ask("PUT", S3Path("bench")), _START_S)
            await servers.until(lambda: in_flight(32, paths, lambda path: client.ask("PUT", path, b"")), _START_S)
            cost = await measure(servers, lambda: listing(b"<CommonPrefixes>", delimiter="/"))
            floor = await measure(servers, lambda: listing(b"<Contents>"))
    yield Row("S3: list folders of ten objects", f"{count} folders", cost, "as many objects", floor)


def _start_vm_api(servers: Servers) -> None:
    store = chainfire_cluster(servers.directory)
    servers.callback(store.stop)
    store.start()
    servers.endpoints, listen = [f"{HOST}:{it.client}" for it in store.ports], f"{HOST}:{free_ports(1)[0]}"
    servers.run("api", [*_PLASMA, "vm", "serve", "--listen", listen, "--endpoints", ",".join(servers.endpoints)])
    servers.urls.append(f"http://{listen}")
    servers.processes += store.nodes


async def vms(directory: Path, scale: int) -> AsyncIterator[Row]:
    count, names = 200 * scale, (f"new{number}" for number in itertools.count())

    async def send(path: str, body: object = None) -> None:
        async with session.request("GET" if body is None else "POST", path, json=body) as answer:
            await answer.read()

    async def plasma(*words: str, text: str = "") -> None:
        argv = [*_PLASMA, "vm", *words, "--endpoints", ",".join(servers.endpoints), "--timeout", "60s"]
        done = await asyncio.to_thread(subprocess.run, argv, input=text, capture_output=True, text=True, timeout=600)
        if done.returncode:
            raise BenchError(f"`plasma vm {words[0]}` has failed", hint=done.stderr[-1000:])

    def ten_vms() -> str:
        return "".join(f'[vm.{name}]\nimage = "ticker"\nrunning = false\n' for name in itertools.islice(names, 10))

    requests = {
        "HTTP: get a running VM": lambda: send("/v1/vms/vm00000"),
        "HTTP: create a stopped VM": lambda: send(
            "/v1/vms", {"name": next(names), "image": "ticker", "running": False}
        ),
    }
    commands = {
        "CLI: vm show": lambda: plasma("show", "vm00000"),
        "CLI: vm apply of ten stopped VMs": lambda: plasma("apply", "-", text=ten_vms()),
    }
    with Servers(directory / "vms") as servers:
        await asyncio.to_thread(_start_vm_api, servers)
        async with aiohttp.ClientSession(servers.urls[0], raise_for_status=True) as session:
            await servers.until(lambda: send("/v1/pools"), _START_S)
            async with Client(servers.endpoints, timeout=60) as client, Plane(client, 5 * scale, count, 0, 0):
                floor = await measure(servers, lambda: send("/v1/pools"))
                for name, request in requests.items():
                    yield Row(name, f"{count} VMs", await measure(servers, request), "list the pools", floor)
                floor = await measure(servers, lambda: plasma("list"), _COMMANDS)
                for name, command in commands.items():
                    yield Row(name, f"{count} VMs", await measure(servers, command, _COMMANDS), "vm list", floor)


AREAS: Final = {area.__name__: area for area in (labels, folders, vms)}


async def run(areas: list[str], directory: str | None) -> list[Row]:
    rows = []
    for area, scale in itertools.product(areas, (1, 10)):
        print(f"{area}, scale {scale} ...", file=sys.stderr)
        with tempfile.TemporaryDirectory(dir=directory) as scratch:
            rows += [row async for row in AREAS[area](Path(scratch), scale)]
    return rows


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--directory", help="where the data go; a real disk")
    parser.add_argument("--only", action="append", choices=AREAS, help="an area to time; repeatable")
    given = parser.parse_args()
    print(busy_machine() or f"{os.cpu_count()} cores")
    rows = uvloop.run(run(given.only or list(AREAS), given.directory))
    print(f"{'feature':40}{'size':>14}{'wall ms':>10}{'CPU ms':>10}{'KiB':>10}  {'beside':16}{'CPU ms':>8}{'gap':>8}")
    for row in sorted(rows, key=lambda row: -row.gap):
        figures = "".join(f"{each:10.1f}" for each in row.cost)
        beside = f"{row.reference:16}{row.reference_cost.cpu_ms:8.1f}{row.gap:7.1f}x"
        print(f"{row.feature:40}{row.size:>14}{figures}  {beside}")
