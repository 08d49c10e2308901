"""Declares the job and the destinations of a machine's ``[backup]`` table, and finds those that the machine can use.

A table is stored when it has changed on its machine, so the latest edit wins and a restart changes nothing. A machine
that cannot run the cluster's table runs its own as a *local job*, which is not stored. That is how a machine without
any destination backs up the store to its own disk.
"""

import asyncio
import hashlib
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final, NamedTuple

import msgspec
from msgspec.structs import replace

from plasmacloud.backup.catalog.registry import PLACES, Destination, Destinations
from plasmacloud.backup.cleartext import Cleartext
from plasmacloud.backup.encryption import key_check
from plasmacloud.backup.jobs.model import TABLE_JOB, BackupJob, JobSettings, TableSettings
from plasmacloud.backup.jobs.store import BACKUP_JOBS, list_jobs
from plasmacloud.backup.ownership import claim_home
from plasmacloud.backup.records import ACCESS, MachineAccess
from plasmacloud.backup.retention import Retention
from plasmacloud.backup.schedule import Schedule
from plasmacloud.backup.selection import Selection
from plasmacloud.backup.services.machines import MachineSource
from plasmacloud.base.errors import PlasmaError
from plasmacloud.base.logging import get_logger
from plasmacloud.base.tls import TlsFiles
from plasmacloud.client import Client
from plasmacloud.common.s3_protocol.accounts import is_s3
from plasmacloud.control.record_rewrite import rewrite
from plasmacloud.vmc.model.declarations import Unit

_CHECK_EVERY_S: Final = 60.0
_METERED_CHECK_EVERY_S: Final = 600.0
"""A bucket that works is checked less often, because each machine pays for its requests."""

log = get_logger("backup")


class Machine(NamedTuple):
    """The settings that other machines do not inherit. ``files`` returns the source of its own configuration."""

    name: str
    tls: TlsFiles | None = None
    election: str | None = None
    files: Callable[[], MachineSource | None] = lambda: None
    notice: Callable[[str], object] = lambda _text: None
    local_place: str = ""
    """The default directory for backups, beside the store's data."""

    def cleartext(self, destination: Destination) -> Cleartext:
        if destination.place == self.local_place:
            return Cleartext.LOCAL
        return Cleartext.ACCEPTED if destination.unencrypted else Cleartext.UNDECIDED

    def selection(self, table: TableSettings, key: bytes | None) -> Selection:
        return Selection(
            named=table.named,
            tls=self.tls,
            machine=self.files() if key else None,  # These files include the keys.
            election=self.election,
            metrics_token_file=Path(table.metrics_token_file) if table.metrics_token_file else None,
            boot=table.boot,
            boot_expect=table.boot_expect,
            boot_timeout_s=table.boot_timeout_s,
        )

    def schedule(self, table: TableSettings, destination: Destination) -> Schedule:
        """Return one run. It reads the key, which may have been replaced. Raises `ConfigError`."""
        key = destination.read_key()
        return Schedule(
            place=destination.open,
            subjects=self.selection(table, key).sources,
            machine=self.name,
            key=key,
            cleartext=self.cleartext(destination),
            tls=self.tls,
            keep=table.keep,
            every_s=table.every_s,
            automatic=table.named is None,
            notice=self.notice,
        )


class MachineTable:
    """A machine's table, which writes to ``to``. That is not among the ``declared`` if it is the local default."""

    def __init__(
        self, machine: Machine, settings: TableSettings, to: Destination, declared: Sequence[Destination]
    ) -> None:
        self.machine = machine if to in declared else machine._replace(local_place=to.place)
        self._settings, self._to = settings, to
        self.destinations = Destinations(declared)
        self.usable = {each.name: each for each in declared}
        """The destinations to which this machine runs jobs."""
        self.announces = False
        self._job: BackupJob | None = None
        self._checked: object = None
        self._next_check_s = 0.0
        self._trusted_until_s: dict[Destination, float] = {}
        self._refreshing = asyncio.Lock()

    def current(self) -> tuple[TableSettings, Destination, BackupJob | None]:
        """Return the table to run and its destination, with the cluster's job if that writes to the same place."""
        job, default = self._job, self.usable.get("")
        if job is None or job.table is None or default is None or default.place != job.table.place:
            return self._settings, next((it for it in self.destinations.own if it.id == self._to.id), self._to), None
        return job.table, default, job

    def local_jobs(self) -> list[tuple[BackupJob, Destination]]:
        """Return the jobs that only this machine runs. One keeps the secrets that an unencrypted table's job omits."""
        table, destination, job = self.current()
        tables = [] if job else [(table, destination)]
        if not destination.is_encrypted and self.machine.local_place not in ("", destination.place):
            local = Destination.of("", self.machine.local_place)
            tables.append((TableSettings(place=local.place, every_s=table.every_s, named=()), local))
        return [(_job_of(each, f"{self.machine.name}-{to.id}"), to) for each, to in tables]

    async def refresh(self, client: Client) -> None:
        """Check the destinations if that is due, and store this machine's table and problems. Raises `ClientError`."""
        async with self._refreshing:
            self._job = next((job for job in await list_jobs(client) if job.table), None)
            destinations = await self.destinations.by_name(client)
            state = destinations, self._job and self._job.table
            if state == self._checked and time.monotonic() < self._next_check_s:
                return
            problems = {each: await self._find_problem(client, each) for each in destinations.values()}
            self.usable = {each.name: each for each in problems if each in self.destinations.own or not problems[each]}
            table, default, _ = self.current()
            if table.has_election and not self.machine.election:
                problems[default] = "its [backup] table lacks `election`, which machines do not inherit"
            self._checked, self._next_check_s = state, time.monotonic() + _CHECK_EVERY_S
            try:
                await self._publish(client, problems)
            except PlasmaError as error:  # A full store needs its backup all the more.
                log.warning("cannot store this machine's backup settings; retrying", reason=str(error))

    async def _find_problem(self, client: Client, destination: Destination) -> str:
        try:
            if time.monotonic() < self._trusted_until_s.get(destination, 0.0):
                destination.read_key()
                return ""
            await self.destinations.key_for_writing(client, destination)
            if destination in self.destinations.own:  # The other machines recognize it by this claim.
                await self.destinations.with_deadline(
                    destination, lambda: claim_home(client, destination.open(), self.machine.name)
                )
        except PlasmaError as error:
            return str(error)
        if is_s3(destination.place):
            self._trusted_until_s[destination] = time.monotonic() + _METERED_CHECK_EVERY_S
        return ""

    async def _publish(self, client: Client, problems: dict[Destination, str]) -> None:
        stored = (await client.get(key := ACCESS + self.machine.name)).first
        before = MachineAccess(machine=self.machine.name)
        if stored is not None:
            before = msgspec.json.decode(stored.value, type=MachineAccess)
        access = replace(
            before,
            announces=self.announces,
            default_place=next((each.place for each in problems if not each.name), ""),
            problems={each.place: problem for each, problem in problems.items()},
        )
        try:
            if self.destinations.own:
                access = replace(access, declared=await self._declare(client, before.declared))
        finally:  # An unreadable key is one of the problems.
            if access != before:
                await client.put(key, msgspec.json.encode(access))

    async def _declare(self, client: Client, last_digest: str) -> str:
        """Store the table if it has changed or the cluster lacks it, and return its digest."""
        own = [replace(it, key_check=key_check(it.read_key()), secrets=msgspec.UNSET) for it in self.destinations.own]
        digest = hashlib.sha256(msgspec.json.encode([own, self._settings])).hexdigest()[:16]
        for destination in own:
            stored = (await client.get(key := PLACES + destination.id)).first
            is_new = stored is None or digest != last_digest or (not destination.name and self._job is None)
            if is_new and not destination.name:
                await self._store_job(client)
            if is_new:
                await client.put(key, rewrite(stored, destination))
        return digest

    async def _store_job(self, client: Client) -> None:
        new = replace(_job_of(self._settings, "table"), created_ns=time.time_ns())
        self._job = await BACKUP_JOBS.update(
            client, TABLE_JOB, lambda job: replace(job, settings=new.settings, table=new.table), new
        )


def _job_of(table: TableSettings, job_id: str) -> BackupJob:
    rules, at = Retention(**table.keep), f"every {Unit.SECONDS.to_text(table.every_s)}"
    settings = JobSettings(at=at, keep=rules.last, keep_weekly=rules.weekly, keep_monthly=rules.monthly)
    return BackupJob(name=TABLE_JOB, id=job_id, settings=settings.normalized(), table=table, created_ns=0)
