"""Creates, changes and deletes backup jobs. All functions raise `PlasmaError`."""

import contextlib
import re
import secrets
import time
from collections.abc import Callable, Sequence
from typing import Final

import msgspec
from msgspec.structs import replace

from plasmacloud.backup.catalog.registry import read_destinations
from plasmacloud.backup.inventory import read_names
from plasmacloud.backup.jobs.model import JOBS, REPORTER, TABLE_JOB, BackupJob, JobSettings, jobs_in
from plasmacloud.backup.records import REPORTS
from plasmacloud.base import store_keys
from plasmacloud.base.errors import ConfigError
from plasmacloud.client import Client, Txn, delete, exists, mod_revision, put
from plasmacloud.client.ops import Op
from plasmacloud.common.tasks.origin import SCHEDULE, Origin, current_origin
from plasmacloud.control.cluster_level import require_settings
from plasmacloud.control.record_rewrite import rewrite
from plasmacloud.identity.records import DEFAULT_PROJECT, PROJECTS
from plasmacloud.vmc.service.vms import read_inventory

DESTINATIONS: Final = store_keys.BACKUP + "destinations/"
"""The key prefix of the names of the destinations that each machine offers to jobs; the machine's name follows."""
_REQUESTERS: Final = store_keys.BACKUP + "job-requesters/"
"""The key prefix of the `Origin` of each job's last request. Users who may read a job may not all see that name."""
_ATTEMPTS: Final = 20


class NoSuchJob(ConfigError):
    def __init__(self, name: str) -> None:
        super().__init__(f"there is no backup job {name!r}", hint="see `plasma backup job list`")


async def list_jobs(client: Client) -> list[BackupJob]:
    return jobs_in({each.key.decode(): each for each in await client.get(JOBS, prefix=True)})


async def put_job(client: Client, name: str, settings: JobSettings) -> BackupJob:
    """Create a job, or replace its settings."""
    _refuse_table_job(name)
    if not re.fullmatch(r"[a-z0-9][a-z0-9-]{0,62}", name):
        raise ConfigError(f"{name!r} is not a valid job name", hint="use up to 63 lower-case letters, digits and '-'")
    settings.check()
    settings = await with_current_vms(client, name, settings)
    await require_settings(client, None, settings := settings.normalized())
    offers = await client.get(DESTINATIONS, prefix=True)
    names = {offer for each in offers for offer in msgspec.json.decode(each.value, type=list[str])}
    names.update(each.name for each in await read_destinations(client))
    if settings.destination == "default" and "default" not in names:
        settings = replace(settings, destination="")
    if settings.destination not in names:
        raise ConfigError(
            f"no machine has the backup destination {settings.destination!r}"
            if settings.destination
            else "no machine has a default backup destination",
            hint="run `plasma backup destination create`, or declare it under [backup] in server.toml",
        )
    new = BackupJob(name=name, id=secrets.token_hex(8), settings=settings, created_ns=time.time_ns())
    return await update_job(client, name, lambda job: job.edited(settings, time.time_ns()), new)


async def with_current_vms(client: Client, job: str, settings: JobSettings) -> JobSettings:
    """Record one UUID for each name. A VM that the job has selected under one of these names gets its current name."""
    if not settings.vms:
        return replace(settings, vms=msgspec.UNSET, vm_uuids=msgspec.UNSET)
    uuids = {name: vm.spec.uuid for name, vm in (await read_inventory(client)).vms.items() if vm.spec}
    names = {uuid: name for name, uuid in uuids.items()}
    old = next((each.settings for each in await list_jobs(client) if each.name == job), None)
    recorded = dict(zip(old.vms or (), old.vm_uuids or (), strict=False)) if old else {}
    current = [names.get(recorded.get(name, ""), name) for name in settings.vms]
    vms = tuple(dict.fromkeys([*current, *(name for name in settings.vms if name in uuids)]))
    return replace(settings, vms=vms, vm_uuids=tuple(uuids.get(name, "") for name in vms))


async def find_warnings(client: Client, settings: JobSettings) -> list[str]:
    specs = [vm.spec for vm in (await read_inventory(client)).vms.values() if vm.spec is not None]
    projects = {DEFAULT_PROJECT, *await read_names(client, PROJECTS), *(spec.project for spec in specs)}
    return list(settings.warnings(projects, specs))


def _refuse_table_job(name: str) -> None:
    if name == TABLE_JOB:
        hint = "edit the table and run `plasma server --reload`; the job ends with `plasma backup destination delete`"
        raise ConfigError("this job is declared under [backup] in server.toml", hint=hint)


async def request_run(client: Client, name: str) -> BackupJob:
    requester = put(_REQUESTERS + name, msgspec.json.encode(current_origin()))
    return await update_job(client, name, lambda job: replace(job, requested_ns=time.time_ns()), also=[requester])


async def origin_of_run(client: Client, job: BackupJob, due_ns: int) -> Origin:
    """Return the user who has requested the run that became due at ``due_ns``, or else the schedule."""
    if due_ns == job.requested_ns and (stored := (await client.get(_REQUESTERS + job.name)).first):
        with contextlib.suppress(msgspec.MsgspecError):
            return msgspec.json.decode(stored.value, type=Origin)
    return SCHEDULE


async def delete_job(client: Client, name: str) -> None:
    """Delete a job. Its backups stay."""
    _refuse_table_job(name)
    txn = (
        Txn().when(exists(JOBS + name)).then(*(delete(each + name) for each in (JOBS, REPORTS + REPORTER, _REQUESTERS)))
    )
    if not (await client.txn(txn)).succeeded:
        raise NoSuchJob(name)


async def update_job(
    client: Client,
    name: str,
    update: Callable[[BackupJob], BackupJob],
    new: BackupJob | None = None,
    *,
    also: Sequence[Op] = (),
) -> BackupJob:
    """Change a job atomically with the operations ``also``, and return it. If it does not exist, ``new`` is stored."""
    for _ in range(_ATTEMPTS):
        stored = (await client.get(key := JOBS + name)).first
        try:
            job = new if stored is None else update(msgspec.json.decode(stored.value, type=BackupJob))
        except msgspec.ValidationError as error:
            hint = "a newer release may have written it"
            raise ConfigError(f"the backup job {name} cannot be changed: {error}", hint=hint) from error
        if job is None:
            raise NoSuchJob(name)
        unchanged = mod_revision(key) == (0 if stored is None else stored.mod_revision)
        if (await client.txn(Txn().when(unchanged).then(put(key, rewrite(stored, job)), *also))).succeeded:
            return job
    raise ConfigError(f"the backup job {name} was not changed, because of concurrent changes", hint="try again")
