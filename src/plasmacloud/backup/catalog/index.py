"""The catalogue's index, which says in which folders of which destinations a source has backups.

The backups' own metadata is the truth, and `rescan` derives the index from it. An entry covers a whole folder, so the
store does not grow with the number of backups. Each entry has two keys::

    by-folder/FOLDER/PLACE/IDENTITY
    by-identity/IDENTITY/PLACE/FOLDER
"""

import hashlib
import time
from collections.abc import Sequence
from typing import Final

import msgspec

from plasmacloud.backup.catalog.registry import Destination, existing_home
from plasmacloud.backup.destinations import stored_sources
from plasmacloud.backup.records import BY_USER, Backup
from plasmacloud.base import store_keys
from plasmacloud.base.errors import PlasmaError
from plasmacloud.base.logging import get_logger
from plasmacloud.client import Client, ClientError, Txn, delete, put

CATALOG: Final = store_keys.BACKUP + "catalog/"
_BY_FOLDER: Final = CATALOG + "by-folder/"
_BY_IDENTITY: Final = CATALOG + "by-identity/"
_SCANS: Final = CATALOG + "scans/"

log = get_logger("backup")


class Entry(msgspec.Struct, frozen=True, kw_only=True):
    """The backups of one source in one folder, such as ``vms/web1``. ``requested_bytes`` counts for a quota."""

    place: str
    folder: str
    count: int
    newest: Backup
    requested_bytes: int = 0

    @property
    def keys(self) -> tuple[str, str]:
        place, identity = _digest(self.place), self.newest.identity
        return f"{_BY_FOLDER}{self.folder}/{place}/{identity}", f"{_BY_IDENTITY}{identity}/{place}/{self.folder}"


async def all_entries(client: Client) -> list[Entry]:
    return await _read(client, _BY_FOLDER)


async def entries_in(client: Client, folder: str) -> list[Entry]:
    return await _read(client, f"{_BY_FOLDER}{folder}/")


async def entries_of(client: Client, identity: str) -> list[Entry]:
    return await _read(client, f"{_BY_IDENTITY}{identity}/")


async def note_listing(client: Client, place: str, folder: str, newest_first: Sequence[Backup]) -> None:
    """Update a folder's entries. A full or unreachable store must not fail a backup, so an error is only logged."""
    try:
        await _record(client, place, folder, newest_first)
    except ClientError as error:
        log.warning("cannot update the backup catalogue; the next scan will", folder=folder, reason=str(error))


async def rescan(client: Client, destination: Destination) -> int:
    """Rebuild a destination's entries, and return the number of its backups. Raises `PlasmaError`."""
    home, count, errors = await existing_home(client, destination), 0, []
    for folder in sorted({*await stored_sources(home), *await _folders_at(client, destination.place)} - {""}):
        try:
            backups = await home.below(folder).backups()
        except PlasmaError as error:  # One unreadable folder must not hide the others.
            errors.append(error)
            continue
        if not backups:
            await existing_home(client, destination)  # The mount may have vanished.
        await _record(client, destination.place, folder, backups)
        count += len(backups)
    if errors:
        raise errors[0]
    await client.put(*await _scan_marker(client, destination.place))
    return count


async def needs_rescan(client: Client, place: str) -> bool:
    """Return whether a destination has not been scanned today, or not since the store was restored."""
    key, value = await _scan_marker(client, place)
    return not any(each.value == value for each in await client.get(key))


async def forget_place(client: Client, place: str) -> None:
    await client.delete(_SCANS + _digest(place))
    for folder in await _folders_at(client, place):
        await _record(client, place, folder, ())


async def _scan_marker(client: Client, place: str) -> tuple[str, bytes]:
    store_id = (await client.get(_SCANS)).header.cluster_id
    return _SCANS + _digest(place), f"{time.strftime('%F', time.gmtime())} {store_id:x}".encode()


async def _folders_at(client: Client, place: str) -> set[str]:
    return {each.folder for each in await all_entries(client) if each.place == place}


async def _record(client: Client, place: str, folder: str, newest_first: Sequence[Backup]) -> None:
    sources: dict[str, list[Backup]] = {}
    for backup in newest_first:
        sources.setdefault(backup.identity, []).append(backup)
    stored = {each.newest.identity: each for each in await entries_in(client, folder) if each.place == place}
    for identity, backups in sources.items():
        requested_bytes = sum(each.size_bytes for each in backups if each.series == BY_USER)
        entry = Entry(
            place=place, folder=folder, count=len(backups), newest=backups[0], requested_bytes=requested_bytes
        )
        if stored.pop(identity, None) != entry:
            await client.txn(Txn().then(*(put(key, msgspec.json.encode(entry)) for key in entry.keys)))
    for gone in stored.values():
        await client.txn(Txn().then(*map(delete, gone.keys)))


async def _read(client: Client, prefix: str) -> list[Entry]:
    return [msgspec.json.decode(each.value, type=Entry) async for each in client.scan(prefix, prefix=True)]


def _digest(place: str) -> str:
    return hashlib.sha256(place.encode()).hexdigest()[:12]
