"""Detects a metadata store that was lost or rolled back, and limits LightningStor's share of the store.

Every commit updates its server's mark in the store, and copies it to the disks. If a disk has a newer mark than the
store, the store has lost acknowledged writes. Writes and all deletions are then suspended until the operator rebuilds.
"""

import asyncio
import contextlib
import time
from typing import Final, cast

import msgspec
from msgspec.structs import replace

from plasmacloud.base.errors import PlasmaError
from plasmacloud.base.keys import prefix_end
from plasmacloud.base.logging import get_logger
from plasmacloud.base.tasks import in_background
from plasmacloud.base.units import format_size
from plasmacloud.client import Client, ClientError, KeyValue, Txn, get, missing, mod_revision, put
from plasmacloud.client.types import RangeResult
from plasmacloud.control.record_rewrite import rewrite
from plasmacloud.lightningstor import records
from plasmacloud.lightningstor.data.catalog_copies import CatalogCopies
from plasmacloud.lightningstor.data.entry_table import Entry
from plasmacloud.lightningstor.data.peers import DiskPeers
from plasmacloud.lightningstor.errors import S3Error
from plasmacloud.lightningstor.metadata.entries import entry_key
from plasmacloud.lightningstor.metadata.limits import RECORD_BYTES
from plasmacloud.lightningstor.records import BlobEpoch, CatalogState, Hold, Installation, now_ms

_TRUSTED_S: Final = 3.0
"""The time for which a check is relied on. Restoring or replacing a store takes longer than this."""
_DISKS_S: Final = 0.5
_ETCD_QUOTA_BYTES: Final = 2 << 30
"""etcd's default quota. Releases before 3.6 do not report theirs."""
_HIGH_WATER: Final = 0.8
_EVENT_BYTES: Final = 1000
_MARKS: Final = entry_key(records.MARKS)

log = get_logger("s3")


async def found_installation(client: Client, new: Installation, *, has_data: bool) -> Installation:
    """Return the installation record, and create whichever of the basic records is missing.

    ``has_data`` says that this server's disks have been used, so that an empty store has lost its records.
    """
    now = now_ms()
    epoch = put(records.EPOCH, msgspec.json.encode(BlobEpoch(1, now)))
    state = put(records.CATALOG, msgspec.json.encode(CatalogState(enabled=True, since_ms=now, hold=Hold.LOST)))
    first = state if has_data else put(records.CATALOG, msgspec.json.encode(CatalogState(enabled=True, since_ms=now)))
    record = put(records.INSTALLATION, msgspec.json.encode(new))
    for keys, ops in (
        ((records.INSTALLATION, records.EPOCH.encode()), (record, epoch, first)),
        ((records.INSTALLATION,), (record, state)),
        ((records.EPOCH.encode(),), (epoch, state)),
    ):
        if not any([(await client.get(key)).kvs for key in keys]):  # a full store refuses even an idle transaction
            await client.txn(Txn().when(*map(missing, keys)).then(*ops))
    stored = (await client.get(records.INSTALLATION)).kvs[0]
    if not (installation := msgspec.json.decode(stored.value, type=Installation)).secret:  # See `backup.redaction`.
        renewed = put(records.INSTALLATION, rewrite(stored, replace(installation, secret=new.secret)))
        await client.txn(Txn().when(mod_revision(records.INSTALLATION) == stored.mod_revision).then(renewed))
        stored = (await client.get(records.INSTALLATION)).kvs[0]
    return msgspec.json.decode(stored.value, type=Installation)


async def suspend_writes(client: Client, hold: Hold) -> CatalogState:
    """Set a hold unless there is one, and return the state."""
    for _ in range(20):
        found = await client.get(records.CATALOG)
        if (state := records.decode_state(found.first)).hold:
            return state
        held = rewrite(found.first, replace(state, hold=hold, trusted=found.header.revision))
        unchanged = mod_revision(records.CATALOG) == (found.first.mod_revision if found.first else 0)
        await client.txn(Txn().when(unchanged).then(put(records.CATALOG, held)))
    raise PlasmaError("the catalog state keeps changing")


class StoreGuard:
    """One server's checks of the store. ``share`` is the part of the store's quota that object metadata may take.

    ``replaced`` is set when the store is no longer the one that this server registered in, so that it must start again.
    ``shortage`` says why new objects are refused, if they are.
    """

    def __init__(
        self, client: Client, peers: DiskPeers, copies: CatalogCopies, installation: Installation, share: float
    ) -> None:
        self.copies = copies
        self.state = CatalogState()
        self.replaced = asyncio.Event()
        self.shortage = ""
        self.metadata_bytes = 0
        self._client, self._peers, self._installation, self._share = client, peers, installation, share
        self._checked_s = -_TRUSTED_S
        self._revision = self._member = 0
        self._rollbacks = client.timeline.rollbacks
        self._limit_bytes = 0

    async def confirm(self) -> CatalogState:
        """Return the state, after a new check unless the last one is recent. Raises `ClientError` and `S3Error`."""
        if time.monotonic() - self._checked_s > _TRUSTED_S:
            await self.check()
        return self.state

    async def check(self, disks_s: float = _DISKS_S) -> None:
        """Compare the store with the marks on the local disks, and after an outage with those on all disks."""
        began_s = time.monotonic()
        marks = await self._read_marks(disks_s, remote=bool(self._revision) and began_s - self._checked_s > _TRUSTED_S)
        # A layout that is ahead of the store would ignore all changes, including the request for a rebuild.
        revision = max(self._revision, self._peers.revision)
        keys = records.INSTALLATION.decode(), records.EPOCH, records.STORE, records.CATALOG
        answer = await self._client.txn(Txn().then(*map(get, keys), get(records.MARKS, prefix=True)))
        installation, epoch, moved, stored, own = cast(tuple[RangeResult, ...], answer.responses)
        is_rolled_back = answer.header.revision < revision or self._client.timeline.rollbacks != self._rollbacks
        if is_rolled_back or moved.kvs or not epoch.kvs or not self._is_ours(installation.first):
            self.replaced.set()
        if self.replaced.is_set():  # It stays set, because further writes let a restored store pass the old revision.
            self._checked_s = -_TRUSTED_S
            raise S3Error("ServiceUnavailable", "the metadata store has been replaced or has lost records")
        state, known = records.decode_state(stored.first), {entry_key(kv.key): kv.mod_revision for kv in own.kvs}
        if not state.hold and any(stamp > state.base + known.get(key, 0) for key, stamp, _ in marks):
            state = await suspend_writes(self._client, Hold.BEHIND)
        if state.hold not in (Hold.NONE, Hold.REBUILD, self.state.hold):
            log.error(records.HOLDS[state.hold])
        if answer.header.revision >= self._revision:
            self.state, self._revision, self._checked_s = state, answer.header.revision, began_s

    def reserve(self, metadata_bytes: int) -> None:
        if self.shortage or 0 < self._limit_bytes < self.metadata_bytes + metadata_bytes:
            raise S3Error("InsufficientStorage", self.shortage or self._describe_share())
        self.metadata_bytes += metadata_bytes

    async def measure(self) -> None:
        """Update the space that object metadata takes, and that the store has left. Raises `ClientError`."""
        endpoints = self._client.endpoints
        try:
            status = await self._client.status(endpoints[self._member % len(endpoints)], timeout=1.0)
        except ClientError:
            self._member += 1
            return
        used = _EVENT_BYTES * (await self._client.get(records.EVENTS, prefix=True, count_only=True)).count
        usages = [records.decode_usage(kv.value) async for kv in self._client.scan(records.USAGE, prefix=True)]
        total = records.total_usage(usages)
        self.metadata_bytes = used + max(total.metadata, 2 * RECORD_BYTES * total.versions)  # 0.2.0 did not count it
        quota = status.db_size_quota or (0 if status.plasmacloud_version else _ETCD_QUOTA_BYTES)
        self._limit_bytes, self.shortage = int(quota * self._share), ""
        if quota and status.db_size_in_use > quota * max(_HIGH_WATER, self._share):
            self.shortage = f"the metadata store is nearly full: its quota is {format_size(quota)}"
        elif quota and self.metadata_bytes > 0.99 * self._limit_bytes:
            self.shortage = self._describe_share()

    def _describe_share(self) -> str:
        return f"object metadata has reached its share of the metadata store, {format_size(self._limit_bytes)}"

    def _is_ours(self, record: KeyValue | None) -> bool:
        return record is not None and msgspec.json.decode(record.value, type=Installation) == self._installation

    async def _read_marks(self, within_s: float, *, remote: bool) -> list[Entry]:
        marks: list[Entry] = []

        async def read_local(disk: str) -> None:
            with contextlib.suppress(PlasmaError):
                marks.extend((await self._peers.local[disk].read_entries(_MARKS, prefix_end(_MARKS)))[0])

        async def read_remote(disk: records.ObjectDisk) -> None:
            with contextlib.suppress(PlasmaError):
                async for page in self.copies.scan([disk], _MARKS, prefix_end(_MARKS)):
                    marks.extend(page.entries)

        reads = [*map(read_local, self._peers.local), *map(read_remote, self.copies.homes() if remote else ())]
        async with in_background(*reads) as tasks:
            await asyncio.wait(tasks, timeout=within_s)
        return marks
