"""Takes one cluster through the calendar, and compares it with the storm's model after each event."""

import contextlib
import time
from collections.abc import Callable, Collection, Coroutine
from functools import partial
from typing import Final

from plasmacloud.base.tasks import run_all
from plasmacloud.guests.scribe import SLOW_BOOT_SECTOR
from plasmacloud.lab.targets.cluster.storm.api import Api, Unavailable
from plasmacloud.lab.targets.cluster.storm.audit import audit_contents
from plasmacloud.lab.targets.cluster.storm.cleanup import delete_everything
from plasmacloud.lab.targets.cluster.storm.deployment import Deployment
from plasmacloud.lab.targets.cluster.storm.deployment_rig import DeploymentRig
from plasmacloud.lab.targets.cluster.storm.faults.repetition import repeating
from plasmacloud.lab.targets.cluster.storm.healing import heal
from plasmacloud.lab.targets.cluster.storm.model.causes import LEASE_S
from plasmacloud.lab.targets.cluster.storm.restraint import Restraint
from plasmacloud.lab.targets.cluster.storm.state import NotApplicable, RoundFailed
from plasmacloud.lab.targets.cluster.year import calendar, maintenance, routine, witness
from plasmacloud.lab.targets.cluster.year.deployment import YearDeployment
from plasmacloud.lab.targets.cluster.year.layout import require_layout
from plasmacloud.lab.targets.cluster.year.observations import Event, YearObservations
from plasmacloud.lab.targets.cluster.year.reference_vm import ReferenceVm
from plasmacloud.lab.targets.cluster.year.state import Year
from plasmacloud.lab.targets.cluster.year.store_usage import StoreMeter
from plasmacloud.lab.targets.cluster.year.usage import measure_usage
from plasmacloud.verify.events import Note

_EVENTS: Final[dict[str, Callable[[Year], Coroutine[None, None, None]]]] = {
    calendar.PATCH_DAY: maintenance.patch_day,
    calendar.TURNOVER: routine.turn_over,
    calendar.SNAPSHOTS: routine.rotate_snapshots,
    calendar.TRIM: routine.trim,
    calendar.BACKUPS: routine.back_up,
    "replace-machine": maintenance.replace_machine,
    "replace-drive": maintenance.replace_drive,
    calendar.REPLACE_WITNESS: witness.replace_witness,
    "restore-vm": routine.restore_vm,
    "cable-replug": maintenance.replug_cables,
    "switch-reboot": maintenance.reboot_switch,
    "ups-shutdown": partial(maintenance.shut_down_on_ups_signal, order="primary-last"),
    "ups-without-switch": partial(maintenance.shut_down_on_ups_signal, order="dark-switch"),
    calendar.POWER_CUT: maintenance.cut_power,
}
_UNTIMED_LEASE_S: Final = 20
"""Unlike the storm, the year excuses nothing on a starved computer. It lengthens the lease instead."""
_DRIVE_BYTES, _DRIVE_BYTES_WITH_REFERENCE = 256 << 20, 1 << 30
_CONSOLE_S: Final = 0.3


class YearRig(DeploymentRig):
    """Each month is one round of the journal."""

    boot_sector = SLOW_BOOT_SECTOR

    async def drive(self, parts: Collection[str], *, has_witness: bool = False) -> None:
        """Run these parts of the year until the end, or until one fails. Raises `WaitTimeout` if no cluster forms."""
        has_reference = calendar.REFERENCE_VM in parts
        drive_bytes = _DRIVE_BYTES_WITH_REFERENCE if has_reference else _DRIVE_BYTES
        layout = witness.WitnessDeployment if has_witness else YearDeployment
        deployment = layout(self._data / "year", drive_bytes, self._lease_s, has_backups=calendar.BACKUPS in parts)
        await self._form_cluster(deployment)
        self.record(Note, text=f"the hosts' lease and the failure timeouts are {self._lease_s} s")
        storm = self._new_state(())
        year = Year(storm, deployment, YearObservations(), self.record, ReferenceVm(storm) if has_reference else None)
        try:
            async with repeating(partial(_read_consoles, year), _CONSOLE_S):
                await self._run_months(year, parts)
        except (RoundFailed, NotApplicable, Unavailable) as error:
            if isinstance(error, NotApplicable):
                self._journal.intervene(f"{self.progress.doing}: {error}")
            elif isinstance(error, Unavailable):
                self._journal.check("healing/unavailable", str(error))
            with contextlib.suppress(Unavailable):
                self._journal.save_records(await storm.api.keys("/plasmacloud/vmc/"))
        finally:
            self.workload.acknowledged += storm.consoles.writes
            year.observations.save(self._recorder.directory)

    async def _configure(self, deployment: Deployment, api: Api) -> None:
        await deployment.set_up("cluster", "failover", "set", "--lease", f"{self._lease_s}s")

    @property
    def _lease_s(self) -> int:
        return _UNTIMED_LEASE_S if self.plan.untimed else LEASE_S

    async def _run_months(self, year: Year, parts: Collection[str]) -> None:
        restraint, store = Restraint(year.storm, excuses_starvation=False), StoreMeter(year)
        self._begin("creating the VMs")
        await store.fill_task_history()
        await routine.populate(year)
        await restraint.judge()
        for month in range(1, self.plan.trials + 1):
            self._journal.round = self.progress.trial = month
            for events in calendar.stages_of(month, self.plan.trials, parts):
                await self._run_stage(year, events, restraint)
            self._begin("audit")
            await require_layout(year)
            await audit_contents(year.storm)
            await measure_usage(year, store)
            await restraint.judge()
            self.workload.rounds += 1
        if calendar.POWER_CUT in parts:
            await self._run_stage(year, [calendar.POWER_CUT], restraint)
        self._begin("final audit")
        await audit_contents(year.storm)
        if year.reference is not None:
            await year.reference.audit()
        await delete_everything(year.storm)

    async def _run_stage(self, year: Year, events: list[str], restraint: Restraint) -> None:
        self._begin(" and ".join(events))
        if year.reference is not None:
            await year.reference.set_pace(is_busy=calendar.is_busy(year.month, events))
        began_s = time.monotonic()
        await run_all(*(_EVENTS[event](year) for event in events))
        await heal(year.storm)
        if year.deployment.witness:
            await witness.require_protection(year)
        await restraint.judge()
        if year.reference is not None:
            await year.reference.set_pace(is_busy=False)
        year.observations.events += [Event(year.month, it, round(time.monotonic() - began_s, 1)) for it in events]

    def _begin(self, activity: str) -> None:
        self.progress.doing = activity
        self._journal.write(f"month {self._journal.round}: {activity}")


async def _read_consoles(year: Year) -> None:
    year.storm.consoles.read()
    if year.reference is not None:
        year.reference.read_console()
