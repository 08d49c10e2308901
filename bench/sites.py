"""Replication to a second site: its traffic, its memory, and what it adds to the source's CPU time for a commit.

A commit is a random, incompressible write of 4 KiB and a flush, to a disk with two replicas. The CPU time is that of
the source's storage servers, API server and store, without TLS. The peer is the same disk without replication.
"""

import argparse
import asyncio
import contextlib
import os
import random
import statistics
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

import msgspec

from bench._disk_servers import UUID, Pool
from bench.harness import HOST, BenchError, busy_machine, memory_of, process_cpu_s
from plasmacloud.base.address import parse_address
from plasmacloud.base.process import ManagedProcess, free_ports
from plasmacloud.client import Client
from plasmacloud.common.http_api.http_client import HttpFailed, fetch, parse_url
from plasmacloud.vmc.model.records import OWNERS, Owner, Phase, encode_record
from plasmacloud.vmc.storage.builtin.engine.link import Link, dial
from plasmacloud.vmc.storage.shared.nbd import wire

_BLOCK_BYTES: Final = 4096
_DISK_BYTES: Final = 1 << 30


class Site:
    def __init__(self, directory: Path, replicas: int, stack: contextlib.ExitStack) -> None:
        directory.mkdir()
        self.pool, self._url = stack.enter_context(Pool(directory, replicas).running()), f"{HOST}:{free_ports(1)[0]}"
        serve = [sys.executable, "-m", "plasmacloud", "vm", "serve", "--endpoints", self.pool.endpoint]
        self.api = ManagedProcess("api", [*serve, "--listen", self._url], log_path=directory / "api.log")
        self.api.start()
        stack.callback(self.api.stop)

    def call(self, path: str = "", body: object = None) -> Any:
        method, data = ("GET", None) if body is None else ("POST", msgspec.json.encode(body))
        answer = asyncio.run(fetch(method, parse_url(f"{self._url}/v1/site{path}"), body=data, timeout_s=30))
        if answer.status >= 300:
            raise BenchError(answer.body.decode())
        return answer.body and answer.json()

    def until(self, condition: Callable[[list[dict[str, Any]]], object]) -> list[dict[str, Any]]:
        deadline_s, items = time.monotonic() + 90, []
        while time.monotonic() < deadline_s:
            with contextlib.suppress(HttpFailed):
                if condition(items := self.call()["items"]):
                    return items
            time.sleep(0.5)
        raise BenchError(f"the sites did not get ready: {items}")

    def pids(self) -> list[int]:
        pids = [process.pid for process in (self.api, self.pool.store, *self.pool.servers.values())]
        for pid in pids:
            pids += map(int, Path(f"/proc/{pid}/task/{pid}/children").read_text().split())
        return pids


def commit_for(link: Link, site: Site, seconds: float) -> tuple[int, float]:
    """Return the number of commits, and the source's CPU microseconds for each."""
    pids, count, end_s = site.pids(), 0, time.monotonic() + seconds
    before_s = sum(map(process_cpu_s, pids))
    while time.monotonic() < end_s:
        link.ask(
            wire.WRITE, random.randrange(0, _DISK_BYTES, _BLOCK_BYTES), _BLOCK_BYTES, os.urandom(_BLOCK_BYTES)
        ).get()
        link.ask(wire.FLUSH).get()
        count += 1
    time.sleep(1.5)  # The last round belongs to these commits.
    cpu_us = 1e6 * (sum(map(process_cpu_s, pids)) - before_s) / count
    memory_mib = sum(memory_of(pid).resident for pid in pids)
    print(f"  {count / seconds:.0f} commits/s, {cpu_us:.0f} µs of CPU each, {memory_mib:.0f} MiB resident", flush=True)
    return count, cpu_us


async def _act_as_controller(site: Site) -> None:
    async with Client([site.pool.endpoint]) as client:
        await client.put(OWNERS + "disk", encode_record(Owner(uuid=UUID, generation=1, phase=Phase.STOPPED)))


def run(first: Site, second: Site, seconds: float, repeats: int) -> None:
    export = first.pool.create("disk", _DISK_BYTES)
    link = Link(dial(parse_address(export.address, what="the pool"), export.name, None), lambda _: None, strict=False)
    for site in (first, second):
        site.until(lambda _: True)
    print("without replication")
    plain = [commit_for(link, first, seconds)[1] for _ in range(repeats)]
    second.call("/pair", first.call("/token", {}))
    first.call("/add", {"all": True})
    second.until(lambda items: items and items[0]["role"] == "standby")
    asyncio.run(_act_as_controller(second))
    (before,) = second.until(lambda items: items[0]["lag_s"] is not None)
    print("with replication")
    counts, replicated = zip(*(commit_for(link, first, seconds) for _ in range(repeats)), strict=True)
    time.sleep(5)  # The status is written every three seconds.
    (after,) = second.until(lambda items: items[0]["lag_s"] < 2)
    link.release()
    ratio = (after["received_bytes"] - before["received_bytes"]) / (sum(counts) * _BLOCK_BYTES)
    added = statistics.median(replicated) / statistics.median(plain) - 1
    print(f"{ratio:.3f} bytes sent for each byte written; {added:+.0%} of CPU time for a commit")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seconds", type=float, default=10.0, help="of each measurement")
    parser.add_argument("--repeats", type=int, default=3)
    parser.add_argument("--directory", type=Path, help="where to put the data; use a real disk")
    arguments = parser.parse_args()
    if warning := busy_machine():
        print(warning)
    with tempfile.TemporaryDirectory(dir=arguments.directory) as directory, contextlib.ExitStack() as stack:
        first, second = Site(Path(directory, "a"), 2, stack), Site(Path(directory, "b"), 1, stack)
        run(first, second, arguments.seconds, arguments.repeats)
