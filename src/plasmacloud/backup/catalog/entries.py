"""The records of the catalogue's index. No I/O.

An entry covers a whole folder, so the store does not grow with the number of backups. Each entry has two keys::

    by-folder/FOLDER/PLACE/IDENTITY
    by-identity/IDENTITY/PLACE/FOLDER

Only the status reads the entries of the store, and of places that are not among the cluster's destinations. They have
one key, ``unlisted/FOLDER/PLACE/IDENTITY``.
"""

import hashlib
from collections.abc import Sequence
from typing import Final

import msgspec

from plasmacloud.backup.records import BY_USER, Backup
from plasmacloud.base import store_keys

CATALOG: Final = store_keys.BACKUP + "catalog/"
BY_FOLDER: Final = CATALOG + "by-folder/"
BY_IDENTITY: Final = CATALOG + "by-identity/"
UNLISTED: Final = CATALOG + "unlisted/"
ENTRIES: Final = (BY_FOLDER, UNLISTED)
"""The key prefixes that together hold each entry once."""


class Entry(msgspec.Struct, frozen=True, kw_only=True):
    """The backups of one source in one folder, such as ``vms/web1``. ``requested_bytes`` counts for a quota."""

    place: str
    folder: str
    count: int
    newest: Backup
    requested_bytes: int = 0
    verified_ns: int = 0
    """When the newest verified backup was taken, if that is not ``newest``."""
    damaged: tuple[tuple[str, int, str], ...] = ()
    """The name, the time and the problem of each backup before ``newest`` that cannot be restored completely."""
    unlisted: bool = False

    @property
    def keys(self) -> tuple[str, ...]:
        place, identity = place_digest(self.place), self.newest.identity
        if self.unlisted:
            return (f"{UNLISTED}{self.folder}/{place}/{identity}",)
        return f"{BY_FOLDER}{self.folder}/{place}/{identity}", f"{BY_IDENTITY}{identity}/{place}/{self.folder}"


def entry_of(place: str, folder: str, newest_first: Sequence[Backup], *, unlisted: bool = False) -> Entry:
    """Summarize the backups of one source."""
    newest, *older = newest_first
    return Entry(
        place=place,
        folder=folder,
        count=len(newest_first),
        newest=newest,
        requested_bytes=sum(each.size_bytes for each in newest_first if each.series == BY_USER),
        verified_ns=0 if newest.proven else max((each.taken_ns for each in older if each.proven), default=0),
        damaged=tuple((each.name, each.taken_ns, each.problem[:200]) for each in older if each.failed),
        unlisted=unlisted,
    )


def place_digest(place: str) -> str:
    return hashlib.sha256(place.encode()).hexdigest()[:12]
