"""Deletes the backups that the retention rules have expired, and the chunks that only they used."""

import contextlib
import socket
import time
from collections.abc import Mapping, Sequence
from typing import Final, TypedDict

import msgspec

from plasmacloud.backup.chunks import loans, references
from plasmacloud.backup.chunks.chunk_set import ChunkSet
from plasmacloud.backup.chunks.damage import record_damage
from plasmacloud.backup.destinations import BackupDestination, stored_sources
from plasmacloud.backup.holds import unheld
from plasmacloud.backup.jobs.store import list_jobs
from plasmacloud.backup.ownership import claim_home
from plasmacloud.backup.records import BY_COMMAND, BY_SCHEDULE, NAME, Backup, name_at
from plasmacloud.backup.retention import Retention, find_prunable
from plasmacloud.base.errors import PlasmaError, StorageError, reported_as
from plasmacloud.base.logging import get_logger
from plasmacloud.client import Client
from plasmacloud.common.tasks.recorder import recording

RETENTION: Final = "retention.json"
_RESUMABLE_S: Final = 7 * 86400

log = get_logger("backup")


async def read_retention(home: BackupDestination) -> Retention:
    """Return the rules that a destination remembers, or the default ones. Raises `PlasmaError`."""
    async with home.blobs() as blobs:
        stored = await blobs.read(RETENTION)
    with reported_as(StorageError, f"{home}/{RETENTION} is corrupt", msgspec.MsgspecError, hint="delete it"):
        return Retention() if stored is None else msgspec.json.decode(stored, type=Retention)


class Pruning(TypedDict):
    """The number of deleted backups, and the problem of each source that was not pruned."""

    deleted: int
    problems: list[str]


async def prune_destination(client: Client, top: BackupDestination) -> Pruning:
    """Prune all of this cluster's sources, by the rules that the destination remembers and those of the jobs."""
    home, _ = await claim_home(client, top, socket.gethostname().partition(".")[0])
    rules = dict.fromkeys((BY_SCHEDULE, BY_COMMAND), await read_retention(home))
    rules |= {job.series: job.settings.retention for job in await list_jobs(client)}
    deleted, problems = 0, []
    async with recording(client, "prune", "all", "backup") as task:
        for source in await stored_sources(home):
            try:
                deleted += await prune_source(client, home.below(source), rules)
            except PlasmaError as error:
                problems.append(f"{source or 'store'}: {error}")
                task.fail(problems[-1])
        task.result = f"deleted {deleted} backups"
    return Pruning(deleted=deleted, problems=problems)


async def prune_source(
    client: Client, place: BackupDestination, rules: Mapping[str, Retention], identity: str | None = None
) -> int:
    """Prune a source by the rules of each series, without taking a backup. Return the number of deleted backups."""
    async with place.blobs() as blobs:
        leftovers = (references.PROGRESS, loans.BORROWED, loans.RETURNED)
        if not await place.backups() and not any([await blobs.names(each) for each in leftovers]):
            return 0
    async with place.taking(client, "store", time.time_ns()), place.blobs() as blobs:
        committed = {each.name for each in await place.backups() if each.layout}
        outdated = max([name_at("vm", int(time.time()) - _RESUMABLE_S), *committed])
        attempts = sorted(filter(NAME.fullmatch, await blobs.names(references.PROGRESS)))
        await references.remove_unfinished(blobs, committed, [name for name in attempts[-1:] if name > outdated])
        return sum([await prune(place, series, keep, client, identity) for series, keep in rules.items()])


async def prune(
    place: BackupDestination,
    series: str,
    keep: int | Retention,
    client: Client | None = None,
    identity: str | None = None,
) -> int:
    """Prune as a run of ``series`` does, and return the number of deleted backups.

    The caller has locked the place. The backups that ``client``'s cluster holds are kept. So are those of another
    ``identity``, which the rules take for the current ones until the name's new owner has a backup.
    """
    backups = await place.backups()
    prunable = find_prunable(backups, series, keep, time.time_ns())
    own = [each for each in prunable if identity is None or each.identity in ("", identity)]
    return await remove_backups(place, own, client)


async def remove_backups(place: BackupDestination, doomed: Sequence[Backup], client: Client | None = None) -> int:
    """Delete the backups that are not held, and the chunks that only they used. Return the number of these backups.

    The caller has locked the place. Interrupted deletions are completed.
    """
    backups = await place.backups()
    async with place.blobs() as blobs:
        async with unheld(client, doomed) as expired:
            chunked = [each.name for each in expired if each.layout] + await references.unreleased(blobs)
            others = [each.name for each in backups if each.layout]
            unused = await references.find_unused(blobs, chunked, others) if chunked else ChunkSet()
            for old in expired:
                await place.remove(old)
                if old.layout:
                    await references.mark_pruned(blobs, old.name)
                log.info("removed old backup", backup=old.name)
        await record_damage(blobs, cleared=await references.release(blobs, chunked, unused))
    for lender in map(place.beside, await _settle_loans(place, set(others).difference(chunked))):
        with contextlib.suppress(PlasmaError):  # `plasma backup prune` tries again.
            if not await lender.backups():  # Otherwise its next backup deletes the returned chunks.
                async with lender.taking(client, "vm", time.time_ns()):
                    await _settle_loans(lender, {each.name for each in await lender.backups() if each.layout})
    return len(expired)


async def _settle_loans(place: BackupDestination, kept: set[str]) -> list[str]:
    """Give back the chunks that a locked VM no longer borrows, and delete the unused ones that it has got back.

    Return the lenders that have got chunks back.
    """
    async with place.blobs() as blobs:
        files, returned = await loans.read_returned(blobs)
        if not (files or await loans.lenders(blobs)) or (used := await references.find_used(blobs, kept)) is None:
            return []
        repaid = await loans.settle(blobs, used)
        await record_damage(blobs, cleared=await references.delete_chunks(blobs, returned - used))
        for file in files:
            await blobs.delete(file)
    return repaid
