"""Creates, changes and deletes the records of one kind of job. All methods raise `PlasmaError`."""

import contextlib
import re
import secrets
import time
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from typing import Any, Final, Generic

import msgspec
from msgspec.structs import replace

from plasmacloud.backup.inventory import read_names
from plasmacloud.backup.jobs.model import TABLE_JOB, J, JobRules, decode_jobs
from plasmacloud.base.errors import ConfigError
from plasmacloud.base.patches import AlreadyExists, patched
from plasmacloud.client import Client, Txn, delete, exists, put
from plasmacloud.client.ops import Op
from plasmacloud.client.types import KeyValue
from plasmacloud.common.tasks.origin import SCHEDULE, Origin, current_origin
from plasmacloud.control.record_rewrite import swap_record
from plasmacloud.identity.records import DEFAULT_PROJECT, PROJECTS
from plasmacloud.vmc.model.records import VmSpec
from plasmacloud.vmc.service.vms import read_inventory

_ATTEMPTS: Final = 20
Confirm = Callable[[Any, Any], Awaitable[None]]
"""Receives a job before and after a change that shortens its retention, and raises to prevent the change."""


class NoSuchJob(ConfigError):
    """There is no job of this kind with this name."""


@dataclass(frozen=True, kw_only=True)
class JobRecords(Generic[J]):
    """The jobs below ``prefix``, which the commands in the group ``command`` manage."""

    record: type[J]
    noun: str
    command: str
    prefix: str
    requesters: str
    """The key prefix of the `Origin` of each job's last request. Users who may read a job may not all see that name."""
    validate: Callable[[Client, Any], Awaitable[JobRules]]
    """Checks what only this kind requires, and returns the settings to store."""
    other_prefixes: tuple[str, ...] = ()
    """The prefixes of further records that are deleted with a job."""

    async def read_all(self, client: Client) -> list[J]:
        stored = await client.get(self.prefix, prefix=True)
        return decode_jobs({each.key.decode(): each for each in stored}, self.prefix, self.record)

    async def create(self, client: Client, name: str, settings: JobRules) -> J:
        """Create a job, unless one of that name exists."""

        def edit(old: JobRules | None) -> JobRules:
            if old is not None:
                raise AlreadyExists(f"the {self.noun}", name, self.command)
            return settings

        return await self._save(client, name, edit, None)

    async def patch(self, client: Client, name: str, patch: msgspec.Struct, confirm: Confirm | None) -> J:
        """Change the settings that a patch names."""

        def edit(old: JobRules | None) -> JobRules:
            if old is None:
                raise self._missing(name)
            return patched(old, patch)

        return await self._save(client, name, edit, confirm)

    async def put(self, client: Client, name: str, settings: JobRules, confirm: Confirm | None = None) -> J:
        """Create a job, or replace all its settings."""
        return await self._save(client, name, lambda _: settings, confirm)

    async def _save(
        self, client: Client, name: str, edit: Callable[[JobRules | None], JobRules], confirm: Confirm | None
    ) -> J:
        _refuse_table_job(name)
        if not re.fullmatch(r"[a-z0-9][a-z0-9-]{0,62}", name):
            hint = "use up to 63 lower-case letters, digits and '-'"
            raise ConfigError(f"{name!r} is not a valid job name", hint=hint)
        specs = await _read_specs(client)
        for _ in range(_ATTEMPTS):
            stored, old = await self._read(client, name)
            earlier = [old.settings, old.settings.with_current_vms(specs, old.settings)] if old else []
            settings = edit(earlier[-1] if earlier else None).with_current_vms(specs, *earlier)
            settings.check()
            settings = await self.validate(client, settings.normalized())
            if old is None:
                job = self.record(name=name, id=secrets.token_hex(8), settings=settings, created_ns=time.time_ns())
            else:
                job = old.edited(settings, time.time_ns())
                if confirm and settings.retention.at_least(old.settings.retention) != settings.retention:
                    await confirm(old, job)
            if await swap_record(client, self.prefix + name, stored, job):
                return job
        raise self._contended(name)

    async def update(
        self, client: Client, name: str, update: Callable[[J], J], new: J | None = None, *, also: Sequence[Op] = ()
    ) -> J:
        """Change a job atomically with the operations ``also``, and return it. ``new`` replaces a missing job."""
        for _ in range(_ATTEMPTS):
            stored, old = await self._read(client, name)
            if (job := new if old is None else update(old)) is None:
                raise self._missing(name)
            if await swap_record(client, self.prefix + name, stored, job, Txn().then(*also)):
                return job
        raise self._contended(name)

    async def request_run(self, client: Client, name: str) -> J:
        requester = put(self.requesters + name, msgspec.json.encode(current_origin()))
        return await self.update(client, name, lambda job: replace(job, requested_ns=time.time_ns()), also=[requester])

    async def origin_of_run(self, client: Client, job: J, due_ns: int) -> Origin:
        """Return the user who has requested the run that became due at ``due_ns``, or else the schedule."""
        if due_ns == job.requested_ns and (stored := (await client.get(self.requesters + job.name)).first):
            with contextlib.suppress(msgspec.MsgspecError):
                return msgspec.json.decode(stored.value, type=Origin)
        return SCHEDULE

    async def finish_run(self, client: Client, job: J, due_ns: int, **result: object) -> None:
        """Record the end of a run, unless a later run has ended, or the name now belongs to another job."""

        def finished(now: J) -> J:
            is_overtaken = now.id != job.id or due_ns < now.due_ns <= time.time_ns()
            return now if is_overtaken else replace(now, due_ns=due_ns, finished_ns=time.time_ns(), **result)

        await self.update(client, job.name, finished)

    async def delete(self, client: Client, name: str) -> None:
        """Delete a job. Its backups or snapshots stay."""
        _refuse_table_job(name)
        deletions = (delete(each + name) for each in (self.prefix, self.requesters, *self.other_prefixes))
        if not (await client.txn(Txn().when(exists(self.prefix + name)).then(*deletions))).succeeded:
            raise self._missing(name)

    async def _read(self, client: Client, name: str) -> tuple[KeyValue | None, J | None]:
        stored = (await client.get(self.prefix + name)).first
        try:
            return stored, None if stored is None else msgspec.json.decode(stored.value, type=self.record)
        except msgspec.ValidationError as error:
            hint = "a newer release may have written it"
            raise ConfigError(f"the {self.noun} {name} cannot be changed: {error}", hint=hint) from error

    def _missing(self, name: str) -> NoSuchJob:
        return NoSuchJob(f"there is no {self.noun} {name!r}", hint=f"see `plasma {self.command} list`")

    def _contended(self, name: str) -> ConfigError:
        return ConfigError(f"the {self.noun} {name} was not changed, because of concurrent changes", hint="try again")


async def find_warnings(client: Client, settings: JobRules) -> list[str]:
    specs = await _read_specs(client)
    projects = {DEFAULT_PROJECT, *await read_names(client, PROJECTS), *(spec.project for spec in specs)}
    return list(settings.warnings(projects, specs))


async def _read_specs(client: Client) -> list[VmSpec]:
    return [vm.spec for vm in (await read_inventory(client)).vms.values() if vm.spec is not None]


def _refuse_table_job(name: str) -> None:
    if name == TABLE_JOB:
        hint = "edit the table and run `plasma server --reload`; the job ends with `plasma backup destination delete`"
        raise ConfigError("this job is declared under [backup] in server.toml", hint=hint)
