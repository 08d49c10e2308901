"""The running system that cases are sent to, and the meters of what they cost it."""

import asyncio
import contextlib
import re
import resource
import time
from collections import defaultdict
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from string import Template
from typing import Final, NamedTuple

import aiohttp

from plasmacloud.base.waiting import Polling
from plasmacloud.client import Client
from plasmacloud.common.s3_protocol.client import S3Client

_QUIET_WINDOW_S: Final = 0.03
_QUIET_SHARE: Final = 0.3
_SETTLE_S: Final = 2.0
_TICK_S: Final = 0.01
_STARTED = re.compile(r"(?m)^grpc_server_started_total\{.*\} (\S+)$")


class Cost(NamedTuple):
    """The cost of one operation. CPU time and written bytes are those of the client and all servers."""

    wall_ms: float
    cpu_ms: float
    loopback_kib: float
    written_kib: float
    store_requests: float


class _Usage(NamedTuple):
    cpu_s: float
    written_bytes: int


@dataclass
class System:
    """Servers, and what a client needs to reach them. ``values`` replace the ``$names`` in the texts of cases."""

    directory: Path
    http: aiohttp.ClientSession
    pids: Sequence[int] = ()
    store_urls: Sequence[str] = ()
    environment: Mapping[str, str] = field(default_factory=dict)
    values: dict[str, str] = field(default_factory=dict)
    store: Client | None = None
    s3: S3Client | None = None
    peer: "System | None" = None
    numbered_values: defaultdict[int, dict[str, str]] = field(default_factory=lambda: defaultdict(dict))

    def expand(self, text: str) -> str:
        return Template(text).substitute(self.values)

    def without_servers(self) -> "System":
        """Return a system for a program that works alone, and is not charged for the idle servers."""
        return System(self.directory, self.http, environment=self.environment, values=self.values)

    async def measure(self, work: Callable[[], Awaitable[int]]) -> Cost:
        """Return the mean cost of the operations that ``work`` does and counts.

        What the servers do right after their answers counts as their CPU time, but not as wall time.
        """
        requests = await self._store_requests()
        servers, traffic, client, began_s = self._usage(), _loopback_bytes(), _own_usage(), time.perf_counter()
        count = await work()
        wall_s, client_after = time.perf_counter() - began_s, _own_usage()
        servers_after = await self.settle()
        cpu_s = max(0.0, servers_after.cpu_s - servers.cpu_s) + client_after.cpu_s - client.cpu_s
        written = servers_after.written_bytes - servers.written_bytes + client_after.written_bytes
        totals = (
            1000 * wall_s,
            1000 * cpu_s,
            (_loopback_bytes() - traffic) / 1024,
            max(0, written - client.written_bytes) / 1024,
            await self._store_requests() - requests,
        )
        return Cost(*(total / count for total in totals))

    async def settle(self) -> _Usage:
        """Wait a bounded time for the servers to be idle, and return their usage from before that idle moment."""
        usage = self._usage()
        async for _ in Polling(_SETTLE_S if self.pids else 0, 0):
            await asyncio.sleep(_QUIET_WINDOW_S)
            if (now := self._usage()).cpu_s - usage.cpu_s < _QUIET_SHARE * _QUIET_WINDOW_S:
                break
            usage = now
        return usage

    def _usage(self) -> _Usage:
        each = [usage for pid in self.pids for usage in _tree_usage(pid)]
        return _Usage(sum(it.cpu_s for it in each), sum(it.written_bytes for it in each))

    async def _store_requests(self) -> float:
        total = 0.0
        for url in self.store_urls:
            async with self.http.get(f"{url}/metrics") as answer:
                total += sum(map(float, _STARTED.findall(await answer.text())))
        return total


def _tree_usage(pid: int) -> list[_Usage]:
    """Return the usage of a process and of each descendant. Children that have ended count for their parent."""
    with contextlib.suppress(OSError):  # A short-lived child may have ended.
        process = Path(f"/proc/{pid}")
        children = [int(it) for task in process.glob("task/*/children") for it in task.read_text().split()]
        ended_ticks = sum(map(int, (process / "stat").read_text().rpartition(")")[2].split()[13:15]))
        cpu_s = time.clock_gettime(~pid << 3 | 2) + ended_ticks * _TICK_S  # See clock_getcpuclockid(3).
        return [_Usage(cpu_s, _written_bytes(process)), *(usage for it in children for usage in _tree_usage(it))]
    return []


def _own_usage() -> _Usage:
    commands = resource.getrusage(resource.RUSAGE_CHILDREN)
    return _Usage(time.process_time() + commands.ru_utime + commands.ru_stime, _written_bytes(Path("/proc/self")))


def _written_bytes(process: Path) -> int:
    with contextlib.suppress(PermissionError):  # A process with secrets hides its counters from other users than root.
        return int((process / "io").read_text().partition("\nwrite_bytes:")[2].split()[0])
    return 0


def _loopback_bytes() -> int:
    return int(Path("/proc/self/net/dev").read_text().partition(" lo:")[2].split()[0])
