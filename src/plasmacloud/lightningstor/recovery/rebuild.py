"""Rebuilds the store's records from the catalog on the disks. The leader runs this when the operator asks for it.

Writes are suspended throughout. Whatever the store still has is first merged into the disks' catalog, where newer
entries and tombstones win. The store is then made equal to that catalog. No object data is touched, and an interrupted
rebuild can be repeated.

The leader holds a list of all blobs in memory meanwhile.
"""

import itertools
import time
from collections import defaultdict
from collections.abc import Iterable, Mapping
from typing import Final

import msgspec
from msgspec.structs import replace

from plasmacloud.base.errors import ConfigError, PlasmaError
from plasmacloud.base.keys import prefix_end
from plasmacloud.base.logging import get_logger
from plasmacloud.client import Client, ClientError, Leadership, Txn, delete, put
from plasmacloud.client.errors import LeadershipLost
from plasmacloud.client.ops import Op, Put
from plasmacloud.control.record_rewrite import rewrite
from plasmacloud.lightningstor import records
from plasmacloud.lightningstor.data.catalog_copies import CatalogCopies
from plasmacloud.lightningstor.data.entry_table import Entry
from plasmacloud.lightningstor.data.stripes import epoch_of
from plasmacloud.lightningstor.layout import DiskLayout
from plasmacloud.lightningstor.metadata import entries
from plasmacloud.lightningstor.metadata.entries import HEADS, OLDER, ROSTER, entry_key
from plasmacloud.lightningstor.metadata.limits import RECORD_BYTES, weight
from plasmacloud.lightningstor.records import (
    PREFIX,
    Blob,
    BlobEpoch,
    BucketUsage,
    CatalogState,
    Hold,
    ObjectDisk,
    Rebuild,
    Version,
    now_ms,
    pack,
)
from plasmacloud.lightningstor.recovery.catalog_sync import CatalogSync, pages
from plasmacloud.lightningstor.recovery.store_guard import suspend_writes

_STAMP_GAP: Final = 1 << 32
"""Added to the highest stamp found, to stay above the stamps on disks that are offline."""
_NAME: Final = "(rebuild)"

log = get_logger("s3")


def arrange(name: bytes, versions: Iterable[Version]) -> dict[bytes, bytes]:
    """Return the store records for all versions of one object. ``name`` is ``BUCKET/KEY``."""
    ordered = sorted(versions, key=lambda version: version.place)
    if not ordered:
        return {}
    # The commit that marked a version as shared may never have reached the disks, although its copy did so later.
    shared = {(version.blob, version.upload_id) for version in ordered if version.shared}
    ordered = [replace(version, shared=(version.blob, version.upload_id) in shared) for version in ordered]
    null_place = next((version.place for version in ordered[1:] if version.null), "")
    found = {HEADS + name: pack(replace(ordered[0], null_place=null_place, replaced_ms=0))}
    for newer, version in itertools.pairwise(ordered):
        older = replace(version, replaced_ms=version.replaced_ms or newer.modified_ms)
        found[b"%b%b\0%b" % (OLDER, name, version.place.encode())] = pack(older)
    return found


class Rebuilder:
    """One rebuild, which reports in the `Rebuild` record."""

    def __init__(self, client: Client, leadership: Leadership, copies: CatalogCopies, request: Rebuild) -> None:
        self._client, self._leadership, self._copies = client, leadership, copies
        self._report = Rebuild(id=request.id, force=request.force, after_0_3=request.after_0_3)
        self._reported_s = 0.0
        self._disks = copies.online()
        self._highest = 0
        self._buckets: set[str] = set()
        self._manifests: dict[str, bytes] = {}
        self._used_manifests: set[bytes] = set()
        self._unwritten: list[Op] = []
        self._blobs: dict[bytes, Blob] = {}
        self._usage: dict[str, BucketUsage] = defaultdict(BucketUsage)

    async def run(self, layout: DiskLayout) -> None:
        """Rebuild, and publish the result or the problem. Raises `ClientError`, after which it must be repeated."""
        try:
            state = records.decode_state((await self._client.get(records.CATALOG)).first)
            absent = await self._check_disks(state, layout)
            state = await suspend_writes(self._client, Hold.REBUILD)
            await CatalogSync(self._client, self._copies, state).push_all(self._copies.homes() or self._disks[:1])
            await self._restore_settings()
            await self._restore_versions()
            await self._restore_derived(keep_uploads=state.hold is Hold.REBUILD and not self._report.changed)
            await self._finish(state, absent)
        except ClientError:
            raise
        except PlasmaError as error:
            self._report.problem, self._report.finished = str(error), True
            log.error("rebuild failed", problem=str(error))
            await self._write([put(records.REBUILD, msgspec.json.encode(self._report))])

    async def _check_disks(self, state: CatalogState, layout: DiskLayout) -> list[ObjectDisk]:
        """Make sure that the online disks have every acknowledged entry. Return the offline disks to register again."""
        if not state.enabled and not state.hold:
            raise ConfigError("the disks keep no catalog until all their servers have been online together")
        found = [each async for page in self._copies.scan(self._disks, ROSTER, ROSTER + b"\0") for each in page.entries]
        known = [disk for *_, value in found if isinstance(value, bytes) for disk in records.decode_roster(value)]
        absent = [disk for disk in known if disk.id not in {each.id for each in self._disks}]
        machines = sorted({disk.server for disk in absent})
        if not self._disks:
            raise ConfigError("no disk is online")
        if not self._report.force and not found and state.hold is Hold.LOST:
            raise ConfigError("these disks hold no complete catalog; restore the store from a backup, or use --force")
        if not self._report.force and len(machines) >= self._copies.majority:
            raise ConfigError(
                f"disks of {', '.join(machines)} are offline and may hold the newest changes; "
                "start their servers, or use --force if they are lost"
            )
        paths = {(disk.server, disk.path) for disk in layout.disks.values()}
        return [disk for disk in absent if disk.id not in layout.disks and (disk.server, disk.path) not in paths]

    async def _live(self, prefix: bytes) -> dict[bytes, bytes]:
        """Return the records that the disks have under a prefix."""
        found, start = dict[bytes, bytes](), entry_key(prefix)
        async for page in self._copies.scan(self._disks, start, prefix_end(start)):
            self._highest = max([self._highest, *(stamp for _, stamp, _ in page.entries)])
            found |= {PREFIX + key: value for key, _, value in page.entries if isinstance(value, bytes)}
        return found

    async def _restore_settings(self) -> None:
        await self._live(records.MARKS)
        for prefix in entries.SETTINGS:
            wanted = await self._live(prefix)
            self._report.changed += await self._make_equal(wanted, prefix)
            if prefix == records.BUCKETS:
                self._buckets = {key[len(prefix) :].decode() for key in wanted}
        self._report.buckets = len(self._buckets)
        manifests = await self._live(records.MANIFESTS)
        self._manifests = {key[len(records.MANIFESTS) :].decode(): value for key, value in manifests.items()}

    async def _restore_versions(self) -> None:
        """Restore whole objects, range by range. The last object of a page may continue on the next."""
        start, held = b"", list[Entry]()
        async for page in self._copies.scan(self._disks, b"o/", b"o0"):
            held += page.entries
            if held and (last := _object_of(held[-1])) != _object_of(held[0]):
                await self._restore_range([each for each in held if _object_of(each) != last], start, last)
                start, held = last, [each for each in held if _object_of(each) == last]
        await self._restore_range(held, start, b"\xff")

    async def _restore_range(self, found: list[Entry], start: bytes, end: bytes) -> None:
        wanted: dict[bytes, bytes] = {}
        self._highest = max([self._highest, *(stamp for _, stamp, _ in found)])
        for name, group in itertools.groupby(found, _object_of):
            versions = [records.decode_for_change(value, Version) for *_, value in group if isinstance(value, bytes)]
            wanted |= arrange(name, [version for version in versions if self._count(name, version)])
        await self._write(self._unwritten)
        self._unwritten.clear()
        for prefix in (OLDER, HEADS):
            own = {key: value for key, value in wanted.items() if key.startswith(prefix)}
            self._report.changed += await self._make_equal(own, prefix + start, prefix + end)
        if time.monotonic() - self._reported_s > 1:
            await self._write([put(records.REBUILD, msgspec.json.encode(self._report))])
            self._reported_s = time.monotonic()

    def _count(self, name: bytes, version: Version) -> bool:
        """Account for a version and its blobs, and return whether it can be restored."""
        bucket, _, key = name.decode().partition("/")
        if bucket not in self._buckets or (version.upload_id and version.upload_id not in self._manifests):
            log.error("a version cannot be restored: its bucket or list of parts is gone", bucket=bucket, key=key)
            self._report.skipped += 1
            return False
        blobs = [] if version.blob is None else [version.blob]
        if version.upload_id:
            record, manifest = records.MANIFESTS + version.upload_id.encode(), self._manifests[version.upload_id]
            if record not in self._used_manifests:  # Versions can share it, and a transaction may put a key only once.
                self._used_manifests.add(record)
                self._unwritten.append(put(record, manifest))
            blobs = [part.blob for part in records.decode_manifest(manifest)]
        self._charge(bucket, blobs, int(not version.marker), weight(key, version))
        self._report.versions += not version.marker
        return True

    def _charge(self, bucket: str, blobs: list[Blob], versions: int, metadata: int) -> None:
        self._blobs |= {blob.id: blob for blob in blobs}
        added = BucketUsage(sum(blob.plain_size for blob in blobs), versions, b"", metadata + RECORD_BYTES * len(blobs))
        self._usage[bucket] = records.total_usage([self._usage[bucket], added])

    async def _restore_derived(self, *, keep_uploads: bool) -> None:
        """Recompute the records that follow from the versions. Data that is no longer referenced becomes an orphan.

        The uploads of an outdated store are dropped, because their parts may belong to completed objects by now. The
        same goes for its trash, whose deletions may never have reached the disks.
        """
        if keep_uploads:
            await self._count_uploads()
        else:
            self._report.aborted = (await self._client.get(records.UPLOADS, prefix=True, count_only=True)).count
            await self._write([delete(each, prefix=True) for each in (records.UPLOADS, records.PARTS, records.TRASH)])
        async for _, kvs in pages(self._client, records.MANIFESTS):
            await self._write([delete(kv.key) for kv in kvs if not keep_uploads and kv.key not in self._used_manifests])
        async for _, kvs in pages(self._client, records.BLOBS):
            unused = [kv.key for kv in kvs if self._blobs.pop(kv.key[len(records.BLOBS) :], None) is None]
            await self._write([] if keep_uploads else map(delete, unused))
        await self._write(put(records.BLOBS + blob.id, pack(blob)) for blob in self._blobs.values())
        usage = {records.usage_key(bucket, _NAME): pack(each) for bucket, each in self._usage.items()}
        await self._make_equal(usage, records.USAGE)

    async def _count_uploads(self) -> None:
        async for _, kvs in pages(self._client, records.UPLOADS):
            for kv in kvs:
                name, _, upload_id = kv.key[len(records.UPLOADS) :].decode().partition("\0")
                bucket, _, key = name.partition("/")
                parts = self._client.scan(records.part_key(upload_id), prefix=True)
                blobs = [records.decode_part(part.value).blob async for part in parts]
                self._charge(bucket, blobs, 0, weight(key, records.decode_upload(kv.value).draft))

    async def _finish(self, state: CatalogState, absent: list[ObjectDisk]) -> None:
        epoch = records.decode_epoch((await self._client.get(records.EPOCH)).kvs[0].value)
        if (newest := max(map(epoch_of, self._blobs), default=0)) > epoch.number:
            await self._write([put(records.EPOCH, msgspec.json.encode(BlobEpoch(newest, now_ms())))])
        await self._write(put(records.DISKS + disk.id, msgspec.json.encode(disk)) for disk in absent)
        async for _, kvs in pages(self._client, records.BUCKETS):  # the replication queue may have been lost
            for kv in kvs:
                bucket = records.decode_bucket(kv.value)
                if bucket.remote is not None and self._report.changed:
                    again = replace(bucket, remote=replace(bucket.remote, seeded=False))
                    await self._write([put(kv.key, rewrite(kv, again))])
        base = max(self._highest, state.base) + _STAMP_GAP
        after = CatalogState(enabled=True, since_ms=state.since_ms or now_ms(), base=base)
        self._report.finished = True
        results = ((records.CATALOG, after), (records.REBUILD, self._report))
        ops = [put(key, msgspec.json.encode(value)) for key, value in results]
        await self._write([*ops, put(records.HEAL_WANTED), *entries.bookkeeping(records.OPERATOR, [])])
        log.info("metadata rebuilt", versions=self._report.versions, changed_records=self._report.changed)

    async def _make_equal(self, wanted: Mapping[bytes, bytes], start: bytes, end: bytes | None = None) -> int:
        """Make a prefix or range of the store hold exactly these records, and return the number of changes."""
        stored = {kv.key: kv.value async for _, kvs in pages(self._client, start, end) for kv in kvs}
        ops: list[Op] = [put(key, value) for key, value in wanted.items() if stored.get(key) != value]
        ops += map(delete, stored.keys() - wanted.keys())
        await self._write(ops)
        return len(ops)

    async def _write(self, ops: Iterable[Op]) -> None:
        """Run operations in transactions of a size that etcd accepts, as long as this server is the leader."""
        batch, size = list[Op](), 0
        for op in itertools.chain(ops, [None]):
            length = len(op.key) + len(op.value) if isinstance(op, Put) else 0
            if batch and (op is None or len(batch) == 100 or size + length > 512 << 10):
                if not (await self._client.txn(Txn().when(self._leadership.fence).then(*batch))).succeeded:
                    raise LeadershipLost("another server has taken over the rebuild")
                batch, size = [], 0
            if op is not None:
                batch.append(op)
                size += length


def _object_of(entry: Entry) -> bytes:
    return entry[0][2:].partition(b"\0")[0]
