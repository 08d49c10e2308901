"""Measures the resources of a cluster at rest. Its guests keep writing, but their own processes are not counted."""

import asyncio
import contextlib
import os
import time
from collections import Counter, defaultdict
from collections.abc import Mapping
from pathlib import Path
from typing import Final, NamedTuple

from plasmacloud.base.process_info import command_line
from plasmacloud.lab.targets.cluster.storm.operations.vms import MIB
from plasmacloud.lab.targets.cluster.year.deployment import BALLAST, YearDeployment
from plasmacloud.lab.targets.cluster.year.state import Year
from plasmacloud.lab.targets.cluster.year.store_usage import StoreMeter

_IDLE_S: Final = 4.0


class _Process(NamedTuple):
    command: str
    cpu_s: float
    anonymous_bytes: int
    descriptors: int


async def measure_usage(year: Year, store: StoreMeter) -> None:
    """Add a value to each gauge, and write the details that locate a leak to the transcript."""
    await year.storm.api.disconnect()  # The lab's own connections would count as the cluster's descriptors.
    details = await _measure_processes(year.deployment)
    pool_mib, details["files"] = _measure_files(year.deployment)
    store_mib, details["store-keys"] = await year.storm.read(store.measure)
    values = {name: sum(amounts.values()) for name, amounts in details.items()}
    values |= {"pool-size": pool_mib, "store-size": store_mib}
    for name, value in values.items():
        year.observations.usage.setdefault(name, []).append(round(value, 2))
    for title, amounts in (details | {"usage": values}).items():
        year.storm.journal.write(f"    {title}: {', '.join(f'{it} {amounts[it]:.4g}' for it in sorted(amounts))}")


def _measure_files(deployment: YearDeployment) -> tuple[float, Counter[str]]:
    """Return the size of the pool's files in MiB, and the number of files and directories in each place."""
    counts, pool_bytes = Counter[str](), 0
    for name in deployment.names:
        root = deployment.visible_pool(name).parent
        for directory, _, files in os.walk(root):
            parts = Path(directory).relative_to(root).parts
            counts["/".join(parts[:2]) or "."] += 1 + len(files)
            for file in set(files) - {BALLAST} if parts[:1] == ("pool",) else ():
                with contextlib.suppress(FileNotFoundError):
                    pool_bytes += Path(directory, file).lstat().st_blocks * 512
    counts["backups"] = sum(1 + len(files) for _, _, files in os.walk(deployment.backups))
    return pool_bytes / MIB, counts


async def _measure_processes(deployment: YearDeployment) -> dict[str, Mapping[str, float]]:
    """Return each gauge by the processes' command, such as ``pool serve``."""
    before, began_s = _read_processes(deployment), time.monotonic()
    await asyncio.sleep(_IDLE_S)
    after = _read_processes(deployment)
    seconds = time.monotonic() - began_s
    memory, descriptors, cpu = (defaultdict[str, float](float) for _ in range(3))
    for pid, process in after.items():
        memory[process.command] += process.anonymous_bytes / MIB
        descriptors[process.command] += process.descriptors
        cpu[process.command] += 100 * (process.cpu_s - (before[pid].cpu_s if pid in before else 0)) / seconds
    return {"memory": memory, "descriptors": descriptors, "idle-cpu": cpu}


def _read_processes(deployment: YearDeployment) -> dict[int, _Process]:
    """Read the counters of all processes but the guests. proc(5) describes the fields."""
    processes = {}
    for name in deployment.names:
        for pid in set(deployment.processes(name, "")) - set(deployment.processes(name, "guest=")):
            with contextlib.suppress(FileNotFoundError, ProcessLookupError):
                user, system = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[11:13]
                resident, shared = Path(f"/proc/{pid}/statm").read_text().split()[1:3]
                processes[pid] = _Process(
                    " ".join(" ".join(command_line(pid)).partition(" -m plasmacloud ")[2].split()[:2]) or "other",
                    (int(user) + int(system)) / os.sysconf("SC_CLK_TCK"),
                    (int(resident) - int(shared)) * os.sysconf("SC_PAGE_SIZE"),
                    len(os.listdir(f"/proc/{pid}/fd")),
                )
    return processes
