"""The processes of a service: a node is the process that was started, and all that it has started.

A power cut takes all of them, so SIGKILL, SIGSTOP and SIGCONT go to the whole family. Whoever is told to stop is told
alone, and sees to its children itself. Nothing is found by its name.
"""

import contextlib
import os
import signal
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Final

from plasmacloud.base.process import ManagedProcess, adopt_orphans

_WHOLE_FAMILY: Final = (signal.SIGKILL, signal.SIGSTOP, signal.SIGCONT)
_END_S: Final = 5.0
_PAUSE_S: Final = 0.005


def relations() -> dict[int, tuple[int, int]]:
    """Parent and session of every process that has not ended, by PID."""
    found = {}
    for path in Path("/proc").glob("[0-9]*/stat"):
        with contextlib.suppress(OSError):
            state, parent, _, session = path.read_text(errors="replace").rpartition(")")[2].split()[:4]
            if state not in "ZX":
                found[int(path.parent.name)] = int(parent), int(session)
    return found


def family(first: int, everybody: Mapping[int, tuple[int, int]]) -> list[int]:
    """The process, its descendants, and who is left of the session that it began."""
    found = {pid for pid, (_, session) in everybody.items() if session == first or pid == first}
    grown = True
    while grown:
        children = {pid for pid, (parent, _) in everybody.items() if parent in found} - found
        found |= children
        grown = bool(children)
    return sorted(found)


def kill_until_gone(find: Callable[[], list[int]]) -> list[int]:
    """SIGKILL to all that ``find`` finds, until it finds nobody; returns who was there. Those that are our children are
    reaped."""
    killed: set[int] = set()
    deadline = time.monotonic() + _END_S
    while (left := find()) and time.monotonic() < deadline:
        killed |= set(left)
        send(signal.SIGKILL, left)
        time.sleep(_PAUSE_S)
    _reap(killed)
    return sorted(killed)


def _reap(pids: Iterable[int]) -> None:
    """Until then their PIDs exist, and a server that finds one in its PID file believes that it runs already."""
    for pid in pids:
        with contextlib.suppress(ChildProcessError):
            os.waitpid(pid, os.WNOHANG)


def send(signum: int, pids: Iterable[int]) -> None:
    """To each that is still there."""
    for pid in pids:
        with contextlib.suppress(ProcessLookupError, PermissionError):
            os.kill(pid, signum)


class ServiceProcess(ManagedProcess):
    """A node, or a process beside the nodes. It runs in ``folder``, which is made. ``started`` hears its PIDs."""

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
        self._killed: list[int] = []  # with the node; they become our children when it has ended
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
        """The family without the node itself, which may have ended. As long as one of them lives, nobody else gets the
        node's PID: if somebody has it, nobody is left."""
        ended = not self.running
        everybody = relations()
        if ended and self.pid in everybody:
            return []
        return [pid for pid in family(self.pid, everybody) if pid != self.pid]

    def _end_family(self) -> None:
        if self._child is not None:
            kill_until_gone(self._others)


class Orphans:
    """Processes that left their family to live in the background. This process adopts them: they are children that it
    has not started itself. ``started``: those that it has, since this object was made."""

    def __init__(self, started: set[int]) -> None:
        adopt_orphans()
        self._started = started
        self._before = {pid for pid, (parent, _) in relations().items() if parent == os.getpid()}

    def find(self) -> list[int]:
        """They, and those that they started."""
        everybody = relations()
        ours = self._before | self._started
        adopted = [pid for pid, (parent, _) in everybody.items() if parent == os.getpid() and pid not in ours]
        return sorted({member for pid in adopted for member in family(pid, everybody)})

    def end(self) -> list[int]:
        """SIGKILL to all of them; returns who they were."""
        return kill_until_gone(self.find)
