"""Supervision of child processes.

`plasma up`, the lab and the tests start servers. Each child has its own log file, dies with its parent, and is only
ever signalled through the PID it was started with, while that child has not been reaped: a reused PID is never hit.
"""

import asyncio
import contextlib
import ctypes
import functools
import os
import signal
import socket
import subprocess
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

from plasmacloud.base.errors import ConfigError, PlasmaError
from plasmacloud.base.files.child_log import open_child_log

PORT_RANGE = "PLASMA_PORT_RANGE"
_PR_SET_PDEATHSIG = 1
_PR_SET_CHILD_SUBREAPER = 36
_POLL_S = 0.005
_libc = ctypes.CDLL(None, use_errno=True)

Launcher = Callable[..., subprocess.Popen[bytes]]
_launcher: Launcher | None = None


def launch(argv: Sequence[str], **options: Any) -> subprocess.Popen[bytes]:
    """Start a child with the options of `subprocess.Popen`. A ``preexec_fn`` must be picklable; see `use_launcher`."""
    return (_launcher or subprocess.Popen)(argv, **options)


def use_launcher(launcher: Launcher | None) -> None:
    """Let `launch` call ``launcher``, or `subprocess.Popen` again. The tests install a fork server in this way."""
    global _launcher
    _launcher = launcher


class ProcessError(PlasmaError):
    """A child process could not be started or signalled, or did not exit in time."""


class AdoptedChild:
    """A child inherited across ``exec``, with the needed subset of `subprocess.Popen`'s interface.

    Pass ``returncode`` if the child has already exited and been reaped.
    """

    def __init__(self, pid: int, returncode: int | None) -> None:
        self.pid = pid
        self.returncode = returncode

    def poll(self) -> int | None:
        """Return the exit status, or None if the child is still running."""
        if self.returncode is None:
            pid, status = os.waitpid(self.pid, os.WNOHANG)
            if pid:
                self.returncode = os.waitstatus_to_exitcode(status)
        return self.returncode

    def wait(self, timeout: float) -> int:
        """Wait for the child and return its exit status. Raises `subprocess.TimeoutExpired`."""
        deadline = time.monotonic() + timeout
        while (status := self.poll()) is None:
            if time.monotonic() >= deadline:
                raise subprocess.TimeoutExpired(str(self.pid), timeout)
            time.sleep(_POLL_S)
        return status


class ManagedProcess:
    """A child process whose stdout and stderr are appended to ``log_path``. It inherits ``pass_fds``."""

    def __init__(
        self,
        name: str,
        argv: Sequence[str],
        *,
        log_path: Path,
        env: Mapping[str, str] | None = None,
        cwd: Path | None = None,
        pass_fds: Sequence[int] = (),
    ) -> None:
        self.name = name
        self.argv = list(argv)
        self.log_path = log_path
        self.env = dict(env) if env is not None else None
        self.cwd = cwd
        self.pass_fds = tuple(pass_fds)
        self._child: subprocess.Popen[bytes] | AdoptedChild | None = None

    def adopt(self, pid: int, returncode: int | None = None) -> None:
        """Take over a child that this process started before ``exec``, instead of calling `start`."""
        self._child = AdoptedChild(pid, returncode)

    def start(self) -> None:
        """Start the child. Raises `ProcessError` when it already runs or the program is not there."""
        if self.running:
            raise ProcessError(f"{self.name} is already running as process {self.pid}")
        self.log_path.parent.mkdir(parents=True, exist_ok=True)
        parent = os.getpid()
        with open_child_log(self.log_path) as log:
            try:
                self._child = launch(
                    self.argv,
                    stdin=subprocess.DEVNULL,
                    stdout=log,
                    stderr=log,
                    env=self.env,
                    cwd=self.cwd,
                    pass_fds=self.pass_fds,
                    start_new_session=True,
                    preexec_fn=functools.partial(die_with_parent, parent),
                )
            except OSError as error:
                raise ProcessError(f"cannot start {self.name}: {self.argv[0]}: {error.strerror}") from error

    @property
    def pid(self) -> int:
        """PID of the child started last. Raises `ProcessError` when none ever was."""
        if self._child is None:
            raise ProcessError(f"{self.name} was never started")
        return self._child.pid

    @property
    def running(self) -> bool:
        """Whether the child has been started and has not ended."""
        return self._child is not None and self._child.poll() is None

    @property
    def returncode(self) -> int | None:
        """The exit status (negative for a signal), or None if the child is running or was never started."""
        return None if self._child is None else self._child.poll()

    def signal(self, signum: int) -> None:
        """Send a signal. Raises `ProcessError` when the child has ended."""
        if not self.running:
            raise ProcessError(f"{self.name} is not running, so it cannot be sent {signal.Signals(signum).name}")
        os.kill(self.pid, signum)

    def wait(self, timeout: float) -> int:
        """Wait for the child and return its exit status. Raises `ProcessError` after ``timeout`` seconds."""
        assert self._child is not None, "wait for a process that was never started"
        try:
            return self._child.wait(timeout)
        except subprocess.TimeoutExpired:
            raise ProcessError(f"{self.name} (process {self.pid}) is still running after {timeout:g} s") from None

    async def wait_async(self, timeout: float) -> int:
        """Wait like `wait`, without blocking the event loop."""
        deadline = time.monotonic() + timeout
        while self.running:
            if time.monotonic() >= deadline:
                raise ProcessError(f"{self.name} (process {self.pid}) is still running after {timeout:g} s")
            await asyncio.sleep(_POLL_S)
        assert self.returncode is not None
        return self.returncode

    def kill(self) -> None:
        """SIGKILL and reap. Does nothing when the child has ended."""
        if self.running:
            with contextlib.suppress(ProcessLookupError):
                os.kill(self.pid, signal.SIGKILL)
            self.wait(10.0)

    def stop(self, grace: float = 5.0) -> int | None:
        """SIGTERM, then SIGKILL after ``grace`` seconds. Returns the exit status; None when never started."""
        if not self.running:
            return self.returncode
        self._begin_stop()
        try:
            return self.wait(grace)
        except ProcessError:
            self.kill()
            return self.returncode

    async def run(self, timeout_s: float) -> int:
        """Start the process, and return its exit status. A timeout or a cancellation kills it."""
        self.start()
        try:
            return await self.wait_async(timeout_s)
        finally:
            self.kill()

    async def stop_async(self, grace: float = 5.0) -> int | None:
        """Stop like `stop`, without blocking the event loop."""
        if not self.running:
            return self.returncode
        self._begin_stop()
        try:
            return await self.wait_async(grace)
        except ProcessError:
            self.kill()
            return self.returncode

    def _begin_stop(self) -> None:
        with contextlib.suppress(ProcessLookupError):
            os.kill(self.pid, signal.SIGTERM)
            os.kill(self.pid, signal.SIGCONT)  # a frozen child must be able to see its SIGTERM

    def proc_state(self) -> str:
        """The state letter of /proc/PID/stat (``R``, ``S``, ``T``, ``Z`` …), or ``gone``."""
        if self._child is None:
            return "gone"
        try:
            stat = Path(f"/proc/{self._child.pid}/stat").read_text()
        except (FileNotFoundError, ProcessLookupError):
            return "gone"
        return stat.rpartition(")")[2].split()[0]


def die_with_parent(parent: int) -> None:
    """Arrange, between fork and exec, to be killed when the parent's thread ends. Exit if it already has."""
    _libc.prctl(_PR_SET_PDEATHSIG, signal.SIGKILL, 0, 0, 0)
    if os.getppid() != parent:
        os._exit(1)


def adopt_orphans() -> None:
    """Become a subreaper, so that orphaned descendants become children of this process."""
    _libc.prctl(_PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)


def free_ports(count: int, host: str = "127.0.0.1") -> list[int]:
    """Return distinct free ports that no other call will return within the next minute.

    They lie below the ephemeral range, so that no outgoing connection takes one before the server starts. Give
    concurrent processes separate ranges, such as ``PLASMA_PORT_RANGE=20000-24999``; an invalid range raises
    `ConfigError`.

    The server must listen with ``SO_REUSEADDR``, as nearly all do.
    """
    first, last = _port_range()
    found: list[int] = []
    span = last - first + 1
    offset = (os.getpid() * 7919 + time.monotonic_ns() // 1000) % span
    for step in range(span):
        port = first + (offset + step) % span
        if _reserve(host, port):
            found.append(port)
            if len(found) == count:
                return found
    raise ProcessError(f"cannot find {count} free ports on {host}")


def _reserve(host: str, port: int) -> bool:
    """Reserve a free port by leaving it in TIME_WAIT, where binding needs SO_REUSEADDR. Return False if taken."""
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    try:
        with socket.socket(family, socket.SOCK_STREAM) as probe:
            probe.bind((host, port))
        with socket.socket(family, socket.SOCK_STREAM) as listener, socket.socket(family, socket.SOCK_STREAM) as client:
            listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)  # the TIME_WAIT socket inherits this
            listener.bind((host, port))
            listener.listen(1)
            client.settimeout(1.0)
            client.connect((host, port))
            listener.accept()[0].close()  # the side that closes first enters TIME_WAIT
    except OSError:
        return False
    return True


def _port_range() -> tuple[int, int]:
    text = os.environ.get(PORT_RANGE)
    if text is None:
        low = _ephemeral_range_start()
        return (10_000, low - 1) if low > 12_000 else (20_000, 60_000)
    first, _, last = text.partition("-")
    if not (first.isdecimal() and last.isdecimal() and 1024 <= int(first) < int(last) <= 65_535):
        raise ConfigError(f"{PORT_RANGE}={text} is not a port range", hint=f"for example {PORT_RANGE}=20000-24999")
    return int(first), int(last)


def _ephemeral_range_start() -> int:
    try:
        return int(Path("/proc/sys/net/ipv4/ip_local_port_range").read_text().split()[0])
    except (OSError, ValueError):
        return 32_768
