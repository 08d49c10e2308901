"""A role's process, which outlives the supervisor: the next supervisor finds it and goes on watching it.

The process holds a lock on ``ROLE.lock`` for as long as it lives, and wrote its PID there before it became the role. So
whoever cannot get the lock knows that it runs, and which one it is; there is no moment in which that is not true.
"""

import contextlib
import fcntl
import os
import signal
import subprocess
from collections.abc import Mapping, Sequence
from contextlib import nullcontext
from pathlib import Path

from plasmacloud.base.errors import ConfigError


class RoleProcess:
    """``lock``: its file, in a directory that is there. ``log``: where its output is appended; None: to ours."""

    def __init__(self, name: str, *, lock: Path, log: Path | None) -> None:
        self.name = name
        self.log = log
        self.returncode: int | None = None
        """Of the last process that has ended; None: another supervisor started it, or none has ended."""
        self._file = lock
        self._child: subprocess.Popen[bytes] | None = None
        self._adopted = 0

    @property
    def pid(self) -> int:
        """Of the process that runs, or ran last; 0: there was none."""
        return self._child.pid if self._child is not None else self._adopted

    def adopt(self) -> bool:
        """Whether it runs, from an earlier supervisor. Asked once, before `start`."""
        if self._free():
            return False
        with contextlib.suppress(OSError, ValueError):
            self._adopted = int(self._file.read_text())
        return self._adopted > 0

    def was_started_with(self, argv: Sequence[str], environment: Mapping[str, str]) -> bool:
        """Whether the process that runs has this command line, and these variables."""
        try:
            words, variables = (_read(self.pid, file) for file in ("cmdline", "environ"))
        except OSError:
            return False
        return words == [*argv] and {f"{name}={value}" for name, value in environment.items()} <= {*variables}

    def start(self, argv: Sequence[str], environment: Mapping[str, str]) -> None:
        """Start it. ``environment``: beside ours. Raises `ConfigError` when that cannot be done."""

        def own() -> None:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            os.truncate(lock.fileno(), 0)
            os.pwrite(lock.fileno(), str(os.getpid()).encode(), 0)

        try:
            with self._file.open("ab") as lock, self.log.open("ab") if self.log else nullcontext() as output:
                self._child = subprocess.Popen(
                    argv,
                    env={**os.environ, **environment},
                    stdin=subprocess.DEVNULL,
                    stdout=output,
                    stderr=output,
                    pass_fds=(lock.fileno(),),
                    start_new_session=True,
                    preexec_fn=own,
                )
        except (OSError, subprocess.SubprocessError) as error:
            raise ConfigError(f"cannot start {self.name}: {error}") from error
        self._adopted = 0

    def running(self) -> bool:
        """Whether it does. When not, `returncode` says how it ended, if that can be known."""
        if self._child is not None:
            self.returncode = self._child.poll()
            return self.returncode is None
        if self._adopted and self._free():
            self._adopted = 0
            self.returncode = None
        return bool(self._adopted)

    def send(self, signum: signal.Signals) -> None:
        """Send a signal to it, if it runs."""
        if self.running():
            with contextlib.suppress(ProcessLookupError):
                os.kill(self.pid, signum)
                if signum is signal.SIGTERM:
                    os.kill(self.pid, signal.SIGCONT)  # one that is stopped must be able to see it

    def _free(self) -> bool:
        """Whether nobody holds the lock."""
        try:
            with self._file.open("r") as file:
                fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
        except FileNotFoundError:
            return True
        except BlockingIOError:
            return False
        return True


def _read(pid: int, file: str) -> list[str]:
    """What the kernel knows of a process. Raises `OSError`."""
    return [os.fsdecode(part) for part in Path(f"/proc/{pid}/{file}").read_bytes().split(b"\0")[:-1]]
