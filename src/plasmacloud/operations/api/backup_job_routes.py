"""The routes that list, change and run backup jobs."""

import time
from typing import Final

from litestar import Controller, delete, get, post, put
from msgspec.structs import asdict

from plasmacloud.backup.jobs import store
from plasmacloud.backup.jobs.model import BackupJob, JobSettings
from plasmacloud.base.problems import NOT_FOUND, OUTCOME_UNKNOWN, STORE, Problem
from plasmacloud.client import Client
from plasmacloud.common.http_api.guard import needs
from plasmacloud.common.http_api.problems import refusals

_REFUSALS: Final = refusals(NOT_FOUND, OUTCOME_UNKNOWN, STORE)
_CHANGE: Final = needs("cluster.change")


class SavedJob(BackupJob, frozen=True, kw_only=True):
    """A job with the time of its next run, and with warnings of settings that match nothing."""

    next_ns: int
    warnings: list[str]


class BackupJobRoutes(Controller):
    """Routes for backup jobs, which belong to the cluster and not to a project."""

    path = "/v1/backup-jobs"
    tags = ["backups"]  # noqa: RUF012 - Litestar's convention

    @get("/", summary="List backup jobs", responses=refusals(STORE), opt=needs("cluster.read"))
    async def list_jobs(self, client: Client) -> list[BackupJob]:
        """Return the jobs with the results of their last runs, sorted by name, and then the job `server.toml`."""
        return await store.list_jobs(client)

    @put("/{job:str}", status_code=200, summary="Create or change a backup job", responses=_REFUSALS, opt=_CHANGE)
    async def put_job(self, job: str, data: JobSettings, client: Client) -> SavedJob:
        """Replace all settings of the job, without starting it. Its next run prunes by the new retention."""
        warnings = await store.find_warnings(client, await store.with_current_vms(client, job, data))
        saved = await store.put_job(client, job, data)
        return SavedJob(**asdict(saved), next_ns=data.calendar.next_ns(time.time_ns()), warnings=warnings)

    @post("/{job:str}/run", status_code=202, summary="Run a backup job now", responses=_REFUSALS, opt=_CHANGE)
    async def run_job(self, job: str, client: Client) -> BackupJob:
        """Request a run. It has ended when the job's ``due_ns`` has reached the returned ``requested_ns``."""
        try:
            return await store.request_run(client, job)
        except store.NoSuchJob as error:
            raise Problem(NOT_FOUND, str(error), hint=error.hint) from None

    @delete("/{job:str}", summary="Delete a backup job", responses=_REFUSALS, opt=_CHANGE)
    async def delete_job(self, job: str, client: Client) -> None:
        """Delete the job. Its backups stay."""
        try:
            await store.delete_job(client, job)
        except store.NoSuchJob as error:
            raise Problem(NOT_FOUND, str(error), hint=error.hint) from None
