"""LightningStor beside SeaweedFS, three synced copies each: CPU time for requests, listings and healing.

SeaweedFS is run if `weed` is on the PATH. Its metadata are in one filer, ours in three members of ChainFire, whose time
counts. Bodies are random, have a Content-MD5, and are compared when they are read. They are put twice: signed, and
unsigned as SDKs do over TLS. SeaweedFS 4.48 does not compare a body with the SHA-256 that was signed, so only for the
second do both have the same work.
"""

import argparse
import asyncio
import os
import random
import secrets
import shutil
import subprocess
import tempfile
import time
from collections.abc import Awaitable, Callable
from pathlib import Path

import aiohttp
import uvloop

from bench._services import Servers, in_flight, print_table
from bench.harness import HOST, BenchError, percentile
from plasmacloud.base.process import free_ports
from plasmacloud.client import Client, Txn, ops
from plasmacloud.lightningstor.records import head_key
from plasmacloud.s3.accounts import S3Account, S3Path
from plasmacloud.s3.client import S3Client
from plasmacloud.s3.signing import UNSIGNED

SIZES = {"4 KiB": (4 << 10, 6000, 64), "256 KiB": (256 << 10, 800, 16), "8 MiB": (8 << 20, 40, 4)}
"""Bytes, requests, and how many at a time."""
SECRET = secrets.token_hex(16)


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
    gateway = weed("s3", f"-filer={filer}", "-port.iceberg=0", "-port.lance=0")
    servers.urls.append(f"http://{gateway.rpartition('.')[0]}")
    for _ in range(30):
        order = "fs.configure -locationPrefix=/buckets/ -fsync -replication=002 -apply\n"
        done = subprocess.run(
            ["weed", "shell", master, f"-filer={filer}"], input=order, text=True, capture_output=True, timeout=60
        )
        if "fsync" in done.stdout and "error" not in done.stderr:
            return
        time.sleep(1)
    raise BenchError(f"SeaweedFS does not sync: {done.stderr}")


async def measure(servers: Servers, more_keys: int) -> dict[str, float]:
    costs, wall, took_ms = {}, {}, []

    async def cost(row: str, count: int, at_once: int, work: Callable[[int], Awaitable[None]]) -> None:
        before_s, began_s = servers.cpu_s(), time.perf_counter()
        await in_flight(at_once, range(count), work)
        wall[f"{row}, wall ms"] = (time.perf_counter() - began_s) * 1000 / count
        await asyncio.sleep(0.2)  # the third copies
        costs[f"{row}, CPU ms"] = (servers.cpu_s() - before_s) * 1000 / count

    async def put(number: int) -> None:
        await s3.ask("PUT", S3Path("bench", f"{len(body)}/{number:08d}"), body)

    async def put_unsigned(number: int) -> None:
        await s3.ask("PUT", S3Path("bench", f"u{len(body)}/{number:08d}"), body, {"x-amz-content-sha256": UNSIGNED})

    async def get(number: int) -> None:
        if await s3.ask("GET", S3Path("bench", f"{len(body)}/{number:08d}")) != body:
            raise BenchError("an object is not what was put")

    async def page(number: int) -> None:
        began_s, query = (
            time.perf_counter(),
            {"list-type": "2", "prefix": "4096/", "start-after": f"4096/{number * 40:08d}"},
        )
        if (await s3.ask("GET", S3Path("bench"), **query)).count(b"<Contents>") != 1000:
            raise BenchError("a page is not full")
        took_ms.append((time.perf_counter() - began_s) * 1000)

    async with S3Client(S3Account(endpoint=servers.urls[0], access_key="bench", secret_key=SECRET)) as s3:
        body = b"warm"
        await servers.until(lambda: s3.ask("PUT", S3Path("bench")))
        await servers.until(lambda: in_flight(4, range(200), put))
        await asyncio.sleep(3)
        for name, (size, count, at_once) in SIZES.items():
            body = os.urandom(size)
            await cost(f"PUT of {name}", count, at_once, put)
            await cost(f"PUT of {name}, unsigned", count, at_once, put_unsigned)
            await cost(f"GET of {name}", count, at_once, get)
        body = b""
        await in_flight(64, range(more_keys), put)
        await cost("a page of 1000 keys", 100, 1, page)
    return (
        costs
        | wall
        | {
            "a page of 1000 keys, p99 ms": percentile(sorted(took_ms), 0.99),
            "memory, MiB": servers.resident_mib(),
        }
    )


async def heal(servers: Servers) -> dict[str, float]:
    """One machine gets a new disk."""

    async def is_safe() -> bool:
        async with aiohttp.request("GET", f"{servers.urls[2]}/metrics") as answer:
            return "\nplasma_s3_safe 1" in await answer.text()

    servers.processes[2].stop()
    await asyncio.to_thread(shutil.rmtree, servers.directory / "n3/data")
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
    given, results = parser.parse_args(), {}
    for start in (lightningstor, *([seaweedfs] if shutil.which("weed") else [])):
        with tempfile.TemporaryDirectory(dir=given.directory) as scratch, Servers(Path(scratch) / "s3") as servers:
            start(servers)
            results[start.__name__] = uvloop.run(measure(servers, given.more_keys))
            if start is lightningstor:
                results[start.__name__] |= uvloop.run(heal(servers))
                if given.millions:
                    results[start.__name__] |= uvloop.run(list_millions(servers, given.millions * 1_000_000))
    print_table(results)
