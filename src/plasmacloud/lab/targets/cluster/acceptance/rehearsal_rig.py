"""Three machines in namespaces with remote power switches, on the first of which `plasma lab accept` runs."""

import asyncio
import shlex
import sys
from pathlib import Path
from typing import Any, Final

import msgspec

from plasmacloud.base.process import ManagedProcess
from plasmacloud.base.waiting import Polling
from plasmacloud.guests.linux import ensure_image
from plasmacloud.lab.engine.plan import ScenarioPlan
from plasmacloud.lab.engine.recorder import Recorder
from plasmacloud.lab.engine.status_poller import WaitTimeout
from plasmacloud.lab.targets.cluster.operator_rig import OperatorRig
from plasmacloud.lab.targets.cluster.storm.deployment import Deployment
from plasmacloud.sandbox.cloud.plan import LONG_TIMERS

HOME: Final = "h1"
_RUN_S: Final = 3600.0


class RehearsalRig(OperatorRig):
    """A machine is off while a file of its name exists in the directory of switches."""

    def __init__(self, plan: ScenarioPlan, data: Path, recorder: Recorder) -> None:
        super().__init__(plan, data, recorder)
        timers = LONG_TIMERS if plan.untimed else {}
        self.deployment = Deployment(data, 3, sys.executable, ("objects", "metrics", "backup", "api"), timers=timers)
        self.deployment.tracked_roles = ("pool", "cluster")  # The machine API writes the flush probe.
        self.cloud = self.deployment.cloud
        self.part = ""
        self.switches = self.deployment.directory / "switches"
        self.switches.mkdir()
        self._runs: list[ManagedProcess] = []

    @property
    def power_options(self) -> tuple[str, ...]:
        switch = f"{shlex.quote(str(self.switches))}/{{machine}}"
        return "--power-off", f"touch {switch}", "--power-on", f"rm {switch}"

    async def start(self) -> None:
        self.progress.doing = "forming the cluster"
        await asyncio.to_thread(ensure_image)  # The machines cannot reach a package mirror.
        await self.deployment.start()

    def expect(self, condition: object, text: str) -> None:
        """Record an observation for the current part."""
        self.observe(self.part, text, ok=bool(condition))

    def accept(self, *options: str) -> ManagedProcess:
        """Start `plasma lab accept`. Its output and its evidence become part of this run's evidence."""
        log = self.recorder.directory.absolute() / f"{len(self._runs) + 1}-{self.part}.log"
        limits = ("--within", "5m") if self.plan.untimed else ()
        argv, environment = self.cloud.command(
            "lab", "accept", "--out", log.with_suffix(""), *limits, *options, on=HOME
        )
        self._runs.append(ManagedProcess("`plasma lab accept`", argv, log_path=log, env=environment))
        self._runs[-1].start()
        return self._runs[-1]

    async def follow(self, run: ManagedProcess, until: str = "") -> str:
        """Operate the power switches until a run ends or prints ``until``, and return its output."""
        async for _ in Polling(_RUN_S, 0.2):
            await self.apply_switches()
            is_running, output = run.running, run.log_path.read_text(errors="replace")
            if until in output if until else not is_running:
                return output
            if not is_running:
                raise WaitTimeout(f"{run.name} ended without printing {until!r}", hint=f"see {run.log_path}")
        raise WaitTimeout(f"{run.name} did not finish", hint=f"see {run.log_path}")

    async def apply_switches(self) -> None:
        for name in self.deployment.names:
            is_on, should_be_on = self.deployment.machines.running(name), not (self.switches / name).exists()
            if is_on and not should_be_on:
                await self.deployment.power_off([name])
            elif should_be_on and not is_on:
                await self.deployment.power_on(name)

    def result(self, run: ManagedProcess) -> Any:
        """Return the result in the report of a finished run. Raises `WaitTimeout` if it has written none."""
        try:
            return msgspec.json.decode((run.log_path.with_suffix("") / "report.json").read_bytes())["results"][0]
        except OSError:
            raise WaitTimeout(f"{run.name} wrote no report", hint=f"see {run.log_path}") from None

    def _close(self) -> None:
        for run in self._runs:
            run.kill()
        self.deployment.close(self._logs)
