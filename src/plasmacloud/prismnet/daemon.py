"""Supervise one OVN process. The process outlives its supervisor, and the next supervisor adopts it.

A process is identified by the lock on its pid file and held through a pidfd, so a reused PID is never signalled. An
unresponsive process is replaced quickly if it is idle, and only after a long time if it is computing or waiting for a
disk.
"""

import asyncio
import contextlib
import fcntl
import os
import select
import shutil
import signal
import struct
import subprocess
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from plasmacloud.base.files.child_log import open_child_log
from plasmacloud.base.logging import get_logger
from plasmacloud.base.restart_policy import describe_ending
from plasmacloud.common.network_model.records import ProcessStatus
from plasmacloud.prismnet.config import environment
from plasmacloud.prismnet.jsonrpc import JsonRpc, OvnError

_ASK_EVERY_S: Final = 0.15
_ANSWER_S: Final = 0.2
_IDLE_SILENCE_S: Final = 0.35
_BUSY_SILENCE_S: Final = 120.0
_START_S: Final = 10.0
_STEADY_S: Final = 3.0
_MAX_LOG_BYTES: Final = 8 << 20
_FLOCK: Final = struct.Struct("hhqqi4x")

log = get_logger("network")


class Daemon:
    """A supervised process. Nothing is started until `want` and `run` are called."""

    def __init__(self, name: str, directory: Path) -> None:
        self.name = name
        self.pid = 0
        self.answers = False
        self.control = JsonRpc(directory / f"{name}.ctl")
        self._directory = directory
        self._wanted: tuple[str, ...] | None = None
        self._running: tuple[str, ...] = ()
        self._pidfd = -1
        self._child: subprocess.Popen[bytes] | None = None
        self._news = asyncio.Event()
        self._restarts = self._failures = 0
        self._started_s = self._heard_s = self._worked_s = 0.0
        self._work: int | None = None
        self._adopt()

    @property
    def piece(self) -> ProcessStatus:
        """The process's entry in the host's status."""
        state = "running" if self.answers else f"failing, see {self.name}.log" if self._failures > 1 else "starting"
        return ProcessStatus(state, self._restarts)

    @property
    def wanted(self) -> bool:
        """Whether the process should be running."""
        return bool(self._wanted)

    def want(self, words: Sequence[str]) -> None:
        """Set the command to run; an empty one stops the process. A process with another command is replaced."""
        own = (f"--pidfile={self.name}.pid", "-vconsole:info", "-vsyslog:off")
        if (wanted := (*words, *own) if words else ()) != self._wanted:
            self._wanted = wanted
            self._news.set()

    def restart(self, why: str) -> None:
        """Restart the process if it is running."""
        if self.pid:
            log.info("restarting an OVN process", process=self.name, why=why)
            self._running, self.answers = ("obsolete",), False
            self._news.set()

    async def stop(self) -> None:
        """Stop the process until `want` is called again."""
        self.want(())
        await self._kill()

    async def run(self) -> None:
        """Supervise the process until cancelled. Cancellation leaves it running."""
        while True:
            self._news.clear()
            if self.pid and self._has_ended():
                how = describe_ending(self._child.wait(_START_S)) if self._child is not None else "has exited"
                self._forget()
                self._restarts += 1
                self._failures = self._failures + 1 if time.monotonic() < self._started_s + _STEADY_S else 0
                log.warning(f"an OVN process {how}", process=self.name, log=str(self._file("log")))
                await asyncio.sleep(min(5.0, 0.1 * self._failures**2))
            if self._wanted not in (None, self._running):
                await self._kill()
            if self._wanted and not self.pid:
                self._start(self._wanted)
            if self.pid:
                await self._check()
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(0.02 if self.pid and not self.answers else _ASK_EVERY_S):
                    await self._news.wait()

    def _file(self, ending: str) -> Path:
        return self._directory / f"{self.name}.{ending}"

    def _adopt(self) -> None:
        with contextlib.suppress(OSError), self._file("pid").open("rb") as file:
            kind, *_, pid = _FLOCK.unpack(fcntl.fcntl(file, fcntl.F_GETLK, _FLOCK.pack(fcntl.F_WRLCK, 0, 0, 0, 0)))
            if kind != fcntl.F_UNLCK:
                self._hold(pid, tuple(Path(f"/proc/{pid}/cmdline").read_text().rstrip("\0").split("\0")))
                log.info("adopted a running OVN process", process=self.name, pid=pid)

    def _start(self, words: tuple[str, ...]) -> None:
        self._adopt()  # the previous supervisor may have started one just before it died
        if self.pid:
            return
        for stale in self._directory.glob(f"ovn-{self.name}.*.ctl"):
            stale.unlink()
        with open_child_log(self._file("log")) as output:
            self._child = subprocess.Popen(
                words,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                cwd=self._directory,
                env=environment(self._directory),
                start_new_session=True,
            )
        self._hold(self._child.pid, words)

    def _hold(self, pid: int, words: tuple[str, ...]) -> None:
        self._pidfd, self.pid, self._running = os.pidfd_open(pid), pid, words
        self._started_s = self._heard_s = self._worked_s = time.monotonic()
        if words[0] == "ovn-controller":  # it takes no --unixctl
            self.control.where = self._directory / f"ovn-controller.{pid}.ctl"

    def _has_ended(self) -> bool:
        poll = select.poll()
        poll.register(self._pidfd, select.POLLIN)
        return bool(poll.poll(0))

    def _forget(self) -> None:
        if self._child is not None:
            self._child.poll()
        os.close(self._pidfd)
        self.control.close()
        self.pid, self.answers, self._running, self._child = 0, False, (), None

    async def _kill(self) -> None:
        """Kill the process with SIGKILL, because a clean exit of ovn-controller removes its host from the network."""
        pid, deadline_s = self.pid, time.monotonic() + _START_S
        while pid and self.pid == pid:
            if self._has_ended():
                self._forget()
            elif time.monotonic() > deadline_s:
                raise OvnError(f"{self.name} (process {pid}) did not exit after SIGKILL")
            else:
                with contextlib.suppress(ProcessLookupError):
                    signal.pidfd_send_signal(self._pidfd, signal.SIGKILL)
                await asyncio.sleep(0.005)

    async def _check(self) -> None:
        try:
            await self.control.call("version", timeout=_ANSWER_S)
        except OvnError:
            now_s, work = time.monotonic(), _work_done(self.pid)
            if work is None or work != self._work:
                self._work, self._worked_s = work, now_s
            idle = now_s - self._worked_s > (_IDLE_SILENCE_S if self.answers else _START_S)
            if idle or now_s - self._heard_s > _BUSY_SILENCE_S:
                self._restarts += 1
                self.restart("it does not answer")
        else:
            self.answers, self._heard_s, self._work = bool(self.pid), time.monotonic(), None
            with contextlib.suppress(OSError):
                if self._file("log").stat().st_size > _MAX_LOG_BYTES:
                    shutil.copyfile(self._file("log"), self._file("log.1"))
                    os.truncate(self._file("log"), 0)


def _work_done(pid: int) -> int | None:
    """Return the process's voluntary context switches, or None while any thread is runnable or waiting for a disk."""
    switches = 0
    try:
        for thread in Path(f"/proc/{pid}/task").iterdir():
            said = dict(line.split(":", 1) for line in (thread / "status").read_text().splitlines())
            if said["State"].strip()[0] in "RD":
                return None
            switches += int(said["voluntary_ctxt_switches"])
    except OSError:
        return None
    return switches
