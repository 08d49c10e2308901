"""Finds the backups of one VM: at all destinations, under its former names, and after its deletion."""

import asyncio
from collections.abc import Iterable, Sequence
from typing import NamedTuple

from plasmacloud.backup.catalog.entries import Entry
from plasmacloud.backup.catalog.index import entries_in, entries_of
from plasmacloud.backup.catalog.registry import (
    Destination,
    Destinations,
    NoSuchDestination,
    existing_home,
    read_destinations,
)
from plasmacloud.backup.destinations import BackupDestination, stored_sources
from plasmacloud.backup.inventory import project_created_ns
from plasmacloud.backup.ownership import find_home, read_identity
from plasmacloud.backup.records import Backup
from plasmacloud.base.errors import PlasmaError
from plasmacloud.base.stored_json import decode_or_none
from plasmacloud.client import Client
from plasmacloud.identity.projects import project_of
from plasmacloud.vmc.model.origins import is_same_vm
from plasmacloud.vmc.model.records import VMS, VmSpec
from plasmacloud.vmc.service.vms import check_name


class Located(NamedTuple):
    """A backup and where it is. If ``home`` is None, it is only known from the index, and ``error`` says why."""

    backup: Backup
    destination: Destination
    folder: str
    home: BackupDestination | None
    error: str = ""

    @property
    def taken_as(self) -> str:
        """The name that the VM had then."""
        return self.folder.removeprefix("vms/")


class VmBackups(NamedTuple):
    """The backups that go by a VM's name, newest first. ``spec`` is None if no VM has that name now."""

    vm: str
    spec: VmSpec | None
    backups: list[Located]

    def is_own(self, backup: Backup) -> bool:
        """Return whether a backup is of the current VM."""
        spec = self.spec
        return spec is None or backup.identity in ("", spec.instance_id) or is_same_vm(backup.identity, spec.uuid)


async def find_backups(client: Client, destinations: Destinations, vm: str) -> VmBackups:
    """Return a VM's backups, without those of an earlier project of the same name. Only its own folders are read."""
    if not (places := await destinations.by_place(client)):
        raise NoSuchDestination("")
    spec = await _read_spec(client, vm)
    entries = await _entries(client, vm, spec)
    listings = await asyncio.gather(
        *(_list_destination(client, destinations, each, vm, entries) for each in places.values())
    )
    created_ns = await project_created_ns(client, project_of(vm))
    return _select(
        vm, spec, [each for listing in listings for each in listing if each.backup.is_of_project(created_ns)]
    )


async def find_backups_at(client: Client, home: BackupDestination, destination: Destination, vm: str) -> VmBackups:
    """Return a VM's backups at a place that an operator has named, which need not be one of the cluster's."""
    spec = await _read_spec(client, vm)
    folders = [each.folder for each in await _entries(client, vm, spec)]
    if spec and spec.original_name and all(each.place != destination.place for each in await read_destinations(client)):
        folders = [each for each in await stored_sources(home) if each.startswith("vms/")]
    return _select(vm, spec, await _list_folders(home, destination, {f"vms/{vm}", *folders}))


async def _read_spec(client: Client, vm: str) -> VmSpec | None:
    return decode_or_none((await client.get(VMS + check_name(vm))).first, VmSpec)


async def _entries(client: Client, vm: str, spec: VmSpec | None) -> set[Entry]:
    entries = set(await entries_in(client, f"vms/{vm}"))
    identities = {each.newest.identity for each in entries} - {""}
    if spec is not None:
        identities = {each for each in (*identities, spec.uuid, spec.instance_id) if is_same_vm(each, spec.uuid)}
    for identity in identities:
        entries.update(await entries_of(client, identity))
    return entries


async def _list_destination(
    client: Client, destinations: Destinations, destination: Destination, vm: str, entries: Iterable[Entry]
) -> list[Located]:
    indexed = [each for each in entries if each.place == destination.place]

    async def read() -> list[Located]:
        home = await find_home(destination.open(), await read_identity(client))
        backups = await _list_folders(home, destination, {f"vms/{vm}", *(each.folder for each in indexed)})
        if indexed and not backups:
            await existing_home(client, destination)
        return backups

    try:
        return await destinations.with_deadline(destination, read)
    except PlasmaError as error:
        if not entries and destination in destinations.own:
            raise
        return [
            Located(
                each.newest, destination, each.folder, None, f"this is the newest of {each.count} there, but {error}"
            )
            for each in indexed
        ]


async def _list_folders(home: BackupDestination, destination: Destination, folders: Iterable[str]) -> list[Located]:
    return [
        Located(each, destination, folder, home) for folder in folders for each in await home.below(folder).backups()
    ]


def _select(vm: str, spec: VmSpec | None, candidates: Sequence[Located]) -> VmBackups:
    """Keep the backups under the name ``vm``, and those that its VM got under earlier names.

    Permissions go by name, so a name that a VM has left gives no access to the VM's later backups.
    """
    oldest_first = sorted(candidates, key=lambda each: each.backup.taken_ns)
    last_ns = {each.backup.identity: each.backup.taken_ns for each in oldest_first if each.taken_as == vm}

    def is_earlier_name(each: Located) -> bool:
        identity = each.backup.identity
        if not identity or project_of(each.taken_as) != project_of(vm):
            return False
        return is_same_vm(identity, spec.uuid) if spec else each.backup.taken_ns <= last_ns.get(identity, 0)

    return VmBackups(
        vm, spec, [each for each in reversed(oldest_first) if each.taken_as == vm or is_earlier_name(each)]
    )
