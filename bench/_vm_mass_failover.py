"""Cuts the power of a host with many idle guests, in an installed cluster with TLS and no restart delay."""

import asyncio
import contextlib
import time
from collections.abc import Callable
from pathlib import Path
from typing import Final, NamedTuple

import msgspec

from bench.harness import BenchError, process_cpu_s
from plasmacloud.base.waiting import Polling
from plasmacloud.sandbox.cloud.local_cloud import LocalCloud
from plasmacloud.sandbox.cloud.plan import CloudPlan, MachinePlan, roles
from plasmacloud.sandbox.network.machines import Machines, machines_problem

_VICTIM: Final = "n1"
_SURVIVORS: Final = ("n2", "n3")
_TIMEOUT_S: Final = 180.0
_LEASE_LOST: Final = "giving up lease"
"""What `plasmacloud.client.leases.Lease` logs, in every role."""
_PROCESSES: Final = {
    "qemu-system": "QEMU",
    "pool serve": "storage servers",
    "chainfire serve": "store members",
    "host run": "keepers",
    "agent": "agents",
}
_BOOT_SECTOR: Final = bytes.fromhex(
    "31c0 8ec0"  # ES = 0
    "b80103 b90200 ba8000 bb007c cd13 72f0"  # Write the second sector through the BIOS, until that succeeds.
    "baf803 b023 ee"  # Print "#" on the serial port.
    "b91b00 fb f4 e2fc ebe1"  # Sleep for 27 timer ticks, which is 1.5 s, and repeat.
)


class MassFailover(NamedTuple):
    """The time until the last guest wrote again, and the survivors' CPU time until then, by kind of process.

    ``lost_leases`` has the log lines of the leases that the survivors lost before all disks were replicated again.
    """

    took_s: float
    cpu_s: dict[str, float]
    lost_leases: list[str]


def measure_mass_failover(directory: Path, guests: int) -> MassFailover:
    """Run one trial. Raises `PlasmaError`."""
    if problem := machines_problem():
        raise BenchError(problem)
    names = [_VICTIM, *_SURVIVORS]
    tables = roles("store", "pool", host={"cpus": guests, "memory": f"{guests}GiB"})
    with contextlib.closing(Machines(names, directory)) as machines:
        machines.open()
        plans = tuple(MachinePlan(name, machines.address(name), directory / name, tables) for name in names)
        plan = CloudPlan(plans, restart_delay_s=0, auto_repair="off")  # The guests must stay on the victim.
        with contextlib.closing(LocalCloud(plan, directory, machines, timeout_s=_TIMEOUT_S)) as cloud:
            asyncio.run(_prepare(cloud, directory, guests))
            return asyncio.run(_cut_power(cloud, machines, guests))


async def _prepare(cloud: LocalCloud, directory: Path, guests: int) -> None:
    image, declarations = directory / "idle.raw", directory / "vms.toml"
    image.write_bytes((_BOOT_SECTOR.ljust(510, b"\0") + b"\x55\xaa").ljust(1 << 20, b"\0"))
    declarations.write_text("".join(f'[vm.g{number}]\nimage = "idle"\nmemory = "16MiB"\n' for number in range(guests)))
    await cloud.start()
    await cloud.plasma("image", "import", image, "--as", "idle", "--no-cloud-init")
    for name in _SURVIVORS:
        await cloud.plasma("host", "drain", name, "--keep-disks")
    await cloud.plasma("vm", "apply", declarations)
    await _wait(lambda: _count_writers(cloud, _VICTIM) == guests, "the guests have not started")
    for name in _SURVIVORS:
        await cloud.plasma("host", "undrain", name)
    await _wait_for_replicas(cloud, guests)
    if _count_writers(cloud, *_SURVIVORS):
        raise BenchError("guests failed over before the power cut", hint="run the benchmark on an idle machine")


async def _cut_power(cloud: LocalCloud, machines: Machines, guests: int) -> MassFailover:
    lost_before, cpu_before_s, began_s = _lost_leases(cloud), _cpu_s(machines), time.monotonic()
    await cloud.power_off(_VICTIM)
    await _wait(lambda: _count_writers(cloud, *_SURVIVORS) == guests, "the guests have not failed over")
    took_s = time.monotonic() - began_s
    cpu_s = {kind: used_s - cpu_before_s.get(kind, 0.0) for kind, used_s in _cpu_s(machines).items()}
    await _wait_for_replicas(cloud, guests)
    return MassFailover(took_s, cpu_s, sorted(_lost_leases(cloud) - lost_before))


async def _wait(condition: Callable[[], bool], problem: str) -> None:
    async for _ in Polling(_TIMEOUT_S, 0.1):
        if condition():
            return
    raise BenchError(f"{problem} after {_TIMEOUT_S:g} s")


async def _wait_for_replicas(cloud: LocalCloud, guests: int) -> None:
    async for _ in Polling(_TIMEOUT_S, 4.0):
        status = msgspec.json.decode((await cloud.run("status", "-o", "json", on=_SURVIVORS[0])).output)
        if {"value": f"{guests} of {guests}", "says": "Disks with a synchronous replica"} in status["figures"]:
            return
    raise BenchError(f"the disks are not replicated after {_TIMEOUT_S:g} s")


def _count_writers(cloud: LocalCloud, *names: str) -> int:
    """Return how many guests have completed a write on these machines."""
    consoles = (file for name in names for file in cloud.servers[name].plan.directory.glob("host/vms/*.console"))
    return len({file.name for file in consoles if b"#" in file.read_bytes()})


def _lost_leases(cloud: LocalCloud) -> set[str]:
    return {
        f"{name} {log.stem}: {line}"
        for name in _SURVIVORS
        for log in cloud.servers[name].plan.run_dir.glob("log/*.log")
        for line in log.read_text(errors="replace").splitlines()
        if _LEASE_LOST in line
    }


def _cpu_s(machines: Machines) -> dict[str, float]:
    networks = {Path(f"/proc/{machines.pid(name)}/ns/net").readlink() for name in _SURVIVORS}
    used_s = dict.fromkeys((*_PROCESSES.values(), "others"), 0.0)
    for process in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):
            if (process / "ns/net").readlink() in networks:
                command = (process / "cmdline").read_text(errors="replace").replace("\0", " ")
                kind = next((kind for words, kind in _PROCESSES.items() if words in command), "others")
                used_s[kind] += process_cpu_s(int(process.name))
    return used_s
