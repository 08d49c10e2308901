"""The `plasma server` of one machine, seen from outside: its process, and the states, PIDs and logs of its roles."""

import contextlib
import fcntl
import os
import shlex
import signal
from collections.abc import Sequence
from pathlib import Path
from typing import IO, Final

import msgspec

from plasmacloud.base.files.free_space import SHARED_COMPUTER
from plasmacloud.base.process import ManagedProcess
from plasmacloud.base.process_info import outside_pid, pid_namespace
from plasmacloud.base.process_tree import family, kill_until_gone, relations, send
from plasmacloud.sandbox.cloud.plan import MachinePlan
from plasmacloud.sandbox.network.machines import Machines

_INHERITED: Final = tuple(
    f"PLASMA_{name}" for name in ("QEMU", "ACCELERATOR", "COMPILED", "LINUX_IMAGE", "PORT_RANGE", "TEST")
)
"""The prefixes of our variables that describe this computer. Any other could point a command at a real cluster."""


class RoleStatus(msgspec.Struct, frozen=True):
    """What the supervisor reports about a role. ``pid`` is valid inside the machine, and 0 if the role is down.

    ``state`` is waiting, starting, ready, ended, stopping or stopped. ``problem`` says why the role is not ready,
    such as "exited with status 7". ``restarts`` counts the starts that followed an unexpected exit.
    """

    name: str
    state: str
    pid: int = 0
    restarts: int = 0
    problem: str = ""
    problem_kind: str = ""


class _StateFile(msgspec.Struct):
    roles: tuple[RoleStatus, ...] = ()


class Server:
    """Runs `plasma server` on one of the ``machines``, or directly on this computer if there are none."""

    def __init__(self, plan: MachinePlan, machines: Machines | None, log: Path) -> None:
        self.plan = plan
        self.process = ManagedProcess(f"`plasma server` on {plan.name}", [], log_path=log)
        self.wrappers: dict[str, Sequence[str]] = {}
        """The command through which each role is started. Changes apply from the next `start`."""
        self.wrapper: Sequence[str] = ()
        """The same for the supervisor, and thereby for everything that it starts."""
        self._machines = machines
        self._state_file = plan.run_dir / "state.json"
        self._stale_state: tuple[int, int] | None = None
        self._hold: IO[bytes] | None = None

    def command(self, *arguments: str | Path, on: str | None = None, wrapper: Sequence[str] = ()) -> list[str]:
        """Return the command line that runs `plasma` on this machine, or ``on`` another. It needs `environment`."""
        inside = () if self._machines is None else self._machines.inside(on or self.plan.name)
        return [*inside, *wrapper, self.plan.python, "-m", "plasmacloud", *map(str, arguments)]

    def environment(self) -> dict[str, str]:
        """Return the environment in which commands act as this machine's root user, who needs no login."""
        inherited = {
            name: value
            for name, value in os.environ.items()
            if name.startswith(_INHERITED) or not name.startswith(("PLASMA_", "JOURNAL_STREAM"))
        }
        own = {"PLASMA_SERVER_CONFIG": str(self.plan.config), "XDG_CONFIG_HOME": str(self.plan.config.parent)}
        return {**inherited, **own, SHARED_COMPUTER: "1", "NO_COLOR": "1", "COLUMNS": "100", **self.plan.environment}

    def start(self, *arguments: str | Path) -> None:
        """Start the supervisor, or a command that becomes it, such as ``cluster init``.

        Call this on the main thread, because children die with their thread.
        """
        self._stale_state = self._state_stamp()
        wrappers = {f"PLASMA_WRAP_{role.upper()}": shlex.join(words) for role, words in self.wrappers.items()}
        self.process.argv = self.command(*(arguments or ("server", "--config", self.plan.config)), wrapper=self.wrapper)
        self.process.env = self.environment() | wrappers
        self.process.start()

    def kill(self) -> None:
        """Kill the supervisor. Without namespaces, whose end kills everything, also kill the roles and their guests."""
        if self._machines is None:
            roots = [pid for role in self.roles() if (pid := self._locking_pid(role))]
            roots += [self.process.pid] if self.process.running else []
            send(signal.SIGSTOP, roots)
            processes = relations()
            doomed = {pid for root in roots for pid in family(root, processes)}
            self.process.kill()
            kill_until_gone(lambda: sorted(doomed & relations().keys()))
        self.process.kill()
        self.allow_restarts()

    def roles(self) -> dict[str, RoleStatus]:
        """Return the supervisor's latest report, which is empty until it has made one since `start`."""
        with contextlib.suppress(FileNotFoundError):
            if self._state_stamp() != self._stale_state:
                state = msgspec.json.decode(self._state_file.read_bytes(), type=_StateFile)
                return {role.name: role for role in state.roles}
        return {}

    def problems(self) -> list[str]:
        """Return why the machine is not ready, or nothing if it is."""
        if not self.process.running:
            return [f"{self.process.name} is not running"]
        if not (roles := self.roles()):
            return [f"{self.process.name} is starting"]
        pending = (role for role in roles.values() if role.state != "ready")
        return [f"{role.name} on {self.plan.name}: {role.problem or role.state}" for role in pending]

    def role_pid(self, role: str) -> int | None:
        """Return the PID by which this process can signal a role, or None if the role is not running."""
        status = self.roles().get(role)
        if status is None or not status.pid:
            return None
        if self._machines is None:
            return status.pid if Path(f"/proc/{status.pid}").exists() else None
        if not self._machines.running(self.plan.name):
            return None
        return outside_pid(pid_namespace(self._machines.pid(self.plan.name)), status.pid)

    def role_log(self, role: str) -> Path:
        return self.plan.run_dir / "log" / f"{role}.log"

    def store_endpoints(self) -> list[str]:
        """Return the voting store members that this machine's roles know."""
        try:
            return (self.plan.run_dir / "endpoints").read_text().split()
        except FileNotFoundError:
            return []

    def prevent_restarts(self) -> None:
        """Keep the supervisor from starting any role until `allow_restarts`, as `plasma lab drill` does."""
        if self._hold is None:
            new = self.plan.run_dir / "down.hold.new"
            self._hold = new.open("wb")
            fcntl.flock(self._hold, fcntl.LOCK_EX | fcntl.LOCK_NB)
            new.replace(new.with_suffix(""))

    def allow_restarts(self) -> None:
        if self._hold is not None:
            self._hold.close()
            self._hold = None

    def _locking_pid(self, role: str) -> int:
        """Return the PID in a role's lock file, or 0 if the lock is free and the PID may thus have been reused."""
        with contextlib.suppress(FileNotFoundError), (self.plan.run_dir / f"{role}.lock").open() as lock:
            try:
                fcntl.flock(lock, fcntl.LOCK_SH | fcntl.LOCK_NB)
            except BlockingIOError:
                return int(lock.read() or 0)
        return 0

    def _state_stamp(self) -> tuple[int, int] | None:
        try:
            status = self._state_file.stat()
        except FileNotFoundError:
            return None
        return status.st_ino, status.st_mtime_ns
