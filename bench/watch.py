"""Watchers of one prefix while keys in it are put: events per second, latency and CPU, beside etcd.

Every put has to reach every watcher, each on a stream of its own over a few connections to the leader. ``CPU/put`` is
that of all nodes for a put and everything it causes; ``CPU/event`` is what a watcher adds to that: the difference to
the same puts with nobody watching, for each event delivered. Alternating between the systems, medians of the rounds.
``p99``: from sending a put until a watcher has read its event, one put at a time. With many watchers most of that is
the time of this one process, which reads for all of them.
"""

import argparse
import asyncio
import os
import statistics
import sys
import tempfile
import time
from collections.abc import Sequence
from contextlib import AsyncExitStack
from pathlib import Path
from typing import NamedTuple

from bench.harness import HOST, BenchError, Cluster, busy_machine, running
from plasmacloud.rpc.client.channel import Channel, ClientStream
from plasmacloud.rpc.proto import rpc_pb2

WATCH, PUT = "/etcdserverpb.Watch/Watch", "/etcdserverpb.KV/Put"
PREFIX, END = b"bench/", b"bench0"
CONNECTIONS = 16
IN_FLIGHT = 16
DEADLINE_S = 180.0


class Run(NamedTuple):
    """One run. ``events``: delivered, per second; with nobody watching, puts."""

    events_per_s: float
    cpu_us: float  # of all nodes, for one put
    p99_ms: float


async def _count(stream: ClientStream, puts: int) -> None:
    """Read until all puts were heard of. Raises `BenchError` when one comes twice."""
    heard = 0
    async for body in stream:
        heard += len(rpc_pb2.WatchResponse.FromString(body).events)
        if heard >= puts:
            break
    if heard != puts:
        raise BenchError(f"a watcher heard of {heard} puts, and there were {puts}")


async def _put(channel: Channel, numbers: Sequence[int]) -> None:
    for number in numbers:
        request = rpc_pb2.PutRequest(key=PREFIX + b"%d" % (number % 100), value=b"v" * 100)
        await channel.unary(PUT, request.SerializeToString(), timeout=DEADLINE_S)


async def _run(cluster: Cluster, watchers: int, puts: int) -> Run:
    port = cluster.ports[cluster.leader].client
    create = rpc_pb2.WatchRequest(create_request=rpc_pb2.WatchCreateRequest(key=PREFIX, range_end=END))
    async with asyncio.timeout(DEADLINE_S), AsyncExitStack() as stack:
        channels = [Channel(HOST, port) for _ in range(CONNECTIONS + 1)]
        for channel in channels:
            stack.push_async_callback(channel.close)
        streams = []
        for number in range(watchers):
            stream = await stack.enter_async_context(channels[number % CONNECTIONS].stream(WATCH))
            await stream.send(create.SerializeToString())
            streams.append(stream)
        for stream in streams:
            await anext(aiter(stream))
        before_s, cpu_s = time.perf_counter(), cluster.cpu_s()
        writers = [_put(channels[-1], range(first, puts, IN_FLIGHT)) for first in range(IN_FLIGHT)]
        await asyncio.gather(*writers, *(_count(stream, puts) for stream in streams))
        took_s = time.perf_counter() - before_s
        cpu_us = 1e6 * (cluster.cpu_s() - cpu_s) / puts
        return Run(puts * max(1, watchers) / took_s, cpu_us, await _p99_ms(channels[-1], streams))


async def _p99_ms(channel: Channel, streams: Sequence[ClientStream]) -> float:
    async def heard(stream: ClientStream) -> float:
        await _count(stream, 1)
        return time.perf_counter()

    if not streams:
        return 0.0
    delays_s: list[float] = []
    for number in range(min(500, max(5, 20_000 // len(streams)))):
        waiting = asyncio.gather(*map(heard, streams))
        await asyncio.sleep(0)
        sent_s = time.perf_counter()
        await _put(channel, [number])
        delays_s += [at_s - sent_s for at_s in await waiting]
    return 1e3 * statistics.quantiles(delays_s, n=100)[-1]


def measure(cluster: Cluster, watchers: int, puts: int) -> Run:
    """One run against the leader."""
    cluster.leader = cluster.find_leader()
    return asyncio.run(_run(cluster, watchers, puts))


def main() -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").split("\n", maxsplit=1)[0])
    parser.add_argument("--watchers", type=int, nargs="+", default=[1, 100, 1000, 10_000], help="default: %(default)s")
    parser.add_argument("--puts", type=int, default=1000, help="of a run; with many watchers fewer (default: 1000)")
    parser.add_argument("--rounds", type=int, default=3, help="runs of each; medians are printed (default: 3)")
    parser.add_argument("--directory", type=Path, help="where the data goes: a real disk, not tmpfs")
    arguments = parser.parse_args()
    if (warning := busy_machine()) is not None:
        print(f"warning: {warning}", file=sys.stderr)
    with (
        tempfile.TemporaryDirectory(prefix="plasma-bench-", dir=arguments.directory) as directory,
        running(["etcd", "chainfire"], Path(directory)) as clusters,
    ):
        print(f"{IN_FLIGHT} puts in flight, medians of {arguments.rounds}, {os.cpu_count()} cores\n")
        print(
            f"{'watchers':>8} {'system':<10}{'events/s':>10}{'CPU/put µs':>12}{'CPU/event µs':>14}"
            f"{'p99 ms':>9}   vs etcd: rate, CPU"
        )
        alone: dict[str, float] = {}
        for watchers in [0, *arguments.watchers]:
            puts = max(2 * IN_FLIGHT, arguments.puts // max(1, watchers // 100))
            found: dict[str, list[Run]] = {cluster.system: [] for cluster in clusters}
            for _ in range(arguments.rounds):
                for cluster in clusters:
                    found[cluster.system].append(measure(cluster, watchers, puts))
            _print(watchers, found, alone)


def _print(watchers: int, found: dict[str, list[Run]], alone: dict[str, float]) -> None:
    medians = {system: Run(*map(statistics.median, zip(*runs, strict=True))) for system, runs in found.items()}
    etcd = medians["etcd"]
    for system, run in medians.items():
        alone.setdefault(system, run.cpu_us)
        event = f"{(run.cpu_us - alone[system]) / watchers:>14.1f}{run.p99_ms:>9.1f}" if watchers else " " * 23
        line = f"{watchers:>8} {system:<10}{run.events_per_s:>10.0f}{run.cpu_us:>12.0f}{event}"
        if system != "etcd":
            line += f"   {run.events_per_s / etcd.events_per_s:.2f}x  {etcd.cpu_us / run.cpu_us:.2f}x"
        print(line, flush=True)


if __name__ == "__main__":
    main()
