"""Tells whether a step of the release check had the machine to itself, so that its times may be published."""

import contextlib
import os
from collections.abc import Iterable
from pathlib import Path

VERDICT_ONLY = "verdict-only"
"""A file in a step's directory, which says why its times are not published."""
_IDLE_CORES = 0.1
_EXITING, _KERNEL_THREAD = 0x00000004, 0x00200000


def others_cpu_s(proc: Path = Path("/proc")) -> float:
    """Return the CPU time of all other processes and their finished children. Call this while no step runs.

    Kernel threads and the exiting children that process 1 has adopted are left out, because they also do a step's own
    work. Those children can remain for a while: as zombies, or as the init of a PID namespace that waits for a zombie.
    """
    ticks = 0
    for file in proc.glob("[0-9]*/stat"):
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):
            pid, fields = int(file.parent.name), file.read_bytes().rpartition(b")")[2].split()
            is_leftover = fields[1] == b"1" and int(fields[6]) & _EXITING
            if pid != os.getpid() and not int(fields[6]) & _KERNEL_THREAD and not is_leftover:
                ticks += sum(map(int, fields[11 : 13 if pid == 1 else 15]))
    return ticks / os.sysconf("SC_CLK_TCK")


def why_verdict_only(others_s: float, elapsed_s: float, variables: Iterable[str]) -> str:
    """Return why a step's times say nothing about an idle machine with default settings, or an empty string."""
    if changed := sorted(name for name in variables if name.startswith("PLASMA_")):
        return f"the environment sets {', '.join(changed)}"
    # The difference is negative if a busy process has exited, and process 1 has collected it.
    return "other processes were busy" if abs(others_s) > _IDLE_CORES * elapsed_s else ""
