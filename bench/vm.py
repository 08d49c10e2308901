"""The VM plane: what its controller costs at rest, and how soon VMs run again when hosts or their processes die.

Run: ``python -m bench vm [--trials 20] [--only PART] [--hosts 50] [--vms 2000] [--profile FILE]``.

``records``: the real controller on a real store, with hosts and a pool that exist in the store only. ``machines``: the
lab's suites, with QEMU, power cuts and the guests' own ticks. ``idle``: the CPU time of a real host and storage server
without guests, with and without the VMs of other hosts in the store. ``mass``: the failover of a host with 30 idle
guests in an installed cluster, in at most three trials.
"""

import argparse
import asyncio
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from statistics import median
from typing import Final

import msgspec

from bench._vm_idle import measure_idle_machine
from bench._vm_mass_failover import measure_mass_failover
from bench._vm_plane import Plane
from bench.harness import HOST, SYSTEMS, BenchError, busy_machine, process_cpu_s, running, tail
from plasmacloud.base.process import ManagedProcess
from plasmacloud.client import Client
from plasmacloud.lab.engine.evidence import REPORT_JSON
from plasmacloud.lab.engine.result import ScenarioResult
from plasmacloud.lab.targets.vmc.failovers import PARTS

LARGE: Final = 100
"""VMs of a host that dies."""
_MOST_LOSSES: Final = 5
"""Among the records no host comes back, and the others need room."""
_MASS_GUESTS: Final = 30
_MASS_TRIALS: Final = 3
_SETTLED_S: Final = 5.0
_LAB_S: Final = 3600.0
_OTHERS: Final = "Proxmox 2 min; Harvester 5 to 8 min; CloudStack 15 to 20 min; Incus: off by default, no fence"
_SUITES: Final = {
    "vm-power-cut": ("Linux VM and its primary lose power: runs again", "running_ms", 4000.0),
    "vm-host-death": ("host loses its power: ticks elsewhere", "rto_ms", 21_000.0),
    "vm-qemu-kill": ("QEMU is killed: ticks again", "rto_ms", 1000.0),
    "vm-agent-kill": ("agent is killed: another one is there", "agent_ms", None),
    "vm-live-migration": ("moves while it runs: longest time without a tick", "gap_ms", 250.0),
}


class Figure(msgspec.Struct, frozen=True):
    """``values``: of the trials; the median is compared with the target."""

    what: str
    values: list[float]
    unit: str
    target: float | None = None

    def __str__(self) -> str:
        middle, most = median(self.values), max(self.values)
        target = "" if self.target is None else f"<= {self.target:g} {self.unit}"
        met = "" if self.target is None else "yes" if middle <= self.target else "NO"
        return f"{self.what:<52}{middle:>8.1f}{most:>9.1f} {self.unit:<4}{len(self.values):>4}   {target:<11}{met}"


def main() -> None:
    parser = argparse.ArgumentParser(prog="bench vm", description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--trials", type=int, default=20, help="how often each thing dies (default 20)")
    parts = ["records", "idle", "mass", "machines"]
    parser.add_argument("--only", nargs="+", choices=parts, default=parts, help="run only these parts")
    parser.add_argument("--hosts", type=int, default=50)
    parser.add_argument("--vms", type=int, default=2000)
    parser.add_argument("--rest", type=float, default=10.0, metavar="SECONDS", help="how long nothing happens")
    parser.add_argument("--store", choices=list(SYSTEMS), default="chainfire")
    parser.add_argument("--profile", default="", metavar="FILE", help="write there where the controller's time goes")
    options = parser.parse_args()
    options.losses = min(options.trials, _MOST_LOSSES)
    if options.vms < LARGE * options.losses or options.hosts < 2 * options.losses:
        parser.error(f"each trial needs a host with {LARGE} VMs, and others that have room for them")
    if warning := busy_machine():
        print(warning, file=sys.stderr)
    print(f"{'':<52}{'median':>8}{'most':>9}     {'n':>4}   target     met")
    if "records" in options.only:
        with tempfile.TemporaryDirectory() as directory:
            for figure in on_records(Path(directory), options):
                print(figure, flush=True)
    if "idle" in options.only:
        with tempfile.TemporaryDirectory() as directory:
            for figure in on_idle_machine(Path(directory), options):
                print(figure, flush=True)
    if "mass" in options.only:
        for figure in on_full_host(min(options.trials, _MASS_TRIALS)):
            print(figure, flush=True)
    if "machines" in options.only:
        for figure in on_machines(options.trials):
            print(figure, flush=True)
        print("\nA lost host elsewhere, as documented and not measured here:\n" + _OTHERS)


def on_records(directory: Path, options: argparse.Namespace) -> list[Figure]:
    """The controller alone: everybody else answers at once."""
    with running([options.store], directory) as (store,):
        endpoints = [f"{HOST}:{port.client}" for port in store.ports]
        argv = [sys.executable, "-m", "bench._vm_controller", ",".join(endpoints), options.profile]
        controller = ManagedProcess("controller", argv, log_path=directory / "controller.log")
        try:
            return asyncio.run(_measure(endpoints, controller, options))
        except TimeoutError:
            raise BenchError("the controller has not done its work in time", hint=tail(controller.log_path)) from None
        finally:
            controller.stop()


async def _measure(endpoints: list[str], controller: ManagedProcess, options: argparse.Namespace) -> list[Figure]:
    async with (
        Client(endpoints) as client,
        Plane(client, options.hosts, options.vms, options.losses, LARGE) as plane,
    ):
        controller.start()
        await asyncio.sleep(_SETTLED_S)
        rest = await _cpu_share(controller, options.rest)
        changing = asyncio.create_task(plane.change_every_second())
        busy = await _cpu_share(controller, options.rest)
        changing.cancel()
        times = [await plane.lose(host) for host in plane.large_hosts]
    scale = f"{options.vms} VMs on {options.hosts} hosts"
    moved_ms, ran_ms = ([took_s * 1000 for took_s in each] for each in zip(*times, strict=True))
    return [
        Figure(f"controller's CPU, {scale}, at rest", [rest], "%", 10),
        Figure("the same, when a record changes every second", [busy], "%", 10),
        Figure(f"host lost: {LARGE} VMs have a new generation elsewhere", moved_ms, "ms", 2000),
        Figure("the same, until the store says that they run", ran_ms, "ms"),
    ]


async def _cpu_share(controller: ManagedProcess, seconds: float) -> float:
    """Per cent of one core."""
    before_s = process_cpu_s(controller.pid)
    await asyncio.sleep(seconds)
    return 100 * (process_cpu_s(controller.pid) - before_s) / seconds


def on_idle_machine(directory: Path, options: argparse.Namespace) -> Iterator[Figure]:
    """Measure what the VMs of other hosts cost a machine that has none."""
    with running([options.store], directory) as (store,):
        endpoints = [f"{HOST}:{port.client}" for port in store.ports]
        costs = asyncio.run(measure_idle_machine(endpoints, directory, options.hosts, options.vms, options.rest))
    cases = ("no other VMs", f"{options.vms} VMs on other hosts", "the same with a change every second")
    for case, cost in zip(cases, costs, strict=True):
        yield Figure(f"idle machine, {case}", [sum(cost)], "%")
        yield Figure("  of that: keeper and agent", [cost.host], "%")
        yield Figure("  of that: storage server", [cost.storage], "%")
        if cost is not costs[0]:
            yield Figure("  compared with no other VMs", [sum(cost) / sum(costs[0])], "x", 1.5)


def on_full_host(trials: int) -> Iterator[Figure]:
    """Measure the failover of many guests at once, and what it does to the survivors."""
    results = []
    for _ in range(trials):
        with tempfile.TemporaryDirectory() as directory:
            results.append(measure_mass_failover(Path(directory), _MASS_GUESTS))
    lost = [line for result in results for line in result.lost_leases]
    yield Figure(
        f"host loses power: all {_MASS_GUESTS} idle guests write again", [it.took_s for it in results], "s", 10
    )
    yield Figure("  leases that the survivors lost, in all trials", [len(lost)], "", 0)
    for kind in results[0].cpu_s:
        yield Figure(f"  CPU time of {kind}", [result.cpu_s[kind] for result in results], "s")
    for line in lost:
        print(line, file=sys.stderr)


class _Report(msgspec.Struct, frozen=True):
    """What is read of the lab's report."""

    results: list[ScenarioResult]


def on_machines(trials: int) -> Iterator[Figure]:
    """By the lab's suites, whose checks must pass: a fast second copy would be no good figure."""
    for suite, (what, distribution, target) in _SUITES.items():
        with tempfile.TemporaryDirectory() as directory:
            evidence = Path(directory) / suite
            argv = [sys.executable, "-m", "plasmacloud", "lab", "run", suite]
            argv += ["--trials", str(trials), "--out", str(evidence)]
            done = subprocess.run(argv, capture_output=True, text=True, timeout=_LAB_S, check=False)
            if not (evidence / REPORT_JSON).exists():
                raise BenchError(f"{suite} did not run", hint=(done.stderr or done.stdout).strip()[-500:])
            (judged,) = msgspec.json.decode((evidence / REPORT_JSON).read_bytes(), type=_Report).results
        values = judged.distributions.get(distribution)
        if not values:
            raise BenchError(f"{suite}: {judged.verdict.value}, and nothing was measured")
        yield Figure(what, values, "ms", target)
        for part in PARTS if suite == "vm-host-death" else ():
            if judged.distributions.get(part):
                yield Figure(f"  of that: {part.removesuffix('_ms')}", judged.distributions[part], "ms")
        if done.returncode:
            print(f"  {suite}: {judged.verdict.value}; `plasma lab run {suite}` says why", flush=True)


if __name__ == "__main__":
    main()
