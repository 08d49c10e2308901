"""The records of backup jobs, and the destinations that they may use. All functions raise `PlasmaError`."""

from collections.abc import Iterable
from typing import Final

import msgspec
from msgspec.structs import replace

from plasmacloud.backup.catalog.registry import read_destinations
from plasmacloud.backup.jobs.model import JOBS, REPORTER, BackupJob, JobSettings
from plasmacloud.backup.jobs.records import JobRecords
from plasmacloud.backup.records import REPORTS
from plasmacloud.base import store_keys
from plasmacloud.base.errors import ConfigError
from plasmacloud.client import Client, KeyValue

DESTINATIONS: Final = store_keys.BACKUP + "destinations/"
"""The key prefix of the names of the destinations that each machine offers to jobs; the machine's name follows."""


def machines_with_access(offers: Iterable[KeyValue], label: str) -> tuple[str, ...]:
    """Return the machines whose records in `DESTINATIONS` offer a destination, including those that are down."""
    return tuple(
        each.key.decode().removeprefix(DESTINATIONS)
        for each in offers
        if label in (name or "default" for name in msgspec.json.decode(each.value, type=list[str]))
    )


async def _with_known_destination(client: Client, settings: JobSettings) -> JobSettings:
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
    return settings


BACKUP_JOBS: Final = JobRecords(
    record=BackupJob,
    noun="backup job",
    command="backup job",
    prefix=JOBS,
    requesters=store_keys.BACKUP + "job-requesters/",
    validate=_with_known_destination,
    other_prefixes=(REPORTS + REPORTER,),
)


async def list_jobs(client: Client) -> list[BackupJob]:
    return await BACKUP_JOBS.read_all(client)
