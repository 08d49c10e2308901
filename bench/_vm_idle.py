"""What the VMs of other hosts cost an idle machine that runs a real host and a real storage server."""

import asyncio
import contextlib
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Final, NamedTuple

from bench._vm_plane import Plane
from bench.harness import HOST, BenchError, tail
from plasmacloud.base.process import ManagedProcess, free_ports
from plasmacloud.client import Client
from plasmacloud.vmc.model.records import CONTROLLER_ELECTION, HOSTS, POOLS

_NAME: Final = "idle"
_READY_S: Final = 120.0
_SETTLED_S: Final = 10.0


class IdleCost(NamedTuple):
    """CPU time in percent of one core. ``host`` is the keeper and the agent."""

    host: float
    storage: float


async def measure_idle_machine(
    endpoints: list[str], directory: Path, hosts: int, vms: int, seconds: float
) -> tuple[IdleCost, IdleCost, IdleCost]:
    """Return the cost without foreign VMs, with them, and while one of their records changes every second."""
    host = _role(endpoints, directory, "host", "run")
    storage = _role(endpoints, directory, "pool", "serve")

    async def cost() -> IdleCost:
        await asyncio.sleep(_SETTLED_S)
        before = [_cpu_s(each) for each in (host, storage)]
        await asyncio.sleep(seconds)
        return IdleCost(100 * (_cpu_s(host) - before[0]) / seconds, 100 * (_cpu_s(storage) - before[1]) / seconds)

    async with Client(endpoints) as client, contextlib.AsyncExitStack() as stack:
        # One machine of a cluster runs the controller, which is measured separately.
        await client.put(f"{CONTROLLER_ELECTION}/0", "another host")
        for process, key in ((storage, POOLS + _NAME), (host, HOSTS + _NAME)):
            process.start()
            stack.callback(process.stop)
            async with client.mirror([key]) as mirror:
                if not mirror.view and not await mirror.changed(mirror.revision, _READY_S):
                    raise BenchError(f"the {process.name} did not register", hint=tail(process.log_path))
        alone = await cost()
        plane = await stack.enter_async_context(Plane(client, hosts, vms, 0, 0))
        await plane.add_disks()
        at_rest = await cost()
        stack.callback(asyncio.create_task(plane.change_every_second()).cancel)
        return alone, at_rest, await cost()


def _role(endpoints: list[str], directory: Path, role: str, verb: str) -> ManagedProcess:
    argv = [sys.executable, "-m", "plasmacloud", "--endpoints", ",".join(endpoints), role, verb, "--name", _NAME]
    argv += ["--data-dir", str(directory / role), "--listen", f"{HOST}:{free_ports(1)[0]}"]
    return ManagedProcess(role, argv, log_path=directory / f"{role}.log")


def _cpu_s(process: ManagedProcess) -> float:
    """Return the CPU time of a process tree. The kernel's CPU clocks are finer than the ticks in /proc."""
    if not process.running:
        raise BenchError(f"the {process.name} has exited", hint=tail(process.log_path))
    return sum(time.clock_gettime(~pid << 3 | 2) for pid in _tree(process.pid))  # as in clock_getcpuclockid(3)


def _tree(pid: int) -> Iterator[int]:
    yield pid
    for child in Path(f"/proc/{pid}/task/{pid}/children").read_text().split():
        yield from _tree(int(child))
