"""Asks the machines for the status throughout a round, and compares it with the faults that the storm has injected."""

import asyncio
import contextlib
import itertools
import json
import time
from collections.abc import Sequence
from typing import Final

from plasmacloud.base.waiting import Polling
from plasmacloud.lab.faults.machine_processes import GUEST
from plasmacloud.lab.targets.cluster.storm.faults import FAULTS
from plasmacloud.lab.targets.cluster.storm.inventory import RUNNING
from plasmacloud.lab.targets.cluster.storm.model import diagnosis
from plasmacloud.lab.targets.cluster.storm.schedule import Step
from plasmacloud.lab.targets.cluster.storm.state import Storm

_EVERY_S: Final = 1.5
_TIMEOUT_S: Final = 15.0
_LONG_S: Final = 14.0


class StatusJudge:
    """``suspects`` are the machines that a fault or an operation has affected since the last audit."""

    def __init__(self, storm: Storm) -> None:
        self._storm = storm
        self.suspects: set[str] = set()
        self._had_blackout = False
        self._idle_s: dict[str, float] = {}  # when each VM was last not expected to run

    def begin_fault(self, fault: str, machines: Sequence[str]) -> None:
        self.suspects.update(machines)
        self._had_blackout = fault == "blackout"

    def end_interval(self) -> None:
        self.suspects, self._had_blackout = set(), False

    async def watch(self) -> None:
        """Ask each API server in turn, the faulty ones too, until cancelled."""
        storm = self._storm
        for machine in itertools.cycle(storm.deployment.with_role("api")):
            await asyncio.sleep(_EVERY_S)
            suspects, down = self.suspects, self._down_guests()
            if (report := await self._ask(machine)) is None:
                continue
            if not storm.causes.starved:
                storm.journal.check("truth/false-blame", diagnosis.false_blame(report, suspects | self.suspects))
            storm.journal.check("truth/false-green", diagnosis.false_green(report, sorted(down & self._down_guests())))

    async def await_diagnosis(self, step: Step, machines: Sequence[str], active: Sequence[str]) -> None:
        """Wait until the status names a fault that is long for its kind, unless other ``active`` ones hide it."""
        storm, began_s, problem = self._storm, time.monotonic(), ""
        if step.do not in diagnosis.DIAGNOSES or step.for_s < min(max(FAULTS[step.do].durations_s), _LONG_S):
            return
        async for _ in Polling(storm.deadline_s / 2, _EVERY_S):
            is_over = time.monotonic() > began_s + step.for_s  # Until then, a green status may just be late.
            asked = min(storm.deployment.with_role("api"), key=machines.__contains__)
            was_hidden = len(active) > 1  # Without a quorum, the answer can take longer than the other fault lasts.
            report = await self._ask(asked) or await self._run_command(asked)
            if was_hidden or len(active) > 1:
                return
            problem = diagnosis.missed_fault(report, step.do, machines) if report else f"no status during {step.do}"
            if report and not problem and (is_over or report["causes"]):
                storm.journal.write(
                    f"    after {time.monotonic() - began_s:.0f} s, the status says: {report['sentence']}"
                )
                break
        storm.journal.check("truth/missed-fault", problem)

    async def _ask(self, machine: str) -> diagnosis.Report | None:
        response = await self._storm.api.send("GET", "/v1/status", to=machine, timeout_s=_TIMEOUT_S)
        return response.json if response.is_complete else None

    async def _run_command(self, machine: str) -> diagnosis.Report | None:
        """Return the report of `plasma status`, which unlike the API has one even if no store member answers."""
        output = (await self._storm.deployment.cloud.run("status", "-o", "json", on=machine)).output
        with contextlib.suppress(ValueError):
            report = json.JSONDecoder().raw_decode(output, output.index("{"))[0]  # An error may follow it.
            return report if "causes" in report else None
        return None

    def _should_run(self, vm: str, uuid: str) -> bool:
        """Return whether a VM is meant to run. A restored store starts only those that ran at its backup."""
        storm = self._storm
        is_forgotten = storm.is_restoring_store and (storm.store_backup or {}).get(f"vm/{uuid}") != RUNNING
        return storm.facts.get(f"vm/{vm}") == RUNNING and not is_forgotten

    def _down_guests(self) -> set[str]:
        """Return the VMs that should run, but have been silent for too long, or have no process after a blackout.

        The cluster needs a lease's time to notice other failures, but it must not trust a lease from before a blackout.
        """
        storm, now_s, down = self._storm, time.monotonic(), set()
        for vm, disk in storm.disks.items():
            if not self._should_run(vm, disk.uuid) or disk.uuid in storm.causes.started | storm.causes.moved:
                self._idle_s[disk.uuid] = now_s
                continue
            active_s = max(self._idle_s.setdefault(disk.uuid, now_s), storm.consoles.guest(disk.uuid).progress_s)
            powered = filter(storm.deployment.machines.running, storm.deployment.hosts)
            is_gone = self._had_blackout and not any(storm.deployment.processes(it, f"{GUEST}{vm}.g") for it in powered)
            if is_gone or now_s - active_s >= storm.plan.threshold("stall_max_s"):
                down.add(vm)
        return down
