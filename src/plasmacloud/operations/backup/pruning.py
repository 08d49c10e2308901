"""Deletes the backups that the retention rules have expired, and the chunks that only they used."""

import time
from collections.abc import Mapping
from typing import Final

import msgspec

from plasmacloud.base.errors import StorageError
from plasmacloud.base.logging import get_logger
from plasmacloud.client import Client
from plasmacloud.operations.backup.chunks import references
from plasmacloud.operations.backup.chunks.damage import record_damage
from plasmacloud.operations.backup.destinations import BackupDestination
from plasmacloud.operations.backup.retention import Retention, find_prunable

RETENTION: Final = "retention.json"

log = get_logger("backup")


async def read_retention(home: BackupDestination) -> Retention:
    """Return the rules that a destination remembers, or the default ones. Raises `PlasmaError`."""
    async with home.blobs() as blobs:
        stored = await blobs.read(RETENTION)
    try:
        return Retention() if stored is None else msgspec.json.decode(stored, type=Retention)
    except msgspec.MsgspecError as error:
        raise StorageError(f"{home}/{RETENTION} is corrupt: {error}", hint="delete it") from None


async def prune_source(client: Client, place: BackupDestination, rules: Mapping[str, Retention]) -> int:
    """Prune a source by the rules of each series, without taking a backup. Return the number of deleted backups."""
    if not await place.backups():
        return 0
    async with place.taking(client, "store", time.time_ns()), place.blobs() as blobs:
        await references.remove_unfinished(blobs, {each.name for each in await place.backups()})
        return sum([await prune(place, series, keep) for series, keep in rules.items()])


async def prune(place: BackupDestination, series: str, keep: int | Retention) -> int:
    """Prune as a run of ``series`` does, and return the number of deleted backups. The caller holds the lock."""
    backups = await place.backups()
    expired = find_prunable(backups, series, keep, time.time_ns())
    chunked = [each.name for each in expired if each.layout]
    async with place.blobs() as blobs:
        chunked += await references.unreleased(blobs)
        others = [each.name for each in backups if each.layout]
        unused = await references.find_unused(blobs, chunked, others) if chunked else set()
        for old in expired:
            await place.remove(old)
            if old.layout:
                await references.mark_pruned(blobs, old.name)
            log.info("removed old backup", backup=old.name)
        await references.release(blobs, chunked, unused)
        await record_damage(blobs, cleared=unused)
    return len(expired)
