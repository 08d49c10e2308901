"""Process information from /proc: namespace membership, thread states and memory use."""

import os
from pathlib import Path

_STOPPED = "T"
_ENDED = "ZX"


def pid_namespace(pid: int) -> int:
    """Return the inode number of a process's PID namespace. Raises `OSError` if the process is gone."""
    return os.stat(f"/proc/{pid}/ns/pid").st_ino


def processes_of(namespace: int) -> list[int]:
    """Return the outside PIDs of all live processes in a PID namespace."""
    found = []
    for entry in os.listdir("/proc"):
        if entry.isdecimal():
            try:
                if pid_namespace(int(entry)) == namespace:
                    found.append(int(entry))
            except OSError:
                continue  # The process has just exited, or belongs to another user.
    return sorted(found)


def outside_pid(namespace: int, inside: int) -> int | None:
    """Return the PID that a process of a PID namespace has outside it, or None if there is no such process."""
    for pid in processes_of(namespace):
        try:
            status = Path(f"/proc/{pid}/status").read_bytes()
        except OSError:
            continue
        if int(status.partition(b"\nNSpid:")[2].partition(b"\n")[0].split()[-1]) == inside:
            return pid
    return None


def command_line(pid: int) -> list[str]:
    """Return a process's arguments, or [] if it no longer exists."""
    try:
        return Path(f"/proc/{pid}/cmdline").read_bytes().decode(errors="replace").rstrip("\0").split("\0")
    except OSError:
        return []


def child_of(pid: int) -> int | None:
    """Return the first child of a process, or None if it has none."""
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
    """Return one state letter per thread, from /proc/PID/task/TID/stat. The result is empty if the process is gone."""
    try:
        threads = sorted(Path(f"/proc/{pid}/task").iterdir())
    except (FileNotFoundError, ProcessLookupError):
        return ""
    letters = []
    for thread in threads:
        try:
            letters.append((thread / "stat").read_text().rpartition(")")[2].split()[0])
        except OSError:
            continue
    return "".join(letters)


def all_stopped(states: str) -> bool:
    """Return whether there is at least one thread and all threads are stopped."""
    return bool(states) and set(states) == {_STOPPED}


def none_runs(states: str) -> bool:
    """Return whether all threads are stopped or have exited."""
    return set(states) <= {_STOPPED, *_ENDED}


def resident_kib(pid: int) -> int:
    """Return the resident memory of a process in KiB, or 0 if the process is gone."""
    try:
        pages = int(Path(f"/proc/{pid}/statm").read_text().split()[1])
    except OSError:
        return 0
    return pages * os.sysconf("SC_PAGE_SIZE") // 1024
