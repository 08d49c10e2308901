"""Reads usage counters from /proc and /sys. The formats are described in proc(5) and the kernel's iostats.rst."""

import os
from collections.abc import Iterable
from pathlib import Path
from typing import Final

from plasmacloud.vmc.host.usage.samples import Sample

_TICKS_PER_S: Final = os.sysconf("SC_CLK_TCK")
_PAGE_BYTES: Final = os.sysconf("SC_PAGE_SIZE")
_SECTOR_BYTES: Final = 512  # in /proc/diskstats, whatever the sector size of the device

Pair = tuple[int, int]


def total(pairs: Iterable[Pair]) -> Pair | tuple[None, None]:
    """Add up pairs of counters. Without any, both are unknown."""
    firsts, seconds = tuple(zip(*pairs, strict=True)) or ((), ())
    return (sum(firsts), sum(seconds)) if firsts else (None, None)


class KernelCounters:
    """The counters of the machine whose /proc and /sys are below ``root``. Methods raise `OSError`."""

    def __init__(self, root: Path = Path("/")) -> None:
        self._proc = root / "proc"
        self._sys = root / "sys"

    def host(self, at_s: float) -> Sample:
        """Sample the whole machine. Only hardware is counted, since RAID, bonds and bridges repeat its traffic."""
        user, nice, system, _idle, _iowait, irq, softirq = map(int, self._lines("stat")[0].split()[1:8])
        memory, nics = self._memory(), self.interfaces()
        physical = [name for name in nics if (self._sys / "class/net" / name / "device").exists()]
        counted = physical or [name for name in nics if name != "lo" and not name.startswith("plasm")]  # a container
        disks = [
            (int(fields[5]) * _SECTOR_BYTES, int(fields[9]) * _SECTOR_BYTES)
            for fields in map(str.split, self._lines("diskstats"))
            if (self._sys / "block" / fields[2].replace("/", "!") / "device").exists()
        ]
        busy_s = (user + nice + system + irq + softirq) / _TICKS_PER_S  # Guest time is part of user time.
        used = memory["MemTotal"] - memory["MemAvailable"]
        return Sample(at_s, 0, busy_s, used, *total(disks), *total(nics[name] for name in counted))

    def size(self) -> Pair:
        """Return the machine's number of CPUs and its bytes of memory."""
        return sum(line.startswith("cpu") for line in self._lines("stat")) - 1, self._memory()["MemTotal"]

    def process(self, pid: int) -> tuple[float, int]:
        """Return the CPU seconds and the resident bytes of a process."""
        fields = (self._proc / f"{pid}/stat").read_bytes().rpartition(b")")[2].split()  # The name may hold anything.
        return (int(fields[11]) + int(fields[12])) / _TICKS_PER_S, int(fields[21]) * _PAGE_BYTES

    def interfaces(self) -> dict[str, Pair]:
        """Return the received and sent bytes of each network interface."""
        rows = ((name.strip(), rest.split()) for name, _, rest in (x.rpartition(":") for x in self._lines("net/dev")))
        return {name: (int(fields[0]), int(fields[8])) for name, fields in rows if name}

    def _memory(self) -> dict[str, int]:
        return {words[0].rstrip(":"): int(words[1]) * 1024 for words in map(str.split, self._lines("meminfo"))}

    def _lines(self, name: str) -> list[str]:
        try:
            return (self._proc / name).read_text(errors="replace").splitlines()
        except FileNotFoundError:
            if name == "diskstats":  # Some container runtimes hide it.
                return []
            raise
