"""Replication to a second site: its traffic, its memory, and what it adds to the source's CPU time for a commit.

A commit is a random, incompressible write of 4 KiB and a flush, to a disk with two replicas. The CPU time is that of
the source's storage servers, API server and store, without TLS. The peer is an equal source without a second site,
which gets the same commits in turn.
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
from plasmacloud.common.http_api.http_client import fetch, parse_url
from plasmacloud.common.http_api.http_session import HttpFailed
from plasmacloud.vmc.model.records import ALIVE, OWNERS, HostLease, Owner, Phase, encode_record
from plasmacloud.vmc.storage.builtin.engine.link import Link, dial
from plasmacloud.vmc.storage.shared.nbd import wire

_BLOCK_BYTES: Final = 4096
_DISK_BYTES: Final = 1 << 30


class Site:
    def __init__(self, pool: Pool, stack: contextlib.ExitStack) -> None:
        self.pool, self.port = pool, free_ports(1)[0]
        self._url, log_path = f"{HOST}:{self.port}", pool.store.log_path.with_name("api.log")
        serve = [sys.executable, "-m", "plasmacloud", "vm", "serve", "--endpoints", pool.endpoint]
        self.api = ManagedProcess("api", [*serve, "--listen", self._url], log_path=log_path)
        self.api.start()
        stack.callback(self.api.stop)

    def call(self, path: str = "", body: object = None) -> Any:
        method, data = ("GET", None) if body is None else ("POST", msgspec.json.encode(body))
        answer = asyncio.run(fetch(method, parse_url(f"{self._url}/v1/site{path}"), body=data, timeout_s=30))
        if answer.status >= 300:
            raise BenchError(answer.body.decode())
        return answer.body and answer.json()

    def until(self, condition: Callable[[list[dict[str, Any]]], object], within_s: float = 90) -> list[dict[str, Any]]:
        deadline_s, items = time.monotonic() + within_s, []
        while time.monotonic() < deadline_s:
            with contextlib.suppress(HttpFailed):
                if condition(items := self.call()["items"]):
                    return items
            time.sleep(0.5)
        raise BenchError(f"the sites did not get ready: {items}")

    def put(self, key: str, record: msgspec.Struct) -> None:
        async def put() -> None:
            async with Client([self.pool.endpoint]) as client:
                await client.put(key, encode_record(record))

        asyncio.run(put())

    def create_disk(self) -> Link:
        export = self.pool.create("disk", _DISK_BYTES)
        return Link(
            dial(parse_address(export.address, what="the pool"), export.name, None), lambda _: None, strict=False
        )

    def cpu_s(self) -> float:
        return sum(map(process_cpu_s, self.pids()))

    def pids(self) -> list[int]:
        pids = [process.pid for process in (self.api, self.pool.store, *self.pool.servers.values())]
        for pid in pids:
            pids += map(int, Path(f"/proc/{pid}/task/{pid}/children").read_text().split())
        return pids


def commit_for(links: dict[Site, Link], seconds: float) -> tuple[int, float]:
    """Commit to both sources in turn. Return the commits of each, and the ratio of their CPU times."""
    count, end_s, before_s = 0, time.monotonic() + seconds, {site: site.cpu_s() for site in links}
    while time.monotonic() < end_s:
        offset, data = random.randrange(0, _DISK_BYTES, _BLOCK_BYTES), os.urandom(_BLOCK_BYTES)
        for link in links.values():
            link.ask(wire.WRITE, offset, _BLOCK_BYTES, data).get()
            link.ask(wire.FLUSH).get()
        count += 1
    time.sleep(1.2)  # The last round belongs to these commits.
    plain_us, replicated_us = (1e6 * (site.cpu_s() - before_s[site]) / count for site in links)
    memory = " and ".join(f"{sum(memory_of(pid).resident for pid in site.pids()):.0f}" for site in links)
    print(
        f"{count / seconds:5.0f} commits/s: {plain_us:.0f} and {replicated_us:.0f} µs of CPU; {memory} MiB", flush=True
    )
    return count, replicated_us / plain_us


def replicate(first: Site, second: Site, *urls: str, within_s: float = 90) -> dict[str, Any]:
    """Pair the sites, and return the standby's status after its first copy. The bench acts as host and controller."""
    first.put(ALIVE + "bench", HostLease(incarnation="1"))  # A site without hosts gets no new standby.
    for site in (first, second):
        site.until(lambda _: True)
    second.call("/pair", first.call("/token", {"urls": urls}))
    first.call("/add", {"all": True})
    second.until(lambda items: items and items[0]["role"] == "standby")
    second.put(OWNERS + "disk", Owner(uuid=UUID, generation=1, phase=Phase.STOPPED))
    return second.until(lambda items: items[0]["lag_s"] is not None and items[0]["lag_s"] < 5, within_s)[0]


def run(plain: Site, first: Site, second: Site, seconds: float, repeats: int) -> None:
    links = {site: site.create_disk() for site in (plain, first)}
    plain.until(lambda _: True)
    before = replicate(first, second)
    print("without and with replication")
    counts, cpu_ratios = zip(*(commit_for(links, seconds) for _ in range(repeats)), strict=True)
    time.sleep(5)  # The status is written every three seconds.
    (after,) = second.until(lambda items: items[0]["lag_s"] < 2)
    for link in links.values():
        link.release()
    ratio = (after["received_bytes"] - before["received_bytes"]) / (sum(counts) * _BLOCK_BYTES)
    added = statistics.median(cpu_ratios) - 1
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
        sites = []
        for name, replicas in (("plain", 2), ("a", 2), ("b", 1)):
            Path(directory, name).mkdir()
            sites.append(Site(stack.enter_context(Pool(Path(directory, name), replicas).running()), stack))
        run(sites[0], sites[1], sites[2], arguments.seconds, arguments.repeats)
