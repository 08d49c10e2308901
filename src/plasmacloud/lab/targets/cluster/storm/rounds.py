"""Executes one round of a schedule: its steps, a last audit of everything that it has made, and the cleanup."""

import asyncio
import contextlib
import sys
import time
from collections.abc import Awaitable, Callable, Sequence
from functools import partial

from plasmacloud.base.tasks import cancel_all
from plasmacloud.lab.targets.cluster.storm.api import Unavailable
from plasmacloud.lab.targets.cluster.storm.audit import audit_contents
from plasmacloud.lab.targets.cluster.storm.cleanup import delete_everything
from plasmacloud.lab.targets.cluster.storm.faults import CABLE_REPLUG, FAULTS, SWITCH_REBOOT
from plasmacloud.lab.targets.cluster.storm.faults.cluster_fault import ClusterFault
from plasmacloud.lab.targets.cluster.storm.faults.disks import OLD_DIRECTORY, save_directories
from plasmacloud.lab.targets.cluster.storm.healing import heal
from plasmacloud.lab.targets.cluster.storm.inventory import (
    RUNNING,
)
from plasmacloud.lab.targets.cluster.storm.journal import Execution
from plasmacloud.lab.targets.cluster.storm.monitors import follow_consoles, watch_progress
from plasmacloud.lab.targets.cluster.storm.operations import OPERATIONS
from plasmacloud.lab.targets.cluster.storm.operations.backups import restore_backup
from plasmacloud.lab.targets.cluster.storm.operations.identities import create_project
from plasmacloud.lab.targets.cluster.storm.operations.machines import UPS_SHUTDOWN
from plasmacloud.lab.targets.cluster.storm.operations.requests import follow_manual
from plasmacloud.lab.targets.cluster.storm.operations.vms import (
    create_vm,
    ensure_running,
)
from plasmacloud.lab.targets.cluster.storm.restraint import Restraint
from plasmacloud.lab.targets.cluster.storm.schedule import AUDIT, Step
from plasmacloud.lab.targets.cluster.storm.service_load import ServiceLoad
from plasmacloud.lab.targets.cluster.storm.standbys import audit_standbys
from plasmacloud.lab.targets.cluster.storm.state import NotApplicable, RoundFailed, Storm
from plasmacloud.lab.targets.cluster.storm.status_judge import StatusJudge
from plasmacloud.sandbox.cloud.plan import DEFAULT_RESTART_DELAY_S
from plasmacloud.verify.events import AnyEvent, FaultProof


class Round:
    """Operations run one after the other, and faults beside them. ``record`` records an event of the lab."""

    def __init__(self, storm: Storm, load: ServiceLoad | None, record: Callable[..., AnyEvent]) -> None:
        self._storm, self._load, self._record = storm, load, record
        self._restraint = Restraint(storm)
        self._judge = StatusJudge(storm)
        self._is_current_release = storm.deployment.cloud.plan.founder.python == sys.executable
        storm.release_faults = self._release_faults
        self._armed: list[Step] = []
        """The faults that begin with the next operation."""
        self._active: list[str] = []
        self._overlapping: set[str] = set()
        """The faults that have been in effect during the current operation."""

    async def run(self, steps: Sequence[Step]) -> bool:
        """Run the round, and return whether the next one can use the same cluster."""
        storm = self._storm
        background = [asyncio.create_task(work(storm)) for work in (follow_consoles, watch_progress)]
        if self._is_current_release:
            background.append(asyncio.create_task(self._judge.watch()))
        if self._load is not None:
            background.append(asyncio.create_task(self._load.write(storm)))
        try:
            is_complete = await self._survives(self._run_steps(steps))
            await storm.faults_end()
            for task in background:
                if task.done():
                    task.result()
            # A restore that has failed may not have adopted the newer disks, which the cluster rightly keeps.
            if storm.deployment.problems() or (storm.store_was_restored and not is_complete):
                return False
            storm.journal.write("deleting everything")
            is_empty = await self._survives(delete_everything(storm)) and await self._survives(heal(storm))
            # A failed operation may have left the link to the second site cut.
            return is_empty and not storm.store_was_restored and (is_complete or not storm.is_replicated)
        finally:
            await cancel_all(*background, *storm.faults)

    async def _survives(self, work: Awaitable[None]) -> bool:
        try:
            await work
        except RoundFailed:
            await self._describe_cluster()
        except Unavailable as error:
            self._storm.journal.check("healing/unavailable", str(error))
        else:
            return True
        return False

    async def _describe_cluster(self) -> None:
        with contextlib.suppress(Unavailable):
            self._storm.journal.save_records(await self._storm.api.keys("/plasmacloud/vmc/"))

    async def _run_steps(self, steps: Sequence[Step]) -> None:
        storm = self._storm
        await self._set_restart_delay(steps)
        await create_project(storm)
        for step in steps:
            if step.do != AUDIT and not step.vm.startswith("copy"):
                await self._provide_vm(step)
        await self._audit()
        if any(step.do == OLD_DIRECTORY for step in steps):
            await save_directories(storm)
        for step in steps:
            storm.journal.steps += 1
            if step.do == AUDIT:
                await self._audit()
            elif step.do in FAULTS:
                self._armed.append(step)
            else:
                await self._operate(step)
        await self._audit()
        await self._open_unread_copies()
        if self._load is not None:
            await self._load.audit(storm)

    async def _set_restart_delay(self, steps: Sequence[Step]) -> None:
        """Use a new cluster's delay if the round tests it. Otherwise, it would keep most faults from any failover."""
        deployment = self._storm.deployment
        is_tested = any(step.do in (CABLE_REPLUG, SWITCH_REBOOT, UPS_SHUTDOWN) for step in steps)
        delay_s = DEFAULT_RESTART_DELAY_S if is_tested and self._is_current_release else 0
        if delay_s != deployment.restart_delay_s:
            await follow_manual(self._storm, "cluster", "failover", "set", "--restart-delay", f"{delay_s}s")
            deployment.restart_delay_s = delay_s

    async def _provide_vm(self, step: Step) -> None:
        if step.vm not in self._storm.disks:
            with contextlib.suppress(NotApplicable):
                await create_vm(self._storm, step)

    async def _operate(self, step: Step) -> None:
        storm, completed = self._storm, False
        storm.journal.write(f"step {storm.journal.steps}: {step.do} {step.vm}")
        await self._provide_vm(step)
        if not OPERATIONS[step.do].staged:
            await self._release_faults()
        if step.vm not in storm.disks:
            return
        self._overlapping = set(self._active)
        if OPERATIONS[step.do].slow:  # It may switch machines off.
            self._judge.suspects.update(storm.deployment.names)
        try:
            await OPERATIONS[step.do].perform(storm, step)
            completed = True
        except NotApplicable as error:
            storm.journal.write(f"    not completed: {error}")
        finally:
            storm.journal.observations.executions.append(
                Execution(step.do, completed, tuple(sorted(self._overlapping)))
            )

    async def _release_faults(self) -> None:
        storm = self._storm
        while self._armed:
            step, landed = self._armed.pop(0), asyncio.Event()
            if FAULTS[step.do].destroys:
                await heal(storm)
            machine = FAULTS[step.do].machine or await storm.machine(step)
            storm.faults.append(task := asyncio.create_task(self._inject(step, machine, landed)))
            task.add_done_callback(partial(_set, landed))
            if FAULTS[step.do].destroys or not step.at_s:
                await landed.wait()

    async def _inject(self, step: Step, machine: str, landed: asyncio.Event) -> None:
        storm, fault = self._storm, FAULTS[step.do]
        machines = storm.deployment.names if fault.everywhere else (machine,)
        await asyncio.sleep(step.at_s)
        async with contextlib.AsyncExitStack() as locks:
            for name in machines:
                await locks.enter_async_context(storm.deployment.in_use[name])
            began_s = time.monotonic()
            self._judge.begin_fault(step.do, machines)
            try:
                async with ClusterFault(step, machine, self._record).active(storm):
                    self._active.append(step.do)
                    self._overlapping.add(step.do)
                    landed.set()
                    end_s = time.monotonic() + step.for_s
                    if self._is_current_release:
                        await self._judge.await_diagnosis(step, machines, self._active)
                    await asyncio.sleep(end_s - time.monotonic())
                self._active.remove(step.do)
            except (NotApplicable, Unavailable) as error:
                self._record(FaultProof, fault=step.do, landed=False, evidence=str(error))
                storm.journal.write(f"  fault {step.do} on {machine} was not injected: {error}")
            storm.causes.faults.append((fault.harm, machines, time.monotonic() - began_s))

    async def _audit(self, *vms: str) -> None:
        await self._release_faults()
        await heal(self._storm)
        self._storm.journal.write("audit")
        self._judge.end_interval()
        await self._restraint.judge()
        await audit_contents(self._storm, vms)
        if self._storm.is_replicated:
            await audit_standbys(self._storm)

    async def _open_unread_copies(self) -> None:
        """Start the stopped VMs and restore the backups, because only that shows what they contain."""
        storm = self._storm

        async def refusal(work: Callable[[], Awaitable[None]], what: str) -> str:
            try:
                await work()
            except NotApplicable as error:
                return f"{what}: {error}"
            return ""

        if idle := [vm for vm in storm.disks if storm.facts[f"vm/{vm}"] != RUNNING]:
            for vm in idle:
                start = partial(ensure_running, storm, vm)
                await storm.require("healing/start", partial(refusal, start, f"{vm} cannot be started"))
            await self._audit(*idle)
        for backup in [backup for backup in storm.backups if not backup.was_restored]:
            restore = partial(restore_backup, storm, backup, backup.vm)
            what = f"the verified backup {backup.name} of {backup.vm} cannot be restored"
            await storm.require("data/backup-unrestorable", partial(refusal, restore, what), storm.deadline_s / 4)
            await self._audit(backup.vm)


def _set(event: asyncio.Event, _task: object) -> None:
    event.set()
