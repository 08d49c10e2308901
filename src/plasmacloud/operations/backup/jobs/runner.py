"""Runs the backup jobs that are due. Every machine that has a job's destination tries, and a lock admits one.

A job only names its destination. The paths and credentials are settings of the machines, so that no API caller can make
a machine write elsewhere.
"""

import contextlib
import functools
import time
from collections.abc import Callable, Mapping
from typing import Final

import msgspec
from msgspec.structs import asdict, replace

from plasmacloud.base.errors import PlasmaError
from plasmacloud.base.logging import get_logger
from plasmacloud.client import Client
from plasmacloud.client.errors import LockHeld
from plasmacloud.common.tasks.origin import set_origin
from plasmacloud.control.duties import repeat
from plasmacloud.control.silence import is_silent
from plasmacloud.operations.backup.coverage import DAY_S, vms_with_disks
from plasmacloud.operations.backup.destinations import BackupDestination
from plasmacloud.operations.backup.inventory import read_coverage
from plasmacloud.operations.backup.jobs.model import REPORTER, BackupJob, JobSettings
from plasmacloud.operations.backup.jobs.store import DESTINATIONS, NoSuchJob, list_jobs, origin_of_run, update_job
from plasmacloud.operations.backup.records import REPORTS
from plasmacloud.operations.backup.schedule import JobRun, Schedule, log_backup
from plasmacloud.operations.backup.services.vms import VmSource
from plasmacloud.vmc.service.vms import read_inventory

_LOCKS: Final = "/plasmacloud/backup/v1/job-locks/"
_POLL_S: Final = 10.0

log = get_logger("backup")


class JobRunner:
    """The jobs of one machine. They use the key and certificates of its ``schedule``."""

    def __init__(
        self, client: Client, schedule: Schedule, destinations: Mapping[str, Callable[[], BackupDestination]]
    ) -> None:
        self._client, self._schedule, self._destinations = client, schedule, destinations

    async def run(self) -> None:
        """Run jobs until cancelled."""
        await repeat("running backup jobs", self.step, _POLL_S)

    async def step(self) -> None:
        """Offer this machine's destinations, and run the jobs that are due. Raises `PlasmaError`."""
        key, offer = DESTINATIONS + self._schedule.machine, msgspec.json.encode(sorted(self._destinations))
        if next((each.value for each in await self._client.get(key)), b"[]") != offer:
            await self._client.put(key, offer)
        for name in await self._pending():
            with contextlib.suppress(LockHeld):
                async with self._client.lock(_LOCKS + name, ttl_s=60, timeout=1.0) as turn:
                    if pending := (await self._pending()).get(name):  # Another machine may have just finished it.
                        await turn.during(self._run_job(*pending))

    async def _pending(self) -> dict[str, tuple[BackupJob, int]]:
        jobs = [job for job in await list_jobs(self._client) if job.settings.destination in self._destinations]
        pending = {job.name: (job, due_ns) for job in jobs if (due_ns := job.pending_ns(time.time_ns()))}
        return {} if pending and await is_silent(self._client) else pending

    async def _run_job(self, job: BackupJob, due_ns: int) -> None:
        set_origin(await origin_of_run(self._client, job, due_ns))
        selected_nothing = not await self._select(job.settings, self._client)
        schedule = replace(
            self._schedule,
            place=self._destinations[job.settings.destination],
            subjects=functools.partial(self._select, job.settings),
            keep=asdict(job.settings.retention),
            every_s=DAY_S,
            automatic=False,
            widen=False,
            job=JobRun(job.name, job.series, due_ns),
        )
        try:
            problems = await schedule.take_due(self._client, log_backup)
        except PlasmaError as error:
            problems = [error]
        if problem := "; ".join(map(str, problems[:3])):
            log.error("backup job failed; it will be retried", job=job.name, reason=problem)
        result = {
            "due_ns": due_ns,
            "finished_ns": time.time_ns(),
            "problem": problem,
            "selected_nothing": selected_nothing,
        }
        try:
            await update_job(self._client, job.name, lambda now: replace(now, **result) if now.id == job.id else now)
        except NoSuchJob:
            await self._client.delete(REPORTS + REPORTER + job.name)

    async def _select(self, settings: JobSettings, client: Client) -> list[VmSource]:
        inventory, coverage = await read_inventory(client), await read_coverage(client)
        left_out = coverage.excluded.union(coverage.lost)
        specs = [inventory.vms[name].spec for name in vms_with_disks(inventory) if f"vms/{name}" not in left_out]
        return [
            VmSource(spec.name, self._schedule.tls, settings.excluded_disks(spec))
            for spec in specs
            if spec is not None and settings.selects(spec)
        ]
