"""Reads the kernel's counters of the time that a process has waited. See sched-stats.rst, psi.rst and cgroups(7)."""

import contextlib
import os
import re
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from plasmacloud.vmc.host.usage.wait_meter import Reading

_GROUP: Final = re.compile(rb"^0::(.*)", re.MULTILINE)
_STALLED: Final = re.compile(rb"^some .* total=(\d+)")
_SWAPPED: Final = re.compile(rb"^VmSwap:\s*(\d+)", re.MULTILINE)


class WaitCounters:
    """The counters of the machine whose /proc and /sys are below ``root``. A missing counter is not an error."""

    def __init__(self, root: Path = Path("/")) -> None:
        self._proc, self._sys = f"{root / 'proc'}", f"{root / 'sys'}"
        self._links: tuple[float, Mapping[str, tuple[int, int]]] = 0.0, {}

    def process(self, pid: int, at_s: float) -> Reading:
        """Return what the kernel knows of a process. Raises `OSError` if that has ended."""
        folder = f"{self._proc}/{pid}"
        stats = {int(it): _read(f"{folder}/task/{it}/schedstat").split() for it in os.listdir(f"{folder}/task")}
        stalled = _STALLED.search(self._memory_pressure(folder))
        swapped, fields = _SWAPPED.search(_read(f"{folder}/status")), _read(f"{folder}/stat").rpartition(b")")[2]
        if not fields:
            raise ProcessLookupError(pid)
        return Reading(
            at_s,
            # A kernel that does not collect these statistics reports that the thread has never run.
            run_delays_s={thread: int(it[1]) / 1e9 for thread, it in stats.items() if it and int(it[2])},
            major_faults=int(fields.split()[9]),
            is_swapped=int(swapped[1]) > 0 if swapped else None,
            memory_stall_s=int(stalled[1]) / 1e6 if stalled else None,
        )

    def link_load(self, interfaces: Mapping[str, tuple[int, int]], at_s: float) -> float:
        """Return the use of the busiest physical link since the last call, as a share of its speed."""
        physical = {name: it for name, it in interfaces.items() if os.path.exists(self._link_file(name, "device"))}
        (then_s, before), self._links, loads = self._links, (at_s, physical), [0.0]
        for name in physical.keys() & before.keys():
            with contextlib.suppress(ValueError, ZeroDivisionError):  # A link that is down or virtual has no speed.
                size_bytes = max(now - then for now, then in zip(physical[name], before[name], strict=True))
                loads.append(8e-6 * size_bytes / (at_s - then_s) / max(0, int(_read(self._link_file(name, "speed")))))
        return max(loads)

    def _link_file(self, interface: str, name: str) -> str:
        return f"{self._sys}/class/net/{interface}/{name}"

    def _memory_pressure(self, folder: str) -> bytes:
        """Return the pressure of a process's control group or, with version 1 of control groups, of the machine."""
        group = _GROUP.search(_read(f"{folder}/cgroup"))
        own = _read(f"{self._sys}/fs/cgroup{os.fsdecode(group[1])}/memory.pressure") if group else b""
        return own or _read(f"{self._proc}/pressure/memory")


def _read(path: str) -> bytes:
    """Return a small file, or nothing. This takes a third of the time of `Path.read_bytes`."""
    try:
        file = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
        try:
            return os.read(file, 8192)
        finally:
            os.close(file)
    except OSError:
        return b""
