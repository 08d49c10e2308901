"""Process management for a user's service. A node is the started process and all of its descendants.

A power cut would hit all of them, so SIGKILL, SIGSTOP and SIGCONT go to the whole family. Other signals go only to the
main process, which must stop its own children. Processes are never looked up by name.
"""

import contextlib
import ctypes
import os
import signal
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Final

from plasmacloud.base.process import ManagedProcess, adopt_orphans

_WHOLE_FAMILY: Final = (signal.SIGKILL, signal.SIGSTOP, signal.SIGCONT)
_PR_SET_CHILD_SUBREAPER: Final = 36
_END_S: Final = 5.0
_PAUSE_S: Final = 0.005
_MAX_LISTINGS: Final = 10


def relations(*, zombies: bool = False) -> dict[int, tuple[int, int]]:
    """Return the parent PID and session ID of every live process, and optionally of every zombie, by PID."""
    found = {}
    for pid in _pids():
        with contextlib.suppress(OSError):
            stat = Path(f"/proc/{pid}/stat").read_text(errors="replace")
            state, parent, _, session = stat.rpartition(")")[2].split()[:4]
            if zombies or state not in "ZX":
                found[pid] = int(parent), int(session)
    return found


def _pids() -> Iterator[int]:
    """Yield every PID, including those that appear during the iteration.

    A single listing would miss a daemon whose parent forks and exits between the listing and the caller's look at it.
    """
    seen: set[int] = set()
    for _ in range(_MAX_LISTINGS):
        new = {int(name) for name in os.listdir("/proc") if name.isdecimal()} - seen
        if not new:
            return
        seen |= new
        yield from sorted(new)


def family(first: int, processes: Mapping[int, tuple[int, int]]) -> list[int]:
    """Return the PIDs of a process, its descendants, and the remaining members of its session."""
    found = {pid for pid, (_, session) in processes.items() if session == first or pid == first}
    grown = True
    while grown:
        children = {pid for pid, (parent, _) in processes.items() if parent in found} - found
        found |= children
        grown = bool(children)
    return sorted(found)


def kill_until_gone(find: Callable[[], list[int]]) -> list[int]:
    """Send SIGKILL to the PIDs that ``find`` returns until there are none, reap our children, and return the PIDs."""
    killed: set[int] = set()
    deadline = time.monotonic() + _END_S
    while (left := find()) and time.monotonic() < deadline:
        killed |= set(left)
        send(signal.SIGKILL, left)
        time.sleep(_PAUSE_S)
    _reap(killed)
    return sorted(killed)


def _children() -> set[int]:
    return {pid for pid, (parent, _) in relations(zombies=True).items() if parent == os.getpid()}


def _reap(pids: Iterable[int]) -> None:
    """Reap killed children. A server that finds a zombie's PID in its PID file would think that it is running."""
    for pid in pids:
        with contextlib.suppress(ChildProcessError):
            os.waitpid(pid, os.WNOHANG)


def send(signum: int, pids: Iterable[int]) -> None:
    """Send a signal to each process that still exists."""
    for pid in pids:
        with contextlib.suppress(ProcessLookupError, PermissionError):
            os.kill(pid, signum)


class ServiceProcess(ManagedProcess):
    """A node or an auxiliary process. It runs in ``folder``, which is created, and adds its PIDs to ``started``."""

    def __init__(
        self,
        name: str,
        argv: Sequence[str],
        *,
        log_path: Path,
        env: Mapping[str, str],
        folder: Path,
        started: set[int],
    ) -> None:
        super().__init__(name, argv, log_path=log_path, env={**os.environ, **env}, cwd=folder)
        self._folder = folder
        self._killed: list[int] = []  # killed with the node; reparented to us once it exits
        self._started = started

    def start(self) -> None:
        self._end_family()
        _reap(self._killed)
        self._killed = []
        self._folder.mkdir(parents=True, exist_ok=True)
        super().start()
        self._started.add(self.pid)

    def signal(self, signum: int) -> None:
        if signum not in _WHOLE_FAMILY or not self.running:
            super().signal(signum)
            return
        others = self._others()
        super().signal(signum)
        send(signum, others)
        if signum == signal.SIGKILL:
            self._killed = others
            self._end_family()

    def kill(self) -> None:
        super().kill()
        self._end_family()

    def _others(self) -> list[int]:
        """Return the node's family, excluding the main process, which may have exited.

        The kernel does not reuse the node's PID while its session has members, so a reused PID means that none are
        left.
        """
        ended = not self.running
        processes = relations()
        if ended and self.pid in processes:
            return []
        return [pid for pid in family(self.pid, processes) if pid != self.pid]

    def _end_family(self) -> None:
        if self._child is not None:
            kill_until_gone(self._others)


class Orphans:
    """Finds processes that daemonized and were adopted by this process, which acts as their subreaper.

    ``started`` holds the children that this process has started itself since the object was created.
    """

    def __init__(self, started: set[int]) -> None:
        adopt_orphans()
        self._started = started
        self._before = _children()

    def find(self) -> list[int]:
        """Return the PIDs of the adopted processes and their descendants."""
        processes = relations()
        ours = self._before | self._started
        adopted = [pid for pid, (parent, _) in processes.items() if parent == os.getpid() and pid not in ours]
        return sorted({member for pid in adopted for member in family(pid, processes)})

    def end(self) -> list[int]:
        """Kill all adopted processes, return their PIDs, and stop adopting.

        Nothing would reap the orphans of later scenarios, and one zombie keeps a simulated machine from powering off.
        """
        killed = kill_until_gone(self.find)
        ctypes.CDLL(None).prctl(_PR_SET_CHILD_SUBREAPER, 0, 0, 0, 0)
        _reap(_children() - self._before - self._started)
        return killed
