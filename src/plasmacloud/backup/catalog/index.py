"""The catalogue's index, which says in which folders of which destinations a source has backups.

The backups' own metadata is the truth, and `rescan` derives the index from it.
"""

import time
from collections.abc import Sequence
from typing import Final

import msgspec

from plasmacloud.backup.catalog.entries import (
    BY_FOLDER,
    BY_IDENTITY,
    CATALOG,
    ENTRIES,
    UNLISTED,
    Entry,
    entry_of,
    place_digest,
)
from plasmacloud.backup.catalog.registry import Destination, existing_home
from plasmacloud.backup.destinations import stored_sources
from plasmacloud.backup.records import USAGE, Backup
from plasmacloud.base.errors import PlasmaError
from plasmacloud.base.logging import get_logger
from plasmacloud.client import Client, ClientError, Txn, delete, put

_SCANS: Final = CATALOG + "scans/"
_UNLISTED_PLACES: Final = 8
"""The number of unlisted places that are remembered for a folder, because a script may use a new one every day."""

log = get_logger("backup")


async def all_entries(client: Client) -> list[Entry]:
    return await _read(client, BY_FOLDER)


async def status_entries(client: Client) -> list[Entry]:
    """Return all entries, including the unlisted ones."""
    return [*await all_entries(client), *await _read(client, UNLISTED)]


async def entries_in(client: Client, folder: str) -> list[Entry]:
    return await _read(client, f"{BY_FOLDER}{folder}/")


async def entries_at(client: Client, place: str, folder: str) -> list[Entry]:
    """Return the entries of one folder of a place, including the unlisted ones."""
    return [each for kind in ENTRIES for each in await _read(client, f"{kind}{folder}/{place_digest(place)}/")]


async def entries_of(client: Client, identity: str) -> list[Entry]:
    return await _read(client, f"{BY_IDENTITY}{identity}/")


async def note_listing(
    client: Client, place: str, folder: str, newest_first: Sequence[Backup], *, is_destination: bool = True
) -> None:
    """Update a folder's entries. A full or unreachable store must not fail a backup, so an error is only logged."""
    try:
        await _record(client, place, folder, newest_first, is_destination=is_destination)
    except ClientError as error:
        log.warning("cannot update the backup catalogue; the next scan will", folder=folder, reason=str(error))


async def rescan(client: Client, destination: Destination) -> int:
    """Rebuild a destination's entries, and return the number of its backups. Raises `PlasmaError`."""
    home, count, errors = await existing_home(client, destination), 0, []
    for folder in sorted({*await stored_sources(home), *await _folders_at(client, destination.place)}):
        try:
            backups = await home.below(folder).backups()
        except PlasmaError as error:  # One unreadable folder must not hide the others.
            errors.append(error)
            continue
        if not backups:
            await existing_home(client, destination)  # The mount may have vanished.
        await _record(client, destination.place, folder, backups)
        count += len(backups) if folder else 0
    if errors:
        raise errors[0]
    await client.put(*await _scan_marker(client, destination.place))
    return count


async def needs_rescan(client: Client, place: str) -> bool:
    """Return whether a destination has not been scanned today, or not since the store was restored."""
    key, value = await _scan_marker(client, place)
    return not any(each.value == value for each in await client.get(key))


async def forget_place(client: Client, place: str) -> None:
    await client.txn(Txn().then(*(delete(prefix + place_digest(place)) for prefix in (_SCANS, USAGE))))
    for folder in await _folders_at(client, place):
        await _record(client, place, folder, ())


async def _scan_marker(client: Client, place: str) -> tuple[str, bytes]:
    store_id = (await client.get(_SCANS)).header.cluster_id
    return _SCANS + place_digest(place), f"{time.strftime('%F', time.gmtime())} {store_id:x}".encode()


async def _folders_at(client: Client, place: str) -> set[str]:
    return {each.folder for each in await status_entries(client) if each.place == place}


async def _record(
    client: Client, place: str, folder: str, newest_first: Sequence[Backup], *, is_destination: bool = True
) -> None:
    sources: dict[str, list[Backup]] = {}
    for backup in newest_first:
        sources.setdefault(backup.identity, []).append(backup)
    known = [*await entries_in(client, folder), *await _read(client, f"{UNLISTED}{folder}/")]
    stored = {each.keys: each for each in known if each.place == place}
    is_listed = bool(folder) and (is_destination or any(not each.unlisted for each in stored.values()))
    for backups in sources.values():
        entry = entry_of(place, folder, backups, unlisted=not is_listed)
        if stored.pop(entry.keys, None) != entry:
            await client.txn(Txn().then(*(put(key, msgspec.json.encode(entry)) for key in entry.keys)))
    elsewhere = sorted((it for it in known if it.unlisted and it.place != place), key=lambda it: -it.newest.taken_ns)
    for gone in (*stored.values(), *elsewhere[_UNLISTED_PLACES:]):
        await client.txn(Txn().then(*map(delete, gone.keys)))


async def _read(client: Client, prefix: str) -> list[Entry]:
    return [msgspec.json.decode(each.value, type=Entry) async for each in client.scan(prefix, prefix=True)]
