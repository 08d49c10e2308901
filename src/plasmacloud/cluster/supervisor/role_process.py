"""A role's process, which outlives the supervisor and is adopted by the next one.

The process locks ``ROLE.lock`` and writes its PID there before it executes the role, and holds the lock until it exits.
So a held lock means that the role is running, and the file identifies its process.
"""

import contextlib
import fcntl
import functools
import os
import signal
import subprocess
from collections.abc import Mapping, Sequence
from contextlib import nullcontext
from pathlib import Path

from plasmacloud.base.errors import ConfigError
from plasmacloud.base.files.child_log import open_child_log
from plasmacloud.base.process import launch


class RoleProcess:
    """The process of one role.

    ``lock`` is its lock file, in an existing directory. Output is appended to ``log``, or inherited if that is None.
    """

    def __init__(self, name: str, *, lock: Path, log: Path | None) -> None:
        self.name = name
        self.log = log
        self.returncode: int | None = None
        """The exit status of the last process, or None if it was adopted or none has exited."""
        self._file = lock
        self._child: subprocess.Popen[bytes] | None = None
        self._adopted = 0

    @property
    def pid(self) -> int:
        """The PID of the current or most recent process, or 0 if there was none."""
        return self._child.pid if self._child is not None else self._adopted

    def adopt(self) -> bool:
        """Adopt a process left by an earlier supervisor, and return whether there is one. Call once, before `start`."""
        if self._free():
            return False
        with contextlib.suppress(OSError, ValueError):
            self._adopted = int(self._file.read_text())
        return self._adopted > 0

    def was_started_with(self, argv: Sequence[str], environment: Mapping[str, str]) -> bool:
        """Return whether the running process has this command line and these environment variables."""
        try:
            words, variables = (_read(self.pid, file) for file in ("cmdline", "environ"))
        except OSError:
            return False
        return words == [*argv] and {f"{name}={value}" for name, value in environment.items()} <= {*variables}

    def start(self, argv: Sequence[str], environment: Mapping[str, str]) -> None:
        """Start the process with ``environment`` added to ours. Raises `ConfigError` on failure."""
        try:
            with self._file.open("ab") as lock, open_child_log(self.log) if self.log else nullcontext() as output:
                self._child = launch(
                    argv,
                    env={**os.environ, **environment},
                    stdin=subprocess.DEVNULL,
                    stdout=output,
                    stderr=output,
                    pass_fds=(lock.fileno(),),
                    start_new_session=True,
                    preexec_fn=functools.partial(_take_lock, lock.fileno()),
                )
        except (OSError, subprocess.SubprocessError) as error:
            raise ConfigError(f"cannot start {self.name}: {error}") from error
        self._adopted = 0

    def running(self) -> bool:
        """Return whether the process is running. If not, `returncode` holds its exit status when known."""
        if self._child is not None:
            self.returncode = self._child.poll()
            return self.returncode is None
        if self._adopted and self._free():
            self._adopted = 0
            self.returncode = None
        return bool(self._adopted)

    def send(self, signum: signal.Signals) -> None:
        """Send a signal to the process, if it is running."""
        if self.running():
            with contextlib.suppress(ProcessLookupError):
                os.kill(self.pid, signum)
                if signum is signal.SIGTERM:
                    os.kill(self.pid, signal.SIGCONT)  # a stopped process must resume to handle SIGTERM

    def _free(self) -> bool:
        """Return whether the lock is not held."""
        try:
            with self._file.open("r") as file:
                fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
        except FileNotFoundError:
            return True
        except BlockingIOError:
            return False
        return True


def _take_lock(descriptor: int) -> None:
    """Lock the role's file and write this process's PID to it. This runs between fork and exec."""
    fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    os.truncate(descriptor, 0)
    os.pwrite(descriptor, str(os.getpid()).encode(), 0)


def _read(pid: int, file: str) -> list[str]:
    """Read a NUL-separated file from ``/proc/PID``. Raises `OSError`."""
    return [os.fsdecode(part) for part in Path(f"/proc/{pid}/{file}").read_bytes().split(b"\0")[:-1]]
