"""LightningStor beside SeaweedFS, three copies each: CPU time for requests, listings and healing.

SeaweedFS is run if `weed` is on the PATH. Its metadata are in one filer, ours in three members of ChainFire, whose time
counts. Bodies are random, have a Content-MD5, and are compared when they are read. They are put twice: signed, and
unsigned as SDKs do over TLS. SeaweedFS 4.48 does not compare a body with the SHA-256 that was signed, so only for the
second do both hash the same amount.

LightningStor syncs a PUT before it answers. SeaweedFS is configured with ``-fsync``, but ``strace`` shows no sync of
its data or metadata during PUTs of 4 kB.
"""

import argparse
import asyncio
import contextlib
import functools
import itertools
import os
import random
import secrets
import shutil
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Awaitable, Callable, Mapping
from pathlib import Path
from statistics import mean

import aiohttp
import uvloop

from bench._services import Servers, in_flight, print_table
from bench.harness import HOST, BenchError, percentile
from plasmacloud.base.files.identity import accept_replacement
from plasmacloud.base.process import free_ports
from plasmacloud.client import Client, Txn, ops
from plasmacloud.common.s3_protocol.accounts import S3Account, S3Path
from plasmacloud.common.s3_protocol.client import S3Client
from plasmacloud.common.s3_protocol.signing import UNSIGNED
from plasmacloud.lightningstor.records import head_key

SIZES = {"4 KiB": (4 << 10, 3000, 64), "256 KiB": (256 << 10, 400, 16), "8 MiB": (8 << 20, 20, 4)}
"""Bytes, requests in a round, and how many at a time."""
SECRET = secrets.token_hex(16)
Work = Callable[["Measured", int], Awaitable[None]]


def lightningstor(servers: Servers) -> None:
    servers.run_ours("s3", env={"PLASMA_S3_ROOT_USER": "bench", "PLASMA_S3_ROOT_PASSWORD": SECRET})


def seaweedfs(servers: Servers) -> None:
    def weed(name: str, *flags: str) -> str:
        port, grpc = free_ports(2)
        argv = [
            "weed",
            name.partition("-")[0],
            f"-ip.bind={HOST}" if name == "s3" else f"-ip={HOST}",
            f"-port={port}",
            f"-port.grpc={grpc}",
            *flags,
        ]
        servers.run(name, argv, {"AWS_ACCESS_KEY_ID": "bench", "AWS_SECRET_ACCESS_KEY": SECRET})
        return f"{HOST}:{port}.{grpc}"

    master = "-master=" + weed("master", "-telemetry=false", "-mdir=.", "-peers=none", "-defaultReplication=002")
    for number in "123":
        weed(f"volume-{number}", master, "-dir=.", "-max=30")
    filer = weed("filer", master)
    usage = subprocess.run(["weed", "s3", "-h"], text=True, capture_output=True, timeout=60)
    unused_ports = [f"{flag}=0" for flag in ("-port.iceberg", "-port.lance") if flag in usage.stdout + usage.stderr]
    gateway = weed("s3", f"-filer={filer}", *unused_ports)
    servers.urls.append(f"http://{gateway.rpartition('.')[0]}")
    for _ in range(30):
        order = "fs.configure -locationPrefix=/buckets/ -fsync -replication=002 -apply\n"
        done = subprocess.run(
            ["weed", "shell", master, f"-filer={filer}"], input=order, text=True, capture_output=True, timeout=60
        )
        if "fsync" in done.stdout and "error" not in done.stderr:
            return
        time.sleep(1)
    raise BenchError(f"SeaweedFS did not accept its configuration: {done.stderr}")


class Measured:
    """One system, and what its requests have cost in all rounds so far."""

    def __init__(self, servers: Servers, s3: S3Client) -> None:
        self.servers, self.s3, self.body = servers, s3, b"warm"
        self._cpu_ms, self._wall_ms = defaultdict[str, list[float]](list), defaultdict[str, list[float]](list)
        self._pages_ms: list[float] = []

    async def run(self, row: str, numbers: range, at_once: int, work: Work) -> None:
        """One round."""
        before_s, began_s = self.servers.cpu_s(), time.perf_counter()
        await in_flight(at_once, numbers, functools.partial(work, self))
        self._wall_ms[row].append((time.perf_counter() - began_s) * 1000 / len(numbers))
        await asyncio.sleep(0.2)  # the third copies
        self._cpu_ms[row].append((self.servers.cpu_s() - before_s) * 1000 / len(numbers))

    def costs(self) -> dict[str, float]:
        """For the table."""
        return {
            **{f"{row}, CPU ms": mean(each) for row, each in self._cpu_ms.items()},
            **{f"{row}, wall ms": mean(each) for row, each in self._wall_ms.items()},
            "a page of 1000 keys, p99 ms": percentile(sorted(self._pages_ms), 0.99),
            "memory, MiB": self.servers.resident_mib(),
        }

    async def put(self, number: int) -> None:
        """Signed."""
        await self.s3.ask("PUT", S3Path("bench", f"{len(self.body)}/{number:08d}"), self.body)

    async def put_unsigned(self, number: int) -> None:
        """Under other keys."""
        path = S3Path("bench", f"u{len(self.body)}/{number:08d}")
        await self.s3.ask("PUT", path, self.body, {"x-amz-content-sha256": UNSIGNED})

    async def get(self, number: int) -> None:
        """What `put` has written."""
        if await self.s3.ask("GET", S3Path("bench", f"{len(self.body)}/{number:08d}")) != self.body:
            raise BenchError("an object is not what was put")

    async def page(self, number: int) -> None:
        """Of the smallest objects."""
        query = {"list-type": "2", "prefix": "4096/", "start-after": f"4096/{number * 10:08d}"}
        began_s = time.perf_counter()
        if (await self.s3.ask("GET", S3Path("bench"), **query)).count(b"<Contents>") != 1000:
            raise BenchError("a page is not full")
        self._pages_ms.append((time.perf_counter() - began_s) * 1000)


async def measure(systems: Mapping[str, Servers], rounds: int, more_keys: int) -> dict[str, dict[str, float]]:
    """The systems take turns, since the speed of a shared machine changes within a minute."""

    async def in_turns(row: str, count: int, at_once: int, work: Work) -> None:
        print(f"{row} ...", file=sys.stderr)
        for first, each in itertools.product(range(0, rounds * count, count), measured.values()):
            await each.run(row, range(first, first + count), at_once, work)

    async with contextlib.AsyncExitStack() as clients:
        measured = {}
        for name, servers in systems.items():
            account = S3Account(endpoint=servers.urls[0], access_key="bench", secret_key=SECRET)
            each = measured[name] = Measured(servers, await clients.enter_async_context(S3Client(account)))
            await servers.until(functools.partial(each.s3.ask, "PUT", S3Path("bench")))
            await servers.until(functools.partial(in_flight, 4, range(200), each.put))
        await asyncio.sleep(3)
        for name, (size, count, at_once) in SIZES.items():
            for each in measured.values():
                each.body = os.urandom(size)
            await in_turns(f"PUT of {name}", count, at_once, Measured.put)
            await in_turns(f"PUT of {name}, unsigned", count, at_once, Measured.put_unsigned)
            await in_turns(f"GET of {name}", count, at_once, Measured.get)
        for each in measured.values():
            each.body = os.urandom(4000)
        await in_turns("PUT of 4 kB, one client", 100, 1, Measured.put)
        await in_turns("GET of 4 kB, one client", 100, 1, Measured.get)
        for each in measured.values():
            each.body = b""
            await in_flight(64, range(more_keys), each.put)
        await in_turns("a page of 1000 keys", 150, 1, Measured.page)
    return {name: each.costs() for name, each in measured.items()}


async def heal(servers: Servers) -> dict[str, float]:
    """One machine gets a new disk."""

    async def is_safe() -> bool:
        async with aiohttp.request("GET", f"{servers.urls[2]}/metrics") as answer:
            return "\nplasma_s3_safe 1" in await answer.text()

    servers.processes[2].stop()
    await asyncio.to_thread(shutil.rmtree, servers.directory / "n3/data")
    accept_replacement(servers.directory / "n3/data")
    servers.processes[2].start()
    began_s, before_s = time.monotonic(), servers.cpu_s()
    await servers.until(is_safe, 1800)
    return {
        "healing all of that, s": time.monotonic() - began_s,
        "healing all of that, CPU s": servers.cpu_s() - before_s,
    }


async def list_millions(servers: Servers, keys: int) -> dict[str, float]:
    """Pages from anywhere in a large bucket, alone and beside a writer. Its keys are put straight into ChainFire, as
    copies of the record of one object."""

    async def fill(first: int) -> None:
        await store.txn(Txn().then(*(ops.put(head_key("bench", f"m/{first + n:09d}"), record) for n in range(100))))

    async def pages(row: str, *, writing: bool) -> dict[str, float]:
        took_ms = []
        for number in range(1000):
            query = {"list-type": "2", "prefix": "m/", "start-after": f"m/{random.randrange(keys - 1000):09d}"}
            write = asyncio.ensure_future(
                s3.ask("PUT", S3Path("bench", f"m/x{number}")) if writing else asyncio.sleep(0)
            )
            await asyncio.sleep(random.uniform(0, 0.003))
            began_s = time.perf_counter()
            if (await s3.ask("GET", S3Path("bench"), **query)).count(b"<Contents>") != 1000:
                raise BenchError("a page is not full")
            took_ms.append((time.perf_counter() - began_s) * 1000)
            await write
        return {f"{row}, p{share} ms": percentile(sorted(took_ms), share / 100) for share in (50, 99)}

    account = S3Account(endpoint=servers.urls[0], access_key="bench", secret_key=SECRET)
    async with S3Client(account) as s3, Client(servers.endpoints, timeout=60) as store:
        record = (await store.get(head_key("bench", "4096/00000000"))).kvs[0].value
        await in_flight(8, range(0, keys, 100), lambda first: servers.until(lambda: fill(first)))
        await asyncio.sleep(15)
        costs = await pages(f"a page of {keys:,} keys", writing=False) | await pages("beside a writer", writing=True)
    return costs | {"memory with these, MiB": servers.resident_mib()}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--directory", help="where the data go; a real disk")
    parser.add_argument("--more-keys", type=int, default=0, help="empty objects, put before the listings")
    parser.add_argument("--millions", type=int, default=0, help="of keys, for listings of ours alone; 1 GB each")
    parser.add_argument("--rounds", type=int, default=4, help="of each row, for each system")
    given = parser.parse_args()
    with tempfile.TemporaryDirectory(dir=given.directory) as scratch, Servers(Path(scratch) / "ours") as ours:
        lightningstor(ours)
        with Servers(Path(scratch) / "peer") as peer:
            systems = {"lightningstor": ours}
            if shutil.which("weed"):
                seaweedfs(systems.setdefault("seaweedfs", peer))
            results = uvloop.run(measure(systems, given.rounds, given.more_keys))
        results["lightningstor"] |= uvloop.run(heal(ours))
        if given.millions:
            results["lightningstor"] |= uvloop.run(list_millions(ours, given.millions * 1_000_000))
    print_table(results)
