"""A child process of `plasma up`, which is restarted when it exits."""

import asyncio
import time
from abc import ABC, abstractmethod
from pathlib import Path
from typing import Final

from plasmacloud.base.process import ManagedProcess
from plasmacloud.base.restart_policy import Ending, Restarts, describe_ending
from plasmacloud.base.units import format_duration
from plasmacloud.local_cluster.reporter import Reporter

POLL_S: Final = 0.1


class SupervisedProcess(ABC):
    """The restart loop of one process. Subclasses define readiness, and may change how it starts and stops."""

    stop_grace_s = 10.0
    optional = False
    """Whether the cluster is announced even if this process does not become ready."""

    def __init__(self, name: str, process: ManagedProcess, reporter: Reporter) -> None:
        self.name = name
        self.process = process
        self.reporter = reporter
        self.ready = False
        """Whether the process has passed `probe` since its last start."""
        self.gave_up = False

    @abstractmethod
    async def probe(self) -> bool:
        """Return whether the process is ready, within a few seconds."""

    def ready_message(self, took: str) -> str:
        """Return the message for a process that has become ready, if there is one."""
        return ""

    def progress(self) -> int:
        """Return how many steps of a start with several steps have begun. Each gets the full start-up timeout."""
        return 0

    def report_changes(self) -> None:  # noqa: B027 - most processes have nothing to report
        """Report what has happened inside the running process since the last call."""

    def cannot_run(self) -> bool:
        """Return whether it is pointless to wait for readiness."""
        return self.gave_up

    def problem_log(self) -> Path:
        """Return the log that best explains why the process is not ready."""
        return self.process.log_path

    async def spawn(self) -> None:
        """Start the process. Raises `PlasmaError`."""
        self.process.start()

    async def keep_running(self) -> None:
        """Start and restart the process, until cancelled or until it fails in a way that a restart cannot fix."""
        restarts = Restarts()
        while not self.gave_up:
            await self.spawn()
            started_s = time.monotonic()
            while (code := self.process.returncode) is None:
                if not self.ready and await self.probe():
                    self.ready = True
                    if message := self.ready_message(format_duration(time.monotonic() - started_s)):
                        self.reporter.say(message, color="green")
                self.report_changes()
                await asyncio.sleep(POLL_S)
            self.ready = False
            await self.handle_exit(code, *restarts.ended(code, time.monotonic() - started_s))

    async def handle_exit(self, code: int, ending: Ending, delay_s: float) -> None:
        """Report an unexpected exit, and either wait until the restart is due or give up."""
        event = f"{self.name} {describe_ending(code)}"
        if ending is Ending.GIVE_UP:
            self.gave_up = True
            self.reporter.say(f"{event} and will not be restarted; see {self.process.log_path}", color="red")
        else:
            self.reporter.say(f"{event}; restarting in {format_duration(delay_s)}", color="yellow")
            await asyncio.sleep(delay_s)

    async def stop(self) -> None:
        """Stop the process in bounded time, if it is running. Cancel `keep_running` first."""
        if self.process.running and (code := await self.process.stop_async(self.stop_grace_s)) and self.ready:
            self.reporter.say(f"{self.name} {describe_ending(code)}", color="yellow")

    def kill(self) -> None:
        self.process.kill()
