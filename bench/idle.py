"""Clients that only wait: how soon watchers hear of a put, and what an idle watcher and a lease cost, beside etcd.

``latency``: from sending a put to reading its event, over all puts and a sample of the watchers, with nothing else to
do. With very many watchers most of that is the generator reading what it is sent, for both systems. ``KiB each``: what
the nodes' own memory grew by for each watcher. ``CPU us``: of all nodes for each event that was delivered.
``renewals``: how many times a lease is renewed for a second of CPU time.
"""

import argparse
import asyncio
import os
import sys
import tempfile
import time
from collections.abc import Sequence
from contextlib import AsyncExitStack
from pathlib import Path
from typing import NamedTuple

from bench.harness import HOST, BenchError, Cluster, busy_machine, percentile, running
from plasmacloud.rpc.client.channel import Channel, ClientStream
from plasmacloud.rpc.proto import rpc_pb2

WATCH, PUT = "/etcdserverpb.Watch/Watch", "/etcdserverpb.KV/Put"
GRANT, KEEP_ALIVE, REVOKE = (f"/etcdserverpb.Lease/Lease{word}" for word in ("Grant", "KeepAlive", "Revoke"))
PREFIX, END = b"idle/", b"idle0"
CONNECTIONS = 16
SAMPLED = 20
"""Watchers whose events are read; the others' are only taken."""
LEASES = 100
RENEWALS = 100
DEADLINE_S = 120.0


class Watching(NamedTuple):
    """Latencies in ms, in order."""

    latencies_ms: list[float]
    kib: float
    cpu_us: float


async def _note(stream: ClientStream, puts: int, latencies_ms: list[float] | None) -> None:
    """Read all events; with ``latencies_ms``, how old the time in their values is."""
    for _ in range(puts):
        body = await anext(aiter(stream))
        if latencies_ms is not None:
            now = time.perf_counter_ns()
            for event in rpc_pb2.WatchResponse.FromString(body).events:
                latencies_ms.append((now - int(event.kv.value)) / 1e6)


async def _watch(cluster: Cluster, watchers: int, puts: int) -> Watching:
    port = cluster.ports[cluster.leader].client
    create = rpc_pb2.WatchRequest(create_request=rpc_pb2.WatchCreateRequest(key=PREFIX, range_end=END))
    async with asyncio.timeout(DEADLINE_S), AsyncExitStack() as stack:
        channels = [Channel(HOST, port) for _ in range(CONNECTIONS + 1)]
        for channel in channels:
            stack.push_async_callback(channel.close)
        before_mib = cluster.memory().anonymous
        streams = []
        for number in range(watchers):
            stream = await stack.enter_async_context(channels[number % CONNECTIONS].stream(WATCH))
            await stream.send(create.SerializeToString())
            streams.append(stream)
        for stream in streams:
            await anext(aiter(stream))
        kib = 1024 * (cluster.memory().anonymous - before_mib) / watchers
        latencies_ms: list[float] = []
        cpu_s = cluster.cpu_s()
        every = max(1, watchers // SAMPLED)
        reading = [
            asyncio.create_task(_note(stream, puts, None if number % every else latencies_ms))
            for number, stream in enumerate(streams)
        ]
        for number in range(puts):
            request = rpc_pb2.PutRequest(key=PREFIX + b"%d" % number, value=b"%d" % time.perf_counter_ns())
            await channels[-1].unary(PUT, request.SerializeToString(), timeout=DEADLINE_S)
            await asyncio.sleep(0.005 + watchers * 5e-5)  # until everybody has had time to read
        await asyncio.gather(*reading)
        cpu_us = 1e6 * (cluster.cpu_s() - cpu_s) / (puts * watchers)
    return Watching(sorted(latencies_ms), kib, cpu_us)


async def _renew(cluster: Cluster) -> float:
    """Renewals for a second of CPU time."""
    port = cluster.ports[cluster.leader].client
    async with asyncio.timeout(DEADLINE_S), AsyncExitStack() as stack:
        channel = Channel(HOST, port)
        stack.push_async_callback(channel.close)
        for lease in range(1, LEASES + 1):
            grant = rpc_pb2.LeaseGrantRequest(ID=lease, TTL=600).SerializeToString()
            await channel.unary(GRANT, grant, timeout=DEADLINE_S)

        async def renew(lease: int) -> None:
            request = rpc_pb2.LeaseKeepAliveRequest(ID=lease).SerializeToString()
            async with channel.stream(KEEP_ALIVE) as stream:
                for _ in range(RENEWALS):
                    await stream.send(request)
                    answer = rpc_pb2.LeaseKeepAliveResponse.FromString(await anext(aiter(stream)))
                    if answer.TTL != 600:
                        raise BenchError(f"lease {lease} was renewed for {answer.TTL} s, not for 600")

        cpu_s = cluster.cpu_s()
        await asyncio.gather(*map(renew, range(1, LEASES + 1)))
        used_s = cluster.cpu_s() - cpu_s
        for lease in range(1, LEASES + 1):
            revoke = rpc_pb2.LeaseRevokeRequest(ID=lease).SerializeToString()
            await channel.unary(REVOKE, revoke, timeout=DEADLINE_S)
    return LEASES * RENEWALS / max(used_s, 0.01)


def main() -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").split("\n", maxsplit=1)[0])
    parser.add_argument("--watchers", type=int, nargs="+", default=[1, 100, 10_000], help="default: 1 100 10000")
    parser.add_argument("--puts", type=int, default=500, help="of a run; with many watchers fewer (default: 500)")
    parser.add_argument("--directory", type=Path, help="where the data goes: a real disk, not tmpfs")
    arguments = parser.parse_args()
    if (warning := busy_machine()) is not None:
        print(f"warning: {warning}", file=sys.stderr)
    with (
        tempfile.TemporaryDirectory(prefix="plasma-bench-", dir=arguments.directory) as directory,
        running(["etcd", "chainfire"], Path(directory)) as clusters,
    ):
        print(f"{os.cpu_count()} cores\n")
        print(
            f"{'watchers':>8} {'system':<10}{'p50 ms':>9}{'p99 ms':>9}{'KiB each':>10}{'CPU us':>9}   "
            "vs etcd: p50, p99, memory, CPU"
        )
        for watchers in arguments.watchers:
            puts = max(20, arguments.puts // max(1, watchers // 100))
            _print_watching(watchers, clusters, [_measure(cluster, watchers, puts) for cluster in clusters])
        print()
        rates = [asyncio.run(_renew(cluster)) for cluster in clusters]
        for cluster, rate in zip(clusters, rates, strict=True):
            ratio = f"   {rate / rates[0]:.2f}x" if cluster is not clusters[0] else ""
            print(f"leases   {cluster.system:<10}{rate:>9.0f} renewals for a second of CPU time{ratio}")


def _measure(cluster: Cluster, watchers: int, puts: int) -> Watching:
    cluster.leader = cluster.find_leader()
    return asyncio.run(_watch(cluster, watchers, puts))


def _print_watching(watchers: int, clusters: Sequence[Cluster], found: Sequence[Watching]) -> None:
    etcd = found[0]
    for cluster, run in zip(clusters, found, strict=True):
        p50, p99 = percentile(run.latencies_ms, 0.5), percentile(run.latencies_ms, 0.99)
        line = f"{watchers:>8} {cluster.system:<10}{p50:>9.2f}{p99:>9.2f}{run.kib:>10.1f}{run.cpu_us:>9.1f}"
        if run is not etcd:
            ratios = [percentile(etcd.latencies_ms, 0.5) / p50, percentile(etcd.latencies_ms, 0.99) / p99]
            line += f"   {ratios[0]:.2f}x  {ratios[1]:.2f}x"
            line += f"  {etcd.kib / run.kib:.2f}x  {etcd.cpu_us / run.cpu_us:.2f}x" if watchers > 1 else ""
        print(line, flush=True)


if __name__ == "__main__":
    main()
