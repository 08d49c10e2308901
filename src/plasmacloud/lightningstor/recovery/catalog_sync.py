"""Brings the catalog on the disks up to date with the store. The leader runs this with every healing pass.

This converts objects from releases that kept no catalog, and repairs what a disk or a crashed server missed. A record
that is absent from the store is never taken for a deletion: it is counted as missing, which raises an alert.
"""

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Collection, Iterable
from typing import Final

import msgspec

from plasmacloud.base.errors import StorageError
from plasmacloud.base.keys import prefix_end
from plasmacloud.client import Client, KeyValue, Txn, delete
from plasmacloud.lightningstor import records
from plasmacloud.lightningstor.data.catalog_copies import CatalogCopies, MergedPage
from plasmacloud.lightningstor.data.entry_table import Entry
from plasmacloud.lightningstor.data.peers import DiskCall
from plasmacloud.lightningstor.encryption import BY_SERVER, Keyring
from plasmacloud.lightningstor.metadata.entries import COPIED, HEADS, OLDER, ROSTER, SETTINGS, entry_key, record_keys
from plasmacloud.lightningstor.records import CatalogState, ObjectDisk, now_ms

TOMBSTONE_MS: Final = 180 * 86_400_000
"""How long a deletion is remembered, and so the greatest age of a backup that a rebuild corrects completely."""
_PAGE: Final = 250
_NOT_COUNTED: Final = entry_key(records.MARKS), entry_key(records.MANIFESTS)
"""Marks have their own check. A manifest may have been copied while it was already in the trash."""


async def pages(client: Client, start: bytes, end: bytes | None = None) -> AsyncIterator[tuple[int, list[KeyValue]]]:
    """Yield the records of a prefix or range in pages, each with the revision at which it was read.

    Leased records, such as the access key of a running backup, are temporary and are left out.
    """
    end, limit = end or prefix_end(start), 8 if start == records.MANIFESTS else _PAGE
    while (page := await client.get(start, range_end=end, limit=limit)).kvs:
        yield page.header.revision, [kv for kv in page.kvs if not kv.lease]
        if not page.more:
            return
        start = page.kvs[-1].key + b"\0"


class CatalogSync:
    """Copies records to the disks while ``state`` holds. Its methods raise `PlasmaError`.

    A pass reads every version, so it also counts the versions that need each of the ``master_keys``.
    """

    def __init__(self, client: Client, copies: CatalogCopies, state: CatalogState, keys: Keyring | None = None) -> None:
        self._client, self._copies, self._state = client, copies, state
        self._keys = keys or Keyring()
        self.master_keys = Counter[str]()
        self._operator_revision = 0

    async def follow(self) -> None:
        """Copy the recent deletions and the changes that operator commands made."""
        if not self._copies.has_majority():
            return
        await self._write_tombstones()
        mark = (await self._client.get(records.MARKS + records.OPERATOR.encode())).first
        if mark is not None and mark.mod_revision != self._operator_revision:
            await self._push((records.MARKS, *SETTINGS), self._copies.homes())
            self._operator_revision = mark.mod_revision

    async def push_all(self, homes: list[ObjectDisk]) -> int:
        """Copy all records and deletions to these disks, and return how many records were older than their entries."""
        await self._write_tombstones()
        self.master_keys.clear()
        return await self._push(COPIED, homes)

    async def run(self, disks: Iterable[ObjectDisk], awaited: Collection[str]) -> int:
        """Run a full pass, and return the number of entries that the store lacks. ``disks`` are all registered ones."""
        online, wanted = self._copies.online(), self._copies.homes(awaited)
        homes = [disk for disk in wanted if disk in online]
        missing = await self.push_all(homes)
        async for page in self._copies.scan(online):
            await self._spread(page, homes, complete=len(homes) == self._copies.copies)
            missing += await self._count_missing(page.entries, online)
        roster = [(ROSTER, now_ms(), msgspec.json.encode(list(disks)))]
        await asyncio.gather(*(self._copies.ask(disk, DiskCall.WRITE_ENTRIES, roster) for disk in online))
        return missing

    def _stamp(self, kv: KeyValue) -> int:
        """Return a record's stamp. One that was redacted, or written during a hold (an import), loses to any entry."""
        state = self._state
        is_untrusted = (state.hold and kv.mod_revision > state.trusted) or kv.mod_revision in (state.redacted or ())
        return 1 if is_untrusted else state.base + kv.mod_revision

    async def _check_base(self) -> None:
        """Make sure that the records that were just read belong to the base of ``state``.

        A store that is restored during a pass can be from before a rebuild. With the later base, its outdated records
        would replace newer entries and tombstones.
        """
        if records.decode_state((await self._client.get(records.CATALOG)).first).base != self._state.base:
            raise StorageError("the metadata store was restored or rebuilt while its records were being copied")

    async def _write_tombstones(self) -> None:
        while found := (await self._client.get(records.DELETIONS, prefix=True, limit=20)).kvs:
            await self._check_base()
            at_ms = now_ms()
            gone: list[Entry] = [
                (key, self._stamp(kv), at_ms) for kv in found for key in msgspec.msgpack.decode(kv.value)
            ]
            if not await self._copies.write(gone) and not self._state.hold:
                raise StorageError("too few disks are online to record deletions")
            await self._client.txn(Txn().then(*(delete(kv.key) for kv in found)))
            if len(found) < 20:
                return

    async def _push(self, prefixes: Iterable[bytes], homes: list[ObjectDisk]) -> int:
        outdated = set[bytes]()
        for prefix in prefixes:
            async for revision, kvs in pages(self._client, prefix):
                await self._check_base()
                if prefix in (HEADS, OLDER):
                    self._count_master_keys(kvs)
                entries = [(entry_key(kv.key, kv.value), self._stamp(kv), kv.value) for kv in kvs]
                keys = [key for key, _, _ in entries]
                for disk in homes:
                    held = list(zip(entries, await self._copies.ask(disk, DiskCall.STAMPS, keys), strict=True))
                    if lacking := [entry for entry, stamp in held if stamp < entry[1]]:
                        await self._copies.ask(disk, DiskCall.WRITE_ENTRIES, lacking)
                    if prefix != records.MANIFESTS:  # a deleted manifest stays in the store until the trash is emptied
                        outdated |= {
                            entry[0] for entry, stamp in held if entry[1] < stamp <= self._state.base + revision
                        }
        return len(outdated)

    def _count_master_keys(self, versions: list[KeyValue]) -> None:
        sealed_keys = (records.decode_version(record.value).sealed_key for record in versions)
        self.master_keys.update(self._keys.id_for(sealed) for sealed in sealed_keys if sealed.startswith(BY_SERVER))

    async def _spread(self, page: MergedPage, homes: list[ObjectDisk], *, complete: bool) -> None:
        """Copy the newest entries to their homes, then drop expired tombstones and the entries on other disks."""
        oldest_ms = now_ms() - TOMBSTONE_MS
        expired = {key for key, _, value in page.entries if isinstance(value, int) and value < oldest_ms}
        for disk in homes:
            held = page.stamps[disk]
            if lacking := [each for each in page.entries if held.get(each[0], 0) < each[1] and each[0] not in expired]:
                await self._copies.ask(disk, DiskCall.WRITE_ENTRIES, lacking)
        for disk, held in page.stamps.items() if complete else ():
            surplus = [each for each in held.items() if each[0] != ROSTER and (each[0] in expired or disk not in homes)]
            if surplus:
                await self._copies.ask(disk, DiskCall.DROP_ENTRIES, surplus)

    async def _count_missing(self, entries: list[Entry], online: list[ObjectDisk]) -> int:
        live = [
            (key, stamp, record_keys(key, value))
            for key, stamp, value in entries
            if isinstance(value, bytes) and key != ROSTER and not key.startswith(_NOT_COUNTED)
        ]
        absent: dict[bytes, int] = {}
        for at in range(0, len(live), 64):
            some = live[at : at + 64]
            found = await self._client.get_each({each for _, _, keys in some for each in keys})
            stored = set(map(entry_key, found.keys, found.values))
            absent |= {key: stamp for key, stamp, _ in some if key not in stored}
        if absent:  # they may have been deleted since the disks were read
            await self._write_tombstones()
        for disk in online:
            if keys := list(absent)[:500]:
                for key, stamp in zip(keys, await self._copies.ask(disk, DiskCall.STAMPS, keys), strict=True):
                    if stamp > absent[key]:
                        del absent[key]
        return len(absent)
