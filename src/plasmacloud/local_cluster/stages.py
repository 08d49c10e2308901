"""The life cycle of `plasma up`: its processes start in stages, run until a stop signal, and stop in reverse order."""

import asyncio
import shutil
import time
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from itertools import chain
from pathlib import Path
from typing import Final

from plasmacloud.base.errors import ExitCode, PlasmaError
from plasmacloud.base.signals import stop_on_signals
from plasmacloud.base.tasks import cancel_all
from plasmacloud.base.units import format_duration
from plasmacloud.local_cluster.plan import late_hint
from plasmacloud.local_cluster.reporter import Reporter
from plasmacloud.local_cluster.supervised_process import POLL_S, SupervisedProcess

_OPTIONAL_READY_S: Final = 90.0
_LOG_LINES: Final = 5

Stage = Sequence[SupervisedProcess]
"""Processes that start together, once those of the previous stage are ready."""


class StartError(PlasmaError):
    """The local cluster failed to start."""


class StageRunner:
    """Runs the stages of one local cluster. Each stage has ``ready_timeout_s`` to become ready."""

    def __init__(self, stages: Sequence[Stage], data_dir: Path, ready_timeout_s: float, reporter: Reporter) -> None:
        self._stages = stages
        self._data_dir = data_dir
        self._ready_timeout_s = ready_timeout_s
        self._reporter = reporter
        self._restart_loops: list[asyncio.Task[None]] = []

    async def run(self, announce: Callable[[], Awaitable[None]], prepare: Callable[[], None] = lambda: None) -> int:
        """Call ``prepare``, start all stages, call ``announce``, and return the exit code once stopped.

        Raises `PlasmaError`.
        """
        stop = asyncio.Event()
        stop_on_signals(stop.set, again=self._kill_all)
        prepare()
        serving, stopping = asyncio.create_task(self._serve(announce)), asyncio.create_task(stop.wait())
        try:
            await asyncio.wait({serving, stopping}, return_when=asyncio.FIRST_COMPLETED)
            return serving.result() if serving.done() else int(ExitCode.OK)
        finally:
            await cancel_all(serving, stopping, *self._restart_loops)
            if any(each.process.running for each in chain(*self._stages)):
                self._reporter.say("stopping")
            for stage in reversed(self._stages):
                await asyncio.gather(*(each.stop() for each in stage))

    async def _serve(self, announce: Callable[[], Awaitable[None]]) -> int:
        for stage in self._stages:
            self._restart_loops += [asyncio.create_task(each.keep_running()) for each in stage]
            await self._wait_until_ready(stage)
        await announce()
        nodes = self._stages[0]
        while not all(node.gave_up for node in nodes):
            await self._pause()
        self._reporter.say("all nodes have failed permanently", color="red")
        return nodes[0].process.returncode or int(ExitCode.FAILED)

    async def _wait_until_ready(self, stage: Stage) -> None:
        started_s, steps = time.monotonic(), 0
        while late := [each for each in stage if not each.ready and not each.optional]:
            if failed := next((each for each in late if each.cannot_run()), None):
                log = failed.problem_log()
                raise StartError(f"{failed.name} cannot run:\n{_tail(log)}", hint=f"see the full log in {log}")
            if (progress := sum(each.progress() for each in stage)) > steps:
                started_s, steps = time.monotonic(), progress
            if time.monotonic() - started_s >= self._ready_timeout_s:
                names, log = ", ".join(each.name for each in late), late[0].problem_log()
                raise StartError(
                    f"{names} not ready within {format_duration(self._ready_timeout_s)}:\n{log}:\n{_tail(log)}",
                    hint=late_hint(self._data_dir, shutil.disk_usage(self._data_dir).free),
                )
            await self._pause()
        deadline_s = started_s + max(self._ready_timeout_s, _OPTIONAL_READY_S)
        for each in stage:
            while not each.ready and each.process.returncode is None and time.monotonic() < deadline_s:
                await self._pause()
            if not each.ready:
                self._reporter.say(f"{each.name} does not answer; see {each.problem_log()}", color="yellow")

    async def _pause(self) -> None:
        """Sleep briefly, and raise the error of any restart loop that has failed."""
        await asyncio.sleep(POLL_S)
        for task in self._restart_loops:
            if task.done():
                task.result()

    def _kill_all(self) -> None:
        """Kill all processes after a second stop signal."""
        for each in chain(*self._stages):
            each.kill()


def _tail(log_path: Path) -> str:
    try:
        with log_path.open(errors="replace") as log:
            lines = deque(log, maxlen=_LOG_LINES)
    except OSError:
        return "  (no log file)"
    return "".join(f"  {line}" for line in lines).rstrip()
