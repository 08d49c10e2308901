"""The routes that list, change and run backup jobs and snapshot jobs, which belong to the cluster and not a project."""

import contextlib
import functools
import time
from collections.abc import Awaitable, Callable, Iterator
from typing import Any, Final, TypeVar

from litestar import Controller, delete, get, patch, post, put
from litestar.types import Scope
from msgspec.structs import asdict

from plasmacloud.backup.gaps import read_setup
from plasmacloud.backup.jobs.model import BackupJob, Job, JobRules, JobSettings, ListedJob
from plasmacloud.backup.jobs.records import Confirm, NoSuchJob, find_warnings
from plasmacloud.backup.jobs.shorter_retention import describe_lost_backups
from plasmacloud.backup.jobs.snapshots import SNAPSHOT_JOBS, describe_lost_snapshots
from plasmacloud.backup.jobs.store import BACKUP_JOBS
from plasmacloud.base.patches import patch_type
from plasmacloud.base.problems import CONFLICT, NOT_FOUND, OUTCOME_UNKNOWN, STORE, Problem
from plasmacloud.client import Client
from plasmacloud.client.errors import after_commit
from plasmacloud.common.http_api.confirmation import CONFIRMATION_REQUIRED, Yes, confirmation_required
from plasmacloud.common.http_api.guard import actor_of, needs
from plasmacloud.common.http_api.problems import refusals
from plasmacloud.operations.api.backup_routes import Backups
from plasmacloud.operations.health.hidden_names import HiddenNames, Subjects
from plasmacloud.vmc.service.vms import read_inventory

_READ: Final[dict[str, Any]] = {"responses": refusals(STORE), "opt": needs("cluster.read")}
_CHANGE: Final[dict[str, Any]] = {
    "responses": refusals(NOT_FOUND, CONFLICT, CONFIRMATION_REQUIRED, OUTCOME_UNKNOWN, STORE),
    "opt": needs("cluster.change"),
}
BackupJobPatch: Any = patch_type(JobSettings, without=("vm_uuids",))
SnapshotJobPatch: Any = patch_type(JobRules, without=("vm_uuids",))
_Job = TypeVar("_Job", bound=Job)


class SavedJob(BackupJob, frozen=True, kw_only=True):
    """A job with the time of its next run, and with warnings of settings that match nothing."""

    next_ns: int
    warnings: list[str]


class SavedSnapshotJob(Job, frozen=True, kw_only=True):
    """A job with the time of its next run, and with warnings of settings that match nothing."""

    next_ns: int
    warnings: list[str]


class BackupJobRoutes(Controller):
    """Routes for backup jobs."""

    path = "/v1/backup-jobs"
    tags = ["backups"]  # noqa: RUF012 - Litestar's convention

    @get("/", summary="List backup jobs", **_READ)
    async def list_jobs(self, client: Client, scope: Scope) -> list[ListedJob]:
        """Return the jobs with the results of their last runs, sorted by name, and then the job `server.toml`."""
        setup = await read_setup(client)
        jobs = [ListedJob(**asdict(job), obstacle=setup.obstacle(job)) for job in setup.jobs]
        return await _visible(client, scope, jobs)

    @post("/{job:str}", summary="Create a backup job", **_CHANGE)
    async def create_job(self, job: str, data: JobSettings, client: Client) -> SavedJob:
        """Create a job without starting it, unless one of that name exists."""
        return SavedJob(**await _saved(client, BACKUP_JOBS.create(client, job, data)))

    @patch("/{job:str}", summary="Change a backup job", **_CHANGE)
    async def patch_job(
        self, job: str, data: BackupJobPatch, client: Client, backups: Backups, yes: Yes = False
    ) -> SavedJob:
        """Change the given settings, and keep all others. A retention that expires existing backups needs ``yes``."""
        confirm = _confirming(functools.partial(describe_lost_backups, client, backups), yes=yes)
        return SavedJob(**await _saved(client, BACKUP_JOBS.patch(client, job, data, confirm)))

    @put("/{job:str}", status_code=200, summary="Create or replace a backup job", **_CHANGE)
    async def put_job(
        self, job: str, data: JobSettings, client: Client, backups: Backups, yes: Yes = False
    ) -> SavedJob:
        """Replace all settings of the job. A retention that expires existing backups needs ``yes``."""
        confirm = _confirming(functools.partial(describe_lost_backups, client, backups), yes=yes)
        return SavedJob(**await _saved(client, BACKUP_JOBS.put(client, job, data, confirm)))

    @post("/{job:str}/run", status_code=202, summary="Run a backup job now", **_CHANGE)
    async def run_job(self, job: str, client: Client) -> BackupJob:
        """Request a run. It has ended when the job's ``due_ns`` has reached the returned ``requested_ns``."""
        with _as_problem():
            return await BACKUP_JOBS.request_run(client, job)

    @delete("/{job:str}", summary="Delete a backup job", **_CHANGE)
    async def delete_job(self, job: str, client: Client) -> None:
        """Delete the job. Its backups stay."""
        with _as_problem():
            await BACKUP_JOBS.delete(client, job)


class SnapshotJobRoutes(Controller):
    """Routes for snapshot jobs."""

    path = "/v1/snapshot-jobs"
    tags = ["snapshots"]  # noqa: RUF012 - Litestar's convention

    @get("/", summary="List snapshot jobs", **_READ)
    async def list_snapshot_jobs(self, client: Client, scope: Scope) -> list[Job]:
        """Return the jobs with the results of their last runs, sorted by name."""
        return await _visible(client, scope, await SNAPSHOT_JOBS.read_all(client))

    @post("/{job:str}", summary="Create a snapshot job", **_CHANGE)
    async def create_snapshot_job(self, job: str, data: JobRules, client: Client) -> SavedSnapshotJob:
        """Create a job without starting it, unless one of that name exists."""
        return SavedSnapshotJob(**await _saved(client, SNAPSHOT_JOBS.create(client, job, data)))

    @patch("/{job:str}", summary="Change a snapshot job", **_CHANGE)
    async def patch_snapshot_job(
        self, job: str, data: SnapshotJobPatch, client: Client, yes: Yes = False
    ) -> SavedSnapshotJob:
        """Change the given settings, and keep all others. A retention that expires existing snapshots needs ``yes``."""
        confirm = _confirming(functools.partial(describe_lost_snapshots, client), yes=yes)
        return SavedSnapshotJob(**await _saved(client, SNAPSHOT_JOBS.patch(client, job, data, confirm)))

    @post("/{job:str}/run", status_code=202, summary="Run a snapshot job now", **_CHANGE)
    async def run_snapshot_job(self, job: str, client: Client) -> Job:
        """Request a run. It has ended when the job's ``due_ns`` has reached the returned ``requested_ns``."""
        with _as_problem():
            return await SNAPSHOT_JOBS.request_run(client, job)

    @delete("/{job:str}", summary="Delete a snapshot job", **_CHANGE)
    async def delete_snapshot_job(self, job: str, client: Client) -> None:
        """Delete the job. Its snapshots stay."""
        with _as_problem():
            await SNAPSHOT_JOBS.delete(client, job)


def _confirming(describe_loss: Callable[[Any, Any], Awaitable[str]], *, yes: bool) -> Confirm | None:
    async def confirm(old: Job, new: Job) -> None:
        if loss := await describe_loss(old, new):
            raise confirmation_required(loss)

    return None if yes else confirm


async def _saved(client: Client, saving: Awaitable[Job]) -> dict[str, Any]:
    with _as_problem():
        job = await saving
    with after_commit():
        warnings = await find_warnings(client, job.settings)
    return asdict(job) | {"next_ns": job.settings.calendar.next_ns(time.time_ns()), "warnings": warnings}


@contextlib.contextmanager
def _as_problem() -> Iterator[None]:
    try:
        yield
    except NoSuchJob as error:
        raise Problem(NOT_FOUND, str(error), hint=error.hint) from None


async def _visible(client: Client, scope: Scope, jobs: list[_Job]) -> list[_Job]:
    """Leave out the jobs that select what a policy hides from the caller, and redact the results of the others."""
    if (actor := actor_of(scope)).unrestricted:
        return jobs
    hidden = HiddenNames.of(Subjects(dict.fromkeys((await read_inventory(client)).vms, "")), actor)
    selections = ((job, (*(job.settings.vms or ()), *job.settings.projects)) for job in jobs)
    return [hidden.redact(job) for job, names in selections if not any(map(hidden.hides, names))]
