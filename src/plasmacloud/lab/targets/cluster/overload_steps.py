"""The steps of ``cluster-overload``: all machines are starved of CPU time, and must recover by themselves.

Each machine runs in short slices at random times, as under an overcommitted hypervisor. Its kernel keeps serving its
sockets, and no other process of this computer is affected.
"""

import asyncio
import random
import time
from pathlib import Path
from typing import Final

from plasmacloud.base.tasks import run_all
from plasmacloud.lab.targets.cluster.rig import NAMES, ClusterRig
from plasmacloud.lab.targets.cluster.workloads import check_ticks, until_ticking

STARVED_S: Final = 30
_VMS: Final = ("web", "db", "mail")
_RUNS_S: Final = 0.04
_PAUSES_S: Final = (0.2, 1.6)
_MOST_RUNNING: Final = 0.25
"""The fault counts only if no machine could run for more than this share of the time."""
_SAMPLE_S: Final = 10.0
_MOST_CONNECTIONS: Final = 2.0
"""The limit on the rate of new connections, as a multiple of that of the idle cluster."""


async def drive_overload(rig: ClusterRig) -> None:
    await rig.init_and_join(())
    for vm in _VMS:
        await rig.plasma("h1", "vm", "create", "ticker", vm)
    await rig.until_protected()
    idle = await _connection_rate(rig, _SAMPLE_S)

    rig.progress.doing = "starving the machines"
    rig.record_fault("cpu-starved", *NAMES)
    await run_all(_check_connections(rig, "during", STARVED_S, idle), *(starve(rig, host) for host in NAMES))
    ended_s = time.monotonic()
    for vm in _VMS:
        await until_ticking(rig, vm)
    rig.measure("rto_ms", ended_s)
    await rig.until_protected()
    await _check_connections(rig, "after", _SAMPLE_S, idle)
    await check_ticks(rig, _VMS)


async def starve(rig: ClusterRig, host: str) -> None:
    rng, began_s, paused_s = random.Random(f"{rig.plan.seed} {host}"), time.monotonic(), 0.0
    while time.monotonic() < began_s + STARVED_S:
        try:
            await rig.machines.freeze(host)
            await asyncio.sleep(pause_s := rng.uniform(*_PAUSES_S))
        finally:
            rig.machines.thaw(host)
        paused_s += pause_s
        await asyncio.sleep(_RUNS_S)
    share = 1 - paused_s / (time.monotonic() - began_s)
    text = f"{host} could run for at most {share:.0%} of the time"
    rig.record_proof("cpu-starved", share <= _MOST_RUNNING, text)
    rig.observe("starved", text, ok=share <= _MOST_RUNNING)


async def _check_connections(rig: ClusterRig, when: str, duration_s: float, idle: float) -> None:
    rate = await _connection_rate(rig, duration_s)
    text = f"{rate:.1f} new connections a second {when} the overload, and {idle:.1f} before it"
    rig.observe(f"connections-{when}", text, ok=rate <= _MOST_CONNECTIONS * idle)


async def _connection_rate(rig: ClusterRig, duration_s: float) -> float:
    """Return how many TCP connections the machines open each second, as their kernels count them."""

    def opened(host: str) -> int:
        lines = Path(f"/proc/{rig.machines.pid(host)}/net/snmp").read_text().splitlines()
        names, values = (line.split() for line in lines if line.startswith("Tcp:"))
        return int(values[names.index("ActiveOpens")])

    before, began_s = sum(map(opened, NAMES)), time.monotonic()
    await asyncio.sleep(duration_s)
    return (sum(map(opened, NAMES)) - before) / (time.monotonic() - began_s)
