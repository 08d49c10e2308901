"""What /proc says about processes: who is on a machine, and whether anybody there moves."""

import os
from pathlib import Path

_STOPPED = "T"
_ENDED = "ZX"


def pid_namespace(pid: int) -> int:
    """The number of the PID namespace of a process. Raises `OSError` when the process is gone."""
    return os.stat(f"/proc/{pid}/ns/pid").st_ino


def processes_of(namespace: int) -> list[int]:
    """All processes of a PID namespace that have not ended, by their PIDs out here."""
    found = []
    for entry in os.listdir("/proc"):
        if entry.isdecimal():
            try:
                if pid_namespace(int(entry)) == namespace:
                    found.append(int(entry))
            except OSError:
                continue  # it has just ended, or is somebody else's
    return sorted(found)


def child_of(pid: int) -> int | None:
    """The first child of a process; None when it has none."""
    for entry in os.listdir("/proc"):
        if entry.isdecimal():
            try:
                stat = Path(f"/proc/{entry}/stat").read_text()
            except OSError:
                continue
            if int(stat.rpartition(")")[2].split()[1]) == pid:
                return int(entry)
    return None


def thread_states(pid: int) -> str:
    """The states of all threads of a process, one letter each, as in /proc/PID/task/TID/stat; empty when it is gone."""
    letters = []
    for stat in sorted(Path(f"/proc/{pid}/task").glob("*/stat")):
        try:
            letters.append(stat.read_text().rpartition(")")[2].split()[0])
        except OSError:
            continue
    return "".join(letters)


def all_stopped(states: str) -> bool:
    """Whether there are threads, and all of them are stopped."""
    return bool(states) and set(states) == {_STOPPED}


def none_runs(states: str) -> bool:
    """Whether all threads are stopped or have ended."""
    return set(states) <= {_STOPPED, *_ENDED}


def resident_kib(pid: int) -> int:
    """How much a process has in memory; nothing when it is gone."""
    try:
        pages = int(Path(f"/proc/{pid}/statm").read_text().split()[1])
    except OSError:
        return 0
    return pages * os.sysconf("SC_PAGE_SIZE") // 1024
