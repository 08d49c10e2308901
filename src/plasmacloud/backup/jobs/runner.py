"""The scheduler, which runs the backup jobs that are due and keeps the catalogue current.

Every machine that can use a job's destination tries, and a lock admits one. The machines share the VMs (`sharing`), and
after the run, each adds its own configuration. A long run delays neither other jobs nor the next run of its own.
"""

import asyncio
import contextlib
import functools
import math
import time
from collections.abc import Callable, Coroutine, Mapping
from typing import Any, Final, NamedTuple

import msgspec
from msgspec.structs import asdict, replace

from plasmacloud.backup.catalog.index import needs_rescan, rescan
from plasmacloud.backup.catalog.registry import Destination, Destinations, read_destinations
from plasmacloud.backup.catalog.usage import measure_if_due
from plasmacloud.backup.coverage import vms_with_disks
from plasmacloud.backup.destinations import BackupDestination
from plasmacloud.backup.inventory import read_coverage
from plasmacloud.backup.jobs.machine_table import Machine, MachineTable
from plasmacloud.backup.jobs.model import REPORTER, BackupJob, JobSettings, TableSettings
from plasmacloud.backup.jobs.records import NoSuchJob
from plasmacloud.backup.jobs.sharing import DEFAULT_PARALLEL, INVITATIONS, Invitation
from plasmacloud.backup.jobs.store import BACKUP_JOBS, DESTINATIONS, list_jobs
from plasmacloud.backup.records import BY_SCHEDULE, REPORTS, RUNNERS
from plasmacloud.backup.schedule import JobRun, Schedule, log_backup
from plasmacloud.backup.second_reads import answer_second_reads
from plasmacloud.backup.selection import Selection
from plasmacloud.backup.services.feeder import Feeder
from plasmacloud.backup.services.vms import VmSource
from plasmacloud.backup.sources import Source
from plasmacloud.base import store_keys
from plasmacloud.base.errors import PlasmaError
from plasmacloud.base.logging import get_logger
from plasmacloud.base.tasks import cancel_all, run_until_first_ends
from plasmacloud.client import Client, RequestRefused
from plasmacloud.client.errors import LockHeld
from plasmacloud.common.tasks.origin import SCHEDULE, set_origin
from plasmacloud.control.duties import announce, repeat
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


class _Runnable(NamedTuple):
    """A job that this machine can run. ``destination`` is None for one of the runner's fixed destinations."""

    job: BackupJob
    destination: Destination | None
    is_local: bool = False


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
        self._unsaved: dict[str, dict[str, Any]] = {}
        """The last result of each job that the store does not have, because the job is local or the store is full."""
        self._own_parts: dict[str, tuple[int, float]] = {}
        """The last run of each job to which this machine has added its configuration, and when to try that again."""
        self._next_scan_s: dict[str, float] = {}
        self._joined_s: dict[tuple[str, int], float] = {}

    async def run(self) -> None:
        """Run jobs until cancelled. Neither a long run nor a scan delays the other jobs."""
        destinations = self._table.destinations if self._table else Destinations()
        if self._table is not None:
            self._table.announces = True
        await run_until_first_ends(
            announce(self._client, RUNNERS + self._machine.name, bytes, every_s=_AGAIN_S),
            repeat_overlapping("running backup jobs", self.step),
            repeat_overlapping("sharing the backups of another machine", self.step_invitations),
            repeat("scanning a backup destination", self.step_catalog, _POLL_S),
            Feeder(self._client, self._schedule.machine, self._schedule.tls, destinations).run(),
            answer_second_reads(self._client, self._machine.name, destinations),
        )

    async def step_invitations(self) -> None:
        """Back up this machine's share of the runs that others have begun. Raises `PlasmaError`."""
        self._joined_s = {run: at_s for run, at_s in self._joined_s.items() if time.monotonic() < at_s + _AGAIN_S}
        for stored in await self._client.get(INVITATIONS, prefix=True):
            run = msgspec.json.decode(stored.value, type=Invitation)
            if run.machine == self._machine.name or (run.job, run.due_ns) in self._joined_s:
                continue
            self._joined_s[run.job, run.due_ns] = time.monotonic()
            for each in await self._runnable():
                if each.job.name == run.job and not each.is_local:
                    await self._join(each, run)

    async def _join(self, runnable: _Runnable, run: Invitation) -> None:
        job = runnable.job
        schedule = self._schedule_of(runnable, run.due_ns if job.has_calendar else time.time_ns())
        if str(schedule.place()) == run.place:
            await self._set_origin(job, run.due_ns)
            await self._take(job, lambda: schedule, run)

    async def _set_origin(self, job: BackupJob, since_ns: int) -> None:
        is_repeated = not job.has_calendar and since_ns <= job.due_ns
        set_origin(SCHEDULE if is_repeated else await BACKUP_JOBS.origin_of_run(self._client, job, since_ns))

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
        key, offer = DESTINATIONS + self._machine.name, msgspec.json.encode(sorted(self._offers()))
        if next((each.value for each in await self._client.get(key)), b"[]") != offer:
            with contextlib.suppress(RequestRefused):
                await self._client.put(key, offer)
        for job_id, (runnable, due_ns) in (await self._pending()).items():
            turn = runnable.job.turn_of(due_ns)
            with contextlib.suppress(LockHeld):
                name = f"{job_id if runnable.is_local else runnable.job.name}@{turn}"
                await self._holding(name, functools.partial(self._run_if_pending, job_id, turn))
        for runnable in await self._runnable():
            await self._add_own_part(runnable)

    async def _holding(self, lock: str, work: Callable[[], Coroutine[Any, Any, None]]) -> None:
        """Work under a lock. A full store gives none, but needs its backup, and destinations have their own locks."""
        async with contextlib.AsyncExitStack() as stack:
            try:
                turn = await stack.enter_async_context(self._client.lock(_LOCKS + lock, ttl_s=60, timeout=1.0))
            except RequestRefused:
                await work()
            else:
                await turn.during(work())

    async def _runnable(self) -> list[_Runnable]:
        usable, jobs = self._table.usable if self._table else {}, []
        for job in await list_jobs(self._client):
            if job.table is None and job.settings.destination in self._destinations:
                jobs.append(_Runnable(job, None))
            elif (to := usable.get(job.settings.destination)) and (job.table is None or job.table.place == to.place):
                jobs.append(_Runnable(job, to))
        if self._table is not None:
            jobs += [_Runnable(job, to, is_local=True) for job, to in self._table.local_jobs()]
        return [each._replace(job=self._with_unsaved(each.job)) for each in jobs]

    def _with_unsaved(self, job: BackupJob) -> BackupJob:
        result = self._unsaved.get(job.id)
        return replace(job, **result) if result and result["finished_ns"] > job.finished_ns else job

    async def _pending(self) -> dict[str, tuple[_Runnable, int]]:
        jobs = await self._runnable()
        pending = {each.job.id: (each, due_ns) for each in jobs if (due_ns := each.job.pending_ns(time.time_ns()))}
        return {} if pending and await is_silent(self._client) else pending

    async def _run_if_pending(self, job_id: str, turn: int) -> None:
        pending = (await self._pending()).get(job_id)  # Another machine may have just finished it.
        if pending is None or pending[0].job.turn_of(pending[1]) != turn:
            return
        runnable, due_ns = pending
        job = runnable.job
        await self._set_origin(job, job.since_ns(due_ns))
        selected_nothing = job.settings.has_filter and not await self._select(job.settings, self._client)
        shared = await self._invitation(job.name, job.settings.destination, job.since_ns(due_ns), self._machine.name)
        shared = replace(shared, machines=()) if runnable.is_local else shared
        problem = await self._take(job, lambda: self._schedule_of(runnable, due_ns), shared)
        await self._record(runnable, due_ns, problem=problem, selected_nothing=selected_nothing)
        if runnable.destination is not None and not runnable.is_local:
            try:
                await measure_if_due(self._client, runnable.destination)
            except PlasmaError as error:
                log.warning("cannot measure a backup destination", place=runnable.destination.place, reason=str(error))

    async def _add_own_part(self, runnable: _Runnable) -> None:
        """Add what only this machine can read to a job's last run, also if the machine was off at that time."""
        job, destination = runnable.job, runnable.destination
        done_ns, retry_s = self._own_parts.get(job.id, (0, math.inf))
        is_due = job.due_ns != done_ns or time.monotonic() >= retry_s
        if destination is None or runnable.is_local or not job.includes_machines or not is_due:
            return
        if await is_silent(self._client):
            return

        def prepare() -> Schedule:
            whole = self._schedule_of(runnable._replace(is_local=True), job.due_ns)
            own = self._machine.selection(TableSettings(place=destination.place, named=()), whole.key)
            return replace(whole, subjects=own.sources, automatic=False)

        self._own_parts[job.id] = job.due_ns, math.inf
        set_origin(SCHEDULE)
        if await self._take(job, prepare, None):
            self._own_parts[job.id] = job.due_ns, time.monotonic() + _AGAIN_S

    @property
    def _machine(self) -> Machine:
        return self._table.machine if self._table else Machine(self._schedule.machine, self._schedule.tls)

    def _schedule_of(self, runnable: _Runnable, due_ns: int) -> Schedule:
        job, destination, is_local = runnable
        table = job.table or TableSettings(
            place="",
            keep=asdict(job.settings.retention),
            metrics_token_file=self._table.current()[0].metrics_token_file if self._table else "",
        )
        if destination is None:
            place = self._destinations[job.settings.destination]
            schedule = replace(self._schedule, place=place, keep=table.keep)
        else:
            schedule = self._machine.schedule(table, destination)
        if job.table is None:
            selection = self._machine.selection(table, schedule.key)
            subjects = functools.partial(self._sources, job.settings, selection)
            schedule = replace(schedule, subjects=subjects, automatic=False)
        run = JobRun(job.name, BY_SCHEDULE if job.table else job.series, job.since_ns(due_ns), is_local)
        return replace(schedule, every_s=job.period_s(due_ns), job=run)

    async def _take(self, job: BackupJob, prepare: Callable[[], Schedule], shared: Invitation | None) -> str:
        """Perform one run, and return its problem or an empty string."""
        parallel = self._table.current()[0].parallel if self._table else None
        try:
            schedule = replace(prepare(), shared=shared, parallel=parallel or DEFAULT_PARALLEL)
            problems = await schedule.take_due(self._client, log_backup)
        except PlasmaError as error:
            problems = [error]
        for problem in problems:
            log.error("backup failed; it will be retried", job=job.name, reason=str(problem))
        return "; ".join(map(str, problems[:3]))

    async def _record(self, runnable: _Runnable, due_ns: int, **result: object) -> None:
        job = runnable.job
        try:
            if not runnable.is_local:
                return await BACKUP_JOBS.finish_run(self._client, job, due_ns, **result)
        except NoSuchJob:
            await self._client.delete(REPORTS + REPORTER + job.name)
        except RequestRefused as error:
            log.warning("cannot store the result of a backup job", job=job.name, reason=str(error))
        self._unsaved[job.id] = {"due_ns": due_ns, "finished_ns": time.time_ns(), **result}
        return None

    async def _sources(self, settings: JobSettings, everything: Selection, client: Client) -> list[Source]:
        """Return a job's VMs, and without a filter all else that a restore from nothing needs."""
        others = [] if settings.has_filter else [it for it in await everything.sources(client) if it.kind != "vm"]
        return [*others, *await self._select(settings, client)]

    async def _select(self, settings: JobSettings, client: Client) -> list[VmSource]:
        inventory, coverage = await read_inventory(client), await read_coverage(client)
        left_out = coverage.excluded.union(coverage.lost)
        specs = [inventory.vms[name].spec for name in vms_with_disks(inventory) if f"vms/{name}" not in left_out]
        return [
            VmSource(spec.name, self._machine.tls, settings.excluded_disks(spec))
            for spec in specs
            if spec is not None and settings.selects(spec)
        ]
