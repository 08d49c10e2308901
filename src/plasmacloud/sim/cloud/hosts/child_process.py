"""The substitute for the keeper's child processes."""

import signal
from collections.abc import Awaitable, Callable

from plasmacloud.base.process import ProcessError
from plasmacloud.sim.kernel import Process, current_process
from plasmacloud.sim.kernel.sockets import Socket


class ChildProcess:
    """Has the interface of `ManagedProcess`. Like a real child, it dies with its parent."""

    def __init__(self, name: str, main: Callable[[], Awaitable[object]]) -> None:
        self.name, self._main = name, main
        self.process: Process | None = None
        self.pid = 0
        self._is_killed = False

    def start(self) -> None:
        parent = current_process()
        self.process = parent.machine.spawn(self.name, self._main)
        self.pid, self._is_killed = self.process.pid, False
        parent.on_exit.append(self.process.kill)

    @property
    def running(self) -> bool:
        return self.process is not None and self.process.is_alive

    @property
    def returncode(self) -> int | None:
        if self.process is None or self.running:
            return None
        return -signal.SIGKILL if self._is_killed else int(self.process.error is not None)

    def wait(self, _timeout_s: float) -> int | None:
        return self.returncode

    def kill(self) -> None:
        if self.process is not None and self.running:
            self._is_killed = True
            self.process.kill()

    def signal(self, number: signal.Signals) -> None:
        if (process := self.process) is None or not self.running:
            raise ProcessError(f"{self.name} is not running")
        actions = {signal.SIGSTOP: process.pause, signal.SIGCONT: process.resume, signal.SIGTERM: process.terminate}
        actions.get(number, self.kill)()


def open_pidfd(pid: int) -> int:
    """Return a descriptor that becomes readable when a process of this machine ends."""
    ours, theirs = Socket.pair()
    with theirs:
        theirs.pass_to(next(process for process in current_process().machine.processes if process.pid == pid))
    return ours.fileno()
