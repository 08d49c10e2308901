"""Lists and removes the cluster's destinations, and summarizes the catalogue. All functions raise `PlasmaError`."""

import msgspec

from plasmacloud.backup.catalog.entries import Entry, place_digest
from plasmacloud.backup.catalog.index import all_entries, forget_place
from plasmacloud.backup.catalog.registry import (
    PLACES,
    SECRETS,
    Destination,
    NoSuchDestination,
    destinations_in,
    read_destinations,
)
from plasmacloud.backup.gaps import STORE, Setup, read_setup
from plasmacloud.backup.jobs.model import JOBS, REPORTER
from plasmacloud.backup.jobs.store import list_jobs
from plasmacloud.backup.records import CONFIRMED_KEYS, REPORTS, USAGE, Usage
from plasmacloud.base.errors import ConfigError
from plasmacloud.base.stored_json import decode_or_none
from plasmacloud.client import Client, Txn, delete
from plasmacloud.vmc.model.inventory import View
from plasmacloud.vmc.model.live_restores import parse_live_restore
from plasmacloud.vmc.model.replica_status import read_replica_status
from plasmacloud.vmc.service.vms import read_inventory
from plasmacloud.vmc.service.vms.reads import read_keys


class DestinationStatus(msgspec.Struct, frozen=True, kw_only=True):
    """A destination. It is ``superseded`` if its name was later declared for another place.

    ``machines`` has an empty string for each running machine that can use it, and the problem of each that cannot.
    ``key_confirmed`` says that an operator has shown a copy of its key. ``failed_jobs`` names its jobs whose last run
    has failed. The space is as of ``measured_ns``, which is 0 until a job has run. The newest backup of the store
    has an S3 object lock until ``locked_until_ns``, unless that is 0.
    """

    id: str
    name: str
    place: str
    encrypted: bool
    superseded: bool
    machines: dict[str, str]
    key_confirmed: bool = False
    failed_jobs: tuple[str, ...] = ()
    measured_ns: int = 0
    used_bytes: int = 0
    free_bytes: int | None = None
    locked_until_ns: int = 0


class CatalogSource(msgspec.Struct, frozen=True, kw_only=True):
    """A source that has backups, under its latest name. ``deleted`` marks a VM that no longer exists."""

    source: str
    identity: str
    deleted: bool
    backups: int
    newest_ns: int
    destinations: list[str]


async def list_destinations(client: Client) -> list[DestinationStatus]:
    return destination_statuses(await read_keys(client, PLACES, CONFIRMED_KEYS, USAGE), await read_setup(client))


def destination_statuses(view: View, setup: Setup) -> list[DestinationStatus]:
    def status(each: Destination) -> DestinationStatus:
        usage, is_current = usage_at(view, each.place), each == current[each.name]
        failed = (job.name for job in setup.jobs if job.problem and job.settings.destination == each.name)
        return DestinationStatus(
            id=each.id,
            name=each.label,
            place=each.place,
            encrypted=each.is_encrypted,
            key_confirmed=CONFIRMED_KEYS + each.key_check in view,
            superseded=not is_current,
            machines={it.machine: it.problems[each.place] for it in setup.machines if each.place in it.problems},
            failed_jobs=tuple(failed) if is_current else (),
            measured_ns=usage.measured_ns,
            used_bytes=usage.used_bytes,
            free_bytes=usage.free_bytes,
            locked_until_ns=usage.sources.get(STORE, (0, 0))[1],
        )

    destinations = destinations_in(view)
    current = {each.name: each for each in reversed(destinations)}
    return [status(each) for each in sorted(destinations, key=lambda each: each.name)]


def usage_at(view: View, place: str) -> Usage:
    return decode_or_none(view.get(USAGE + place_digest(place)), Usage) or Usage(measured_ns=0, used_bytes=0)


async def find_destination(client: Client, name: str) -> Destination:
    """Return the destination with this ID or name."""
    matches = [each for each in await read_destinations(client) if name in (each.id, each.label)]
    if not matches:
        raise NoSuchDestination(name)
    if len(matches) > 1:
        raise ConfigError(
            f"several destinations are named {name}", hint="use an ID from `plasma backup destination list`"
        )
    return matches[0]


async def delete_destination(client: Client, destination: Destination) -> None:
    """Forget a destination, and the schedule that was declared with it. Its files stay."""
    others = [each for each in await read_destinations(client) if each.id != destination.id]
    jobs = [job for job in await list_jobs(client) if job.settings.destination == destination.name]
    users = [job.name for job in jobs if job.table is None]
    if users and all(each.name != destination.name for each in others):
        raise ConfigError(f"these jobs use {destination.label}: {', '.join(users)}", hint="change or delete them first")
    if restoring := await _restored_from(client, destination):
        problem = f"these VMs are still being restored from {destination.label}: {', '.join(restoring)}"
        raise ConfigError(problem, hint="wait for that to finish, restore them from elsewhere, or purge them")
    if all(each.place != destination.place for each in others):
        await forget_place(client, destination.place)
    declared = [job.name for job in jobs if job.table and job.table.place == destination.place]
    tables = [prefix + name for name in declared for prefix in (JOBS, REPORTS + REPORTER)]
    await client.txn(Txn().then(*map(delete, [PLACES + destination.id, SECRETS + destination.id, *tables])))


async def _restored_from(client: Client, destination: Destination) -> list[str]:
    """Return the VMs whose live restore needs a destination of this name, and so perhaps its stored key."""
    status, vms = await read_replica_status(client, with_trash=True), (await read_inventory(client)).vms
    requests = [(name, vm.spec.rollback) for name, vm in vms.items() if vm.spec and not vm.spec.deleted]
    requests += [(it.vm, now.rollback) for it in status.copies.values() if (now := status.restore(it))]
    return sorted({vm for vm, it in requests if (to := parse_live_restore(it)) and to.destination == destination.label})


async def list_sources(client: Client) -> list[CatalogSource]:
    labels = {each.place: each.label for each in await read_destinations(client)}
    specs = (vm.spec for vm in (await read_inventory(client)).vms.values())
    vms = {spec.uuid: f"vms/{spec.name}" for spec in specs if spec is not None and not spec.staging}
    sources: dict[tuple[str, str], list[Entry]] = {}
    for entry in sorted(await all_entries(client), key=lambda each: -each.newest.taken_ns):
        has_uuid = entry.newest.identity and entry.folder.startswith("vms/")
        sources.setdefault((entry.newest.identity, "" if has_uuid else entry.folder), []).append(entry)
    rows = (
        CatalogSource(
            source=vms.get(identity, entries[0].folder),
            identity=identity,
            deleted=not folder and identity not in vms,
            backups=sum(each.count for each in entries),
            newest_ns=entries[0].newest.taken_ns,
            destinations=sorted({labels.get(each.place, each.place) for each in entries}),
        )
        for (identity, folder), entries in sources.items()
    )
    return sorted(rows, key=lambda each: each.source)
