"""The scheduler, which runs the backup jobs that are due and keeps the catalogue current.

Every machine that can use a job's destination tries, and a lock admits one. The job of the ``[backup]`` table runs on
all of them, because each backs up its own configuration; the destination's locks divide the other sources. In both
cases, the machines share the VMs (`sharing`). A long run delays neither other jobs nor the next run of its own.
"""

import asyncio
import contextlib
import functools
import time
from collections.abc import Callable, Coroutine, Mapping
from typing import Any, Final

import msgspec
from msgspec.structs import asdict, replace

from plasmacloud.backup.catalog.index import needs_rescan, rescan
from plasmacloud.backup.catalog.registry import Destinations, NoSuchDestination, read_destinations
from plasmacloud.backup.coverage import vms_with_disks
from plasmacloud.backup.destinations import BackupDestination
from plasmacloud.backup.inventory import read_coverage
from plasmacloud.backup.jobs.machine_table import MachineTable
from plasmacloud.backup.jobs.model import REPORTER, TABLE_JOB, BackupJob, JobSettings
from plasmacloud.backup.jobs.records import NoSuchJob
from plasmacloud.backup.jobs.sharing import DEFAULT_PARALLEL, INVITATIONS, Invitation
from plasmacloud.backup.jobs.store import BACKUP_JOBS, DESTINATIONS, list_jobs
from plasmacloud.backup.records import REPORTS
from plasmacloud.backup.schedule import JobRun, Schedule, log_backup
from plasmacloud.backup.services.feeder import Feeder
from plasmacloud.backup.services.vms import VmSource
from plasmacloud.base import store_keys
from plasmacloud.base.errors import PlasmaError
from plasmacloud.base.logging import get_logger
from plasmacloud.base.tasks import cancel_all, run_until_first_ends
from plasmacloud.client import Client
from plasmacloud.client.errors import LockHeld
from plasmacloud.common.tasks.origin import SCHEDULE, set_origin
from plasmacloud.control.duties import repeat
from plasmacloud.control.silence import is_silent
from plasmacloud.vmc.service.vms import read_inventory

_LOCKS: Final = store_keys.BACKUP + "job-locks/"
_POLL_S: Final = 10.0
_AGAIN_S: Final = 600.0
_LONG_STEP_S: Final = 60.0
_MOST_STEPS: Final = 8

log = get_logger("backup")


async def repeat_overlapping(what: str, step: Callable[[], Coroutine[Any, Any, None]]) -> None:
    """Repeat a step until cancelled. While one takes long, the next ones run beside it."""
    running: set[asyncio.Task[None]] = set()

    async def begin() -> None:
        if len(running) < _MOST_STEPS:
            running.add(asyncio.create_task(step()))
        done, _ = await asyncio.wait(running, timeout=_LONG_STEP_S, return_when=asyncio.FIRST_COMPLETED)
        running.difference_update(done)
        await asyncio.gather(*done)

    try:
        await repeat(what, begin, _POLL_S)
    finally:
        await cancel_all(*running)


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
        self._joined_s: dict[tuple[str, int], float] = {}

    async def run(self) -> None:
        """Run jobs until cancelled. Neither the table's long runs nor a scan delay the other jobs."""
        destinations = self._table.destinations if self._table else Destinations()
        await run_until_first_ends(
            repeat_overlapping("running backup jobs", self.step),
            repeat_overlapping("running the job of [backup]", self.step_table),
            repeat_overlapping("sharing the backups of another machine", self.step_invitations),
            repeat("scanning a backup destination", self.step_catalog, _POLL_S),
            Feeder(self._client, self._schedule.machine, self._schedule.tls, destinations).run(),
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
        set_origin(
            await BACKUP_JOBS.origin_of_run(self._client, job, requested_ns) if job and is_requested else SCHEDULE
        )
        shared = await self._invitation(TABLE_JOB, "", requested_ns, self._table.machine.name)
        self._last_table_run, self._next_table_run_s = run, time.monotonic() + _AGAIN_S
        machine = self._table.machine
        problem = await self._take(
            shared, lambda: replace(machine.schedule(settings, destination), requested_ns=requested_ns)
        )
        self._last_table_run, self._next_table_run_s = run, time.monotonic() + min(_AGAIN_S, settings.every_s / 10)
        if job is not None:
            await self._record(job, due_ns=requested_ns, problem=problem)

    async def step_invitations(self) -> None:
        """Back up this machine's share of the runs that others have begun. Raises `PlasmaError`."""
        self._joined_s = {run: at_s for run, at_s in self._joined_s.items() if time.monotonic() < at_s + _AGAIN_S}
        for stored in await self._client.get(INVITATIONS, prefix=True):
            run = msgspec.json.decode(stored.value, type=Invitation)
            if run.machine == self._schedule.machine or (run.job, run.due_ns) in self._joined_s:
                continue
            self._joined_s[run.job, run.due_ns] = time.monotonic()
            job = next((job for job in await list_jobs(self._client) if job.name == run.job), None)
            if job and job.settings.destination in self._offers():
                await self._join(job, run)

    async def _join(self, job: BackupJob, run: Invitation) -> None:
        if job.table and self._table is not None:
            schedule = replace(self._table.machine.schedule(*self._table.current()[:2]), requested_ns=run.due_ns)
        else:
            schedule = self._schedule_of(job, run.due_ns)
        if str(schedule.place()) == run.place:
            is_requested = not job.table or job.due_ns < run.due_ns
            set_origin(await BACKUP_JOBS.origin_of_run(self._client, job, run.due_ns) if is_requested else SCHEDULE)
            await self._take(run, lambda: schedule)

    async def _invitation(self, job: str, destination: str, due_ns: int, machine: str) -> Invitation:
        offers = await self._client.get(DESTINATIONS, prefix=True)
        keys = (each.key.decode() for each in offers if destination in msgspec.json.decode(each.value))
        return Invitation(
            job=job, due_ns=due_ns, machine=machine, machines=tuple(it.removeprefix(DESTINATIONS) for it in keys)
        )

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
        for name, (_, due_ns) in (await self._pending()).items():
            with contextlib.suppress(LockHeld):
                async with self._client.lock(f"{_LOCKS}{name}@{due_ns}", ttl_s=60, timeout=1.0) as turn:
                    pending = (await self._pending()).get(name)  # Another machine may have just finished it.
                    if pending and pending[1] == due_ns:
                        await turn.during(self._run_job(*pending))

    async def _pending(self) -> dict[str, tuple[BackupJob, int]]:
        jobs = [
            job for job in await list_jobs(self._client) if job.settings.destination in self._offers() and not job.table
        ]
        pending = {job.name: (job, due_ns) for job in jobs if (due_ns := job.pending_ns(time.time_ns()))}
        return {} if pending and await is_silent(self._client) else pending

    async def _run_job(self, job: BackupJob, due_ns: int) -> None:
        set_origin(await BACKUP_JOBS.origin_of_run(self._client, job, due_ns))
        selected_nothing = not await self._select(job.settings, self._client)
        shared = await self._invitation(job.name, job.settings.destination, due_ns, self._schedule.machine)
        problem = await self._take(shared, lambda: self._schedule_of(job, due_ns))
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
            job=JobRun(job.name, job.series, due_ns),
        )

    async def _take(self, shared: Invitation, prepare: Callable[[], Schedule]) -> str:
        """Perform one run, and return its problem or an empty string."""
        parallel = self._table.current()[0].parallel if self._table else None
        try:
            schedule = replace(prepare(), shared=shared, parallel=parallel or DEFAULT_PARALLEL)
            problems = await schedule.take_due(self._client, log_backup)
        except PlasmaError as error:
            problems = [error]
        for problem in problems:
            log.error("backup failed; it will be retried", job=shared.job, reason=str(problem))
        return "; ".join(map(str, problems[:3]))

    async def _record(self, job: BackupJob, due_ns: int, **result: object) -> None:
        try:
            await BACKUP_JOBS.finish_run(self._client, job, due_ns, **result)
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
