"""Deletes the backups that an operator has chosen. All functions raise `PlasmaError`.

A request is checked as a whole first, so it deletes nothing if one of its backups is held or locked. An interrupted
deletion can be repeated, and the next prune frees the chunks that it has left.
"""

import contextlib
import functools
import time
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

import msgspec

from plasmacloud.backup.catalog.index import entries_of, note_listing
from plasmacloud.backup.catalog.registry import Destinations, existing_home
from plasmacloud.backup.destinations import BackupDestination, stored_sources
from plasmacloud.backup.holds import hold_id, read_holds
from plasmacloud.backup.inventory import read_incarnations
from plasmacloud.backup.lost_disks import read_lost
from plasmacloud.backup.management.contents import lock_of
from plasmacloud.backup.management.copy_lock import with_locked_copy
from plasmacloud.backup.management.copy_retention import read_arrivals
from plasmacloud.backup.pruning import remove_backups
from plasmacloud.backup.records import LOST, Backup
from plasmacloud.backup.services.restore_plan import NoSuchBackup
from plasmacloud.base.errors import ConfigError, StorageError
from plasmacloud.base.tls import TlsFiles
from plasmacloud.client import Client
from plasmacloud.vmc.model.origins import is_same_vm


class BackupInUse(ConfigError):
    """A backup is held or locked, or its source still exists. Nothing was deleted."""


class Selected(NamedTuple):
    """Some backups of one source. ``place`` is the destination's path in the catalogue."""

    place: str
    home: BackupDestination
    source: str
    backups: Sequence[Backup]


class DeletedBackup(msgspec.Struct, frozen=True):
    """A backup that was deleted, or that a dry run would delete."""

    place: str
    source: str
    name: str


async def select_named(
    client: Client | None, tls: TlsFiles | None, place: str, home: BackupDestination, source: str, name: str
) -> list[Selected]:
    """Select a source's backup with this name, or its backups with this identity."""
    backups = await home.below(source).backups()
    if not (chosen := [each for each in backups if each.name == name]):
        if not (chosen := [each for each in backups if name and each.identity == name]):
            problem = f"{source or 'the store'} has no backup or identity {name!r} in {home}"
            raise NoSuchBackup(problem, hint="check --of; see `plasma backup list` and `plasma backup catalog`")
        if client is not None:
            await _check_gone(client, tls, source, name)
    return [Selected(place, home, source, chosen)]


async def select_deleted_source(
    client: Client, tls: TlsFiles | None, destinations: Destinations, identity: str
) -> list[Selected]:
    """Select the backups of a deleted VM or bucket at all destinations, and under all of its names."""
    places, selection = await destinations.by_place(client), []
    for entry in await entries_of(client, identity) if identity else ():
        if entry.newest.identity == identity and (destination := places.get(entry.place)) is not None:
            await _check_gone(client, tls, entry.folder, identity)
            home = await destinations.with_deadline(destination, functools.partial(existing_home, client, destination))
            backups = [each for each in await home.below(entry.folder).backups() if each.identity == identity]
            selection.append(Selected(entry.place, home, entry.folder, backups))
    if not selection:
        raise NoSuchBackup(f"no backup has the identity {identity!r}", hint="see `plasma backup catalog`")
    return selection


async def select_arrivals(copy: BackupDestination, since_ns: int) -> list[Selected]:
    """Select the backups of all sources that have arrived in a copy since a time, whatever date they claim."""
    selection = []
    for source in await stored_sources(copy):
        arrivals, backups = await read_arrivals(copy.below(source)), await copy.below(source).backups()
        if chosen := [each for each in backups if arrivals.get(each.name, since_ns) >= since_ns]:
            selection.append(Selected(str(copy), copy, source, chosen))
    return selection


async def delete_backups(
    client: Client, selection: Sequence[Selected], *, dry_run: bool = False
) -> list[DeletedBackup]:
    """Delete backups and the chunks that only they use, and update the catalogue."""
    await _check_unprotected(client, selection)
    for each in () if dry_run else selection:
        place = each.home.below(each.source)
        async with place.taking(client, "store", time.time_ns()):
            try:
                count = await remove_backups(place, each.backups, client)
            finally:
                await note_listing(client, each.place, each.source, await place.backups(), is_destination=False)
        if count < len(each.backups):
            raise StorageError(f"a backup of {each.source or 'the store'} has just been held, and was not deleted")
    return _listed(selection)


async def delete_copies(
    copy: BackupDestination, selection: Sequence[Selected], *, dry_run: bool = False
) -> list[DeletedBackup]:
    """Work like `delete_backups` in a copy. All of it is locked, because a run relies on the chunks of other VMs."""

    async def delete(_draft: Path) -> None:
        for each in selection:
            place = copy.below(each.source)
            async with place.taking(None, "store", time.time_ns()) if each.source else contextlib.nullcontext():
                await remove_backups(place, each.backups)

    await _check_unprotected(None, selection)
    if not dry_run:
        await with_locked_copy(copy, delete)
    return _listed(selection)


def _listed(selection: Sequence[Selected]) -> list[DeletedBackup]:
    return [DeletedBackup(it.place, it.source or "store", backup.name) for it in selection for backup in it.backups]


async def _check_unprotected(client: Client | None, selection: Sequence[Selected]) -> None:
    holds = {} if client is None else await read_holds(client)
    for each in selection:
        for backup in each.backups:
            name = f"{backup.name} of {each.source or 'the store'}"
            if held := holds.get(hold_id(backup)):
                holders = ", ".join(sorted({hold.holder for hold in held}))
                raise BackupInUse(f"{name} is held by: {holders}", hint="release it first; nothing was deleted")
            if (until_ns := (await lock_of(each.home.below(each.source), backup))[1]) > time.time_ns():
                until = time.strftime("%F %TZ", time.gmtime(until_ns // 10**9))
                raise BackupInUse(f"{name} is locked until {until}", hint="nothing was deleted")


async def _check_gone(client: Client, tls: TlsFiles | None, source: str, identity: str) -> None:
    """Raise `BackupInUse` unless an identity belongs to a deleted VM or bucket, or to an earlier store."""
    kind, hint = source.partition("/")[0], "delete its backups one by one, or shorten their retention"
    if kind not in ("vms", "buckets"):
        if source or identity == f"{(await client.get(LOST)).header.cluster_id:x}":
            raise BackupInUse(f"{source or 'the store'} still has the identity {identity}", hint=hint)
        return
    current = {name: each.identity for name, each in (await read_incarnations(client, tls)).items()}
    lost = {name: each.identity for name, each in (await read_lost(client)).items()}
    for state, identities in (("still exists", current), ("is waiting to be restored", lost)):
        for name, other in identities.items():
            is_same = name.startswith("vms/") and is_same_vm(identity, other)
            if (is_same and kind == "vms") or (name == source and other in ("", identity)):
                raise BackupInUse(f"{name} has the identity {identity}, and {state}", hint=hint)
