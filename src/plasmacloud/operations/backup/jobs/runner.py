"""The scheduler, which runs the backup jobs that are due and keeps the catalogue current.

Every machine that can use a job's destination tries, and a lock admits one. The job of the ``[backup]`` table runs on
all of them, because each backs up its own configuration; the destination's locks divide the other sources.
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
from plasmacloud.base.tasks import run_until_first_ends
from plasmacloud.client import Client
from plasmacloud.client.errors import LockHeld
from plasmacloud.common.tasks.origin import SCHEDULE, set_origin
from plasmacloud.control.duties import repeat
from plasmacloud.control.silence import is_silent
from plasmacloud.operations.backup.catalog.index import needs_rescan, rescan
from plasmacloud.operations.backup.catalog.registry import NoSuchDestination, read_destinations
from plasmacloud.operations.backup.coverage import vms_with_disks
from plasmacloud.operations.backup.destinations import BackupDestination
from plasmacloud.operations.backup.inventory import read_coverage
from plasmacloud.operations.backup.jobs.machine_table import MachineTable
from plasmacloud.operations.backup.jobs.model import REPORTER, TABLE_JOB, BackupJob, JobSettings
from plasmacloud.operations.backup.jobs.store import DESTINATIONS, NoSuchJob, list_jobs, origin_of_run, update_job
from plasmacloud.operations.backup.records import REPORTS
from plasmacloud.operations.backup.schedule import JobRun, Schedule, log_backup
from plasmacloud.operations.backup.services.vms import VmSource
from plasmacloud.vmc.service.vms import read_inventory

_LOCKS: Final = "/plasmacloud/backup/v1/job-locks/"
_POLL_S: Final = 10.0
_AGAIN_S: Final = 600.0

log = get_logger("backup")


class JobRunner:
    """The jobs of one machine: at the destinations of its ``table``, and at fixed ones with the key of ``schedule``."""

    def __init__(
        self,
        client: Client,
        schedule: Schedule,
        destinations: Mapping[str, Callable[[], BackupDestination]],
        table: MachineTable | None = None,
    ) -> None:
        self._client, self._schedule, self._destinations, self._table = client, schedule, destinations, table
        self._last_table_run: object = None
        self._next_table_run_s = 0.0
        self._next_scan_s: dict[str, float] = {}

    async def run(self) -> None:
        """Run jobs until cancelled. Neither the table's long runs nor a scan delay the other jobs."""
        await run_until_first_ends(
            repeat("running backup jobs", self.step, _POLL_S),
            repeat("running the job of [backup]", self.step_table, _POLL_S),
            repeat("scanning a backup destination", self.step_catalog, _POLL_S),
        )

    async def step_table(self) -> None:
        """Back up those sources of the ``[backup]`` table that are due. Raises `PlasmaError`."""
        if self._table is None or await is_silent(self._client):
            return
        await self._table.refresh(self._client)
        settings, destination, job = self._table.current()
        requested_ns = job.requested_ns if job and job.requested_ns <= time.time_ns() else 0
        run = settings, destination, requested_ns
        if run == self._last_table_run and time.monotonic() < self._next_table_run_s:
            return
        is_requested = job is not None and job.due_ns < requested_ns
        set_origin(await origin_of_run(self._client, job, requested_ns) if job and is_requested else SCHEDULE)
        machine = self._table.machine
        problem = await self._take(
            TABLE_JOB, lambda: replace(machine.schedule(settings, destination), requested_ns=requested_ns)
        )
        self._last_table_run, self._next_table_run_s = run, time.monotonic() + min(_AGAIN_S, settings.every_s / 10)
        if job is not None:
            await self._record(job, due_ns=requested_ns, problem=problem)

    async def step_catalog(self) -> None:
        """Scan the destinations whose index may be outdated. Raises `PlasmaError`."""
        if self._table is None:
            return
        visible = await self._table.destinations.by_place(self._client)
        for place in visible.keys() & {each.place for each in await read_destinations(self._client)}:
            if time.monotonic() >= self._next_scan_s.get(place, 0.0) and await needs_rescan(self._client, place):
                self._next_scan_s[place] = time.monotonic() + _AGAIN_S
                await rescan(self._client, visible[place])
                del self._next_scan_s[place]

    def _offers(self) -> set[str]:
        return {*self._destinations, *(self._table.usable if self._table else ())}

    async def step(self) -> None:
        """Offer this machine's destinations, and run the jobs that are due. Raises `PlasmaError`."""
        if self._table is not None and not await is_silent(self._client):
            await self._table.refresh(self._client)
        key, offer = DESTINATIONS + self._schedule.machine, msgspec.json.encode(sorted(self._offers()))
        if next((each.value for each in await self._client.get(key)), b"[]") != offer:
            await self._client.put(key, offer)
        for name in await self._pending():
            with contextlib.suppress(LockHeld):
                async with self._client.lock(_LOCKS + name, ttl_s=60, timeout=1.0) as turn:
                    if pending := (await self._pending()).get(name):  # Another machine may have just finished it.
                        await turn.during(self._run_job(*pending))

    async def _pending(self) -> dict[str, tuple[BackupJob, int]]:
        jobs = [
            job for job in await list_jobs(self._client) if job.settings.destination in self._offers() and not job.table
        ]
        pending = {job.name: (job, due_ns) for job in jobs if (due_ns := job.pending_ns(time.time_ns()))}
        return {} if pending and await is_silent(self._client) else pending

    async def _run_job(self, job: BackupJob, due_ns: int) -> None:
        set_origin(await origin_of_run(self._client, job, due_ns))
        selected_nothing = not await self._select(job.settings, self._client)
        problem = await self._take(job.name, lambda: self._schedule_of(job, due_ns))
        await self._record(job, due_ns=due_ns, problem=problem, selected_nothing=selected_nothing)

    def _schedule_of(self, job: BackupJob, due_ns: int) -> Schedule:
        name = job.settings.destination
        if name in self._destinations:
            place, key = self._destinations[name], self._schedule.key
        elif self._table is not None and (destination := self._table.usable.get(name)):
            place, key = destination.open, destination.read_key()
        else:
            raise NoSuchDestination(name)
        return replace(
            self._schedule,
            place=place,
            key=key,
            subjects=functools.partial(self._select, job.settings),
            keep=asdict(job.settings.retention),
            every_s=job.settings.calendar.period_s(due_ns),
            automatic=False,
            widen=False,
            job=JobRun(job.name, job.series, due_ns),
        )

    async def _take(self, job: str, prepare: Callable[[], Schedule]) -> str:
        """Perform one run, and return its problem or an empty string."""
        try:
            problems = await prepare().take_due(self._client, log_backup)
        except PlasmaError as error:
            problems = [error]
        for problem in problems:
            log.error("backup failed; it will be retried", job=job, reason=str(problem))
        return "; ".join(map(str, problems[:3]))

    async def _record(self, job: BackupJob, **result: object) -> None:
        result["finished_ns"] = time.time_ns()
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
