"""Servers of HTTP for the benches of objects and metrics: all on loopback, with their CPU time counted together."""

import asyncio
import contextlib
import os
import sys
import time
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from pathlib import Path
from typing import TypeVar

import aiohttp

from bench.harness import HOST, BenchError, chainfire_cluster, memory_of, process_cpu_s, tail
from plasmacloud.base.errors import PlasmaError
from plasmacloud.base.process import ManagedProcess, free_ports

T = TypeVar("T")


class Servers(contextlib.ExitStack):
    """All processes of one system. ``urls``: where clients go."""

    def __init__(self, directory: Path) -> None:
        super().__init__()
        directory.mkdir()
        self.directory = directory
        self.processes: list[ManagedProcess] = []
        self.urls: list[str] = []
        self.endpoints: list[str] = []

    def run(self, name: str, argv: Sequence[object], env: Mapping[str, str] | None = None) -> None:
        """In a directory of its own."""
        (cwd := self.directory / name).mkdir()
        environment = {**os.environ, **(env or {})}
        process = ManagedProcess(name, [*map(str, argv)], log_path=cwd.with_suffix(".log"), cwd=cwd, env=environment)
        process.start()
        self.callback(process.kill)
        self.processes.append(process)

    def run_ours(self, service: str, *flags: str, env: Mapping[str, str] | None = None) -> None:
        """Three members of ChainFire, and three servers on it."""
        store = chainfire_cluster(self.directory)
        self.callback(store.stop)
        store.start()
        self.endpoints = [f"{HOST}:{ports.client}" for ports in store.ports]
        endpoints = ",".join(self.endpoints)
        for name in ("n1", "n2", "n3"):
            listen, peer = (f"{HOST}:{port}" for port in free_ports(2))
            serve = [
                sys.executable,
                "-m",
                "plasmacloud",
                service,
                "serve",
                "--name",
                name,
                "--data-dir",
                "data",
                *flags,
            ]
            self.run(name, [*serve, "--listen", listen, "--listen-peer", peer, "--endpoints", endpoints], env)
            self.urls.append(f"http://{listen}")
        self.processes += store.nodes

    def cpu_s(self) -> float:
        """So far."""
        return sum(process_cpu_s(process.pid) for process in self.processes)

    def resident_mib(self) -> float:
        """Now."""
        return sum(memory_of(process.pid).resident for process in self.processes)

    async def until(self, condition: Callable[[], Awaitable[object]], within_s: float = 60.0) -> None:
        """Until it neither fails nor is False."""
        deadline_s, problem = time.monotonic() + within_s, "not in time"
        while time.monotonic() < deadline_s and all(process.running for process in self.processes):
            try:
                if await condition() is not False:
                    return
            except (aiohttp.ClientError, PlasmaError) as error:
                problem = str(error)
            await asyncio.sleep(0.1)
        raise BenchError(problem, hint="\n".join(tail(each.log_path) for each in self.processes))


async def in_flight(count: int, items: Iterable[T], work: Callable[[T], Awaitable[object]]) -> None:
    """All items, so many at a time."""
    left = iter(items)

    async def worker() -> None:
        for item in left:
            await work(item)

    await asyncio.gather(*(worker() for _ in range(count)))


def print_table(results: Mapping[str, Mapping[str, float]]) -> None:
    """A column for each system, ours first. All figures are costs: a ratio above 1 says that ours is lower."""
    ours, *others = results.values()
    print(f"{'':44}" + "".join(f"{name:>24}" for name in results))
    for row, cost in ours.items():
        cells = [f"{each[row]:.2f} ({each[row] / max(cost, 1e-9):.2f}x)" if row in each else "-" for each in others]
        print(f"{row:44}{cost:24.2f}" + "".join(f"{cell:>24}" for cell in cells))
