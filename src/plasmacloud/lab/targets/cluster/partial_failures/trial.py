"""Injects the fault of one case, and measures what the status and the guests do until the cluster has healed."""

import asyncio
import contextlib
import time
from collections.abc import Callable, Sequence
from typing import Final

from plasmacloud.lab.targets.cluster.partial_failures.cases import Expectation, FaultCase
from plasmacloud.lab.targets.cluster.partial_failures.outcome import Outcome
from plasmacloud.lab.targets.cluster.partial_failures.scene import UEFI_VM, Scene, statements
from plasmacloud.lab.targets.cluster.partial_failures.staging import delete_vms
from plasmacloud.lab.targets.cluster.partial_failures.stalls import StallMeter
from plasmacloud.lab.targets.cluster.storm.api import Unavailable
from plasmacloud.lab.targets.cluster.storm.audit import audit_contents
from plasmacloud.lab.targets.cluster.storm.faults.cluster_fault import ClusterFault
from plasmacloud.lab.targets.cluster.storm.faults.repetition import repeating
from plasmacloud.lab.targets.cluster.storm.healing import heal
from plasmacloud.lab.targets.cluster.storm.restraint import Restraint
from plasmacloud.lab.targets.cluster.storm.schedule import Step
from plasmacloud.lab.targets.cluster.storm.state import NotApplicable
from plasmacloud.verify.events import AnyEvent

_CONSOLE_S, _STATUS_S = 0.05, 0.5
_WRITING_S: Final = 1.5
"""A guest counts as writing if its latest write is no older than this."""
_LEAST_WAIT_S: Final = 5.0
_OVERTIME_S: Final = 10.0
"""How long the lab keeps watching after a limit has passed, so that a near miss is reported with its time."""


class Trial:
    """Fills in ``outcome``, and adds violations of the storm's properties to the journal."""

    def __init__(self, scene: Scene, case: FaultCase, outcome: Outcome, record: Callable[..., AnyEvent]) -> None:
        self._scene, self._case, self._outcome, self._record = scene, case, outcome, record
        self._storm = storm = scene.storm
        self._struck = [scene.machine, *([scene.primary] if case.then or case.strikes == "pair" else [])]
        self._guests = {vm: storm.consoles.guest(disk.uuid) for vm, disk in storm.disks.items()}
        self._meter = StallMeter(time.monotonic())
        self._patience_s = max(map(storm.plan.threshold, ("named_max_s", "stall_max_s"))) + _OVERTIME_S

    async def run(self) -> None:
        """Run the case. Raise `NotApplicable` if no fault is injected, or `RoundFailed` if healing fails."""
        storm, case, restraint = self._storm, self._case, Restraint(self._storm)
        await storm.require("truth/false-alarm", self._is_named_early)
        await restraint.judge()
        if case.may_restart:
            vms = await storm.get("/v1/vms")
            storm.causes.started |= {vm["uuid"] for vm in vms if vm["status"]["host"] in self._struck}
        if case.may_copy:
            storm.causes.moved |= storm.uuids
        boots = {vm: len(guest.boots) for vm, guest in self._guests.items()}
        self._meter = StallMeter(storm.now_s())
        try:
            async with repeating(self._read_consoles, _CONSOLE_S):
                await self._inject()
                if case.stops_all:
                    self._meter = StallMeter(storm.now_s())
                if case.uefi:
                    await delete_vms(storm, UEFI_VM)
                await heal(storm)
                await self._await(case.afterwards, time.monotonic() + _OVERTIME_S)
                await heal(storm)
        finally:
            restarts = {vm: len(guest.boots) - boots[vm] for vm, guest in self._guests.items()}
            self._outcome.stall_s, self._outcome.restarts = self._meter.longest_s, sum(restarts.values())
            self._outcome.problems += [f"{vm} was restarted {it} times" for vm, it in restarts.items() if it > 1]
            for vm in storm.disks:
                storm.capture(vm)
        await restraint.judge()
        await audit_contents(storm)

    async def _is_named_early(self) -> str:
        await self._read_status()
        statement = self._scene.find_statement(self._case.cause) if self._case.cause else ""
        return statement and f"before the fault, the status says: {statement}"

    async def _inject(self) -> None:
        storm, scene, case, variant = self._storm, self._scene, self._case, self._case.variant
        if case.strikes == "pair":
            variant = [name for name in storm.deployment.names if name != scene.machine].index(scene.primary)
        async with contextlib.AsyncExitStack() as stack:
            for name in self._struck:  # The lab then sends its requests to another machine.
                await stack.enter_async_context(storm.deployment.in_use[name])
            await stack.enter_async_context(self._fault(case.fault, scene.machine, variant))
            self._outcome.not_run = ""
            await (self._watch() if case.cause or case.during else asyncio.sleep(case.lasts_s))
            if case.then:
                await stack.enter_async_context(self._fault(case.then, scene.primary))
                await asyncio.sleep(case.lasts_s)
                await self._await([self._guests_write], time.monotonic() + self._patience_s)

    def _fault(self, name: str, machine: str, variant: int = 0) -> contextlib.AbstractAsyncContextManager[int]:
        return ClusterFault(Step(1, name, self._scene.vm, variant=variant), machine, self._record).active(self._storm)

    async def _watch(self) -> None:
        """Keep the fault up until the cluster has done all that it must, or has clearly failed to."""
        case, outcome, began_s = self._case, self._outcome, time.monotonic()
        deadline_s = began_s + self._patience_s
        while case.cause and time.monotonic() < deadline_s:
            try:
                await self._read_status()
            except Unavailable as error:
                outcome.statement = str(error)
            else:
                if statement := self._scene.find_statement(case.cause):
                    outcome.named_s, outcome.statement = time.monotonic() - began_s, statement
                    break
                outcome.statement = " | ".join(statements(self._scene.status))
            await asyncio.sleep(_STATUS_S)
        await asyncio.sleep(began_s + case.lasts_s - time.monotonic())
        await self._await(case.during, deadline_s)
        if not case.stops_all:
            await self._await([self._guests_write], deadline_s)

    async def _await(self, expectations: Sequence[Expectation], deadline_s: float) -> None:
        for expectation in expectations:
            deadline_s = max(deadline_s, time.monotonic() + _LEAST_WAIT_S)
            while True:
                try:
                    await self._read_status()
                    problem = await expectation(self._scene)
                except (Unavailable, NotApplicable) as error:
                    problem = str(error)
                if not problem:
                    break
                if time.monotonic() > deadline_s:
                    self._outcome.problems.append(problem)
                    break
                await asyncio.sleep(_STATUS_S)

    async def _guests_write(self, scene: Scene) -> str:
        since_s = self._storm.now_s() - _WRITING_S
        silent = [vm for vm, disk in self._storm.disks.items() if not self._storm.has_written(disk.uuid, since_s)]
        return f"these guests did not write until the repair: {', '.join(silent)}" if silent else ""

    async def _read_status(self) -> None:
        known = statements(self._scene.status) if self._scene.status else []
        self._scene.status = await self._storm.api.get("/v1/status")
        for statement in dict.fromkeys(statements(self._scene.status)):
            if known and statement not in known:
                self._storm.journal.write(f"    status: {statement}")

    async def _read_consoles(self) -> None:
        now_s = self._storm.now_s()
        self._meter.observe({vm: guest.progress_s for vm, guest in self._guests.items()}, now_s)
