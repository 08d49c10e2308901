"""The metadata interface used by request handlers and operator commands."""

import re
from collections.abc import Awaitable, Callable
from typing import Any, Final, NamedTuple, TypeVar

import msgspec

from plasmacloud.base.batcher import Batcher
from plasmacloud.client import Client, KeyValue, delete, missing, mod_revision, put
from plasmacloud.control.record_rewrite import rewrite
from plasmacloud.lightningstor import records
from plasmacloud.lightningstor.errors import S3Error, no_such_bucket
from plasmacloud.lightningstor.metadata.committer import MOST_CHANGES, Committer, Intent
from plasmacloud.lightningstor.metadata.limits import RECORD_BYTES, Safeguards, weight
from plasmacloud.lightningstor.metadata.manifests import Manifest, ManifestCache
from plasmacloud.lightningstor.metadata.object_change import HeadState, ObjectChange
from plasmacloud.lightningstor.metadata.settings import write_settings
from plasmacloud.lightningstor.records import BUCKETS, Bucket, BucketUsage, Part, Version, decode_bucket
from plasmacloud.lightningstor.sites.outbox import forget_destination

T = TypeVar("T")
_NAME: Final = re.compile(r"(?!\d+\.\d+\.\d+\.\d+$)(?!.*(\.\.|\.-|-\.))[a-z0-9][a-z0-9.-]{1,61}[a-z0-9]")
_ATTEMPTS: Final = 20


class Records(NamedTuple):
    """The result of a read: the records that exist, by key, at ``revision``."""

    revision: int
    values: dict[bytes, bytes]
    mod_revisions: dict[bytes, int]


class Catalog:
    """Reads and changes metadata. Raises `S3Error` and `ClientError`. ``server`` names the usage record to update."""

    def __init__(self, client: Client, server: str, safeguards: Safeguards | None = None) -> None:
        self._safeguards = safeguards
        self.client = client
        self._server = server
        self._manifests = ManifestCache(client)
        self._reads = Batcher[tuple[bytes, ...], Records](self._read_all, 40)
        self._committers: dict[str, Batcher[Intent, Any]] = {}

    def read(self, *keys: bytes) -> Awaitable[Records]:
        """Read up to three records at a single revision, taken after this call."""
        return self._reads.submit(keys)

    def change(
        self, bucket: Bucket, key: str, decide: Callable[[ObjectChange], Awaitable[T]], seen: HeadState | None = None
    ) -> Awaitable[T]:
        """Change one object atomically; see `Intent`."""
        if bucket.name not in self._committers:
            committer = Committer(self.client, bucket.name, self._server, self._safeguards)
            self._committers[bucket.name] = Batcher(committer.commit, MOST_CHANGES)
        return self._committers[bucket.name].submit(Intent(bucket, key, decide, seen))

    async def parts_of(self, version: Version) -> list[Part]:
        """Return a version's parts; an object uploaded whole has one."""
        return (await self.manifest_of(version)).parts

    async def manifest_of(self, version: Version) -> Manifest:
        if version.blob is not None:
            return Manifest([Part(1, version.blob, version.checksum)])
        return await self._manifests.get(version.upload_id)

    async def bucket(self, name: str) -> Bucket:
        return (await self._bucket(name))[0]

    async def buckets(self) -> list[Bucket]:
        """Return all buckets, sorted by name."""
        return [decode_bucket(kv.value) async for kv in self.client.scan(BUCKETS, prefix=True, page=50)]

    async def usage(self, bucket: str, revision: int = 0) -> BucketUsage:
        """Return a bucket's usage, including all versions and the parts of incomplete uploads."""
        found = await self.client.get(records.usage_key(bucket), prefix=True, revision=revision)
        return records.total_usage(records.decode_usage(kv.value) for kv in found)

    async def create_bucket(self, bucket: Bucket) -> None:
        """Create a bucket if its name is valid and free."""
        if not _NAME.fullmatch(bucket.name):
            raise S3Error("InvalidBucketName", "a bucket name must be 3 to 63 lower-case letters, digits, . and -")
        key = BUCKETS + bucket.name.encode()
        if self._safeguards is not None:
            self._safeguards.reserve(RECORD_BYTES)
        if not await write_settings(
            self.client, [missing(key)], [put(key, msgspec.json.encode(bucket))], self._safeguards
        ):
            own = (await self._bucket(bucket.name))[0].owner == bucket.owner
            raise S3Error("BucketAlreadyOwnedByYou" if own else "BucketAlreadyExists", f"{bucket.name} already exists")

    async def update_bucket(self, name: str, update: Callable[[Bucket], Bucket]) -> None:
        """Update a bucket's record with compare-and-swap. ``update`` may be called more than once."""
        key = BUCKETS + name.encode()
        for _ in range(_ATTEMPTS):
            bucket, stored = await self._bucket(name)
            if (updated := update(bucket)) == bucket:
                return
            record = rewrite(stored, updated)
            if self._safeguards is not None and (growth := len(record) - len(stored.value)) > RECORD_BYTES:
                self._safeguards.reserve(growth)
            if await write_settings(
                self.client, [mod_revision(key) == stored.mod_revision], [put(key, record)], self._safeguards
            ):
                return
        raise S3Error("OperationAborted", f"too many concurrent changes to bucket {name}")

    async def delete_bucket(self, name: str) -> None:
        """Delete a bucket that has no versions, aborting its incomplete uploads."""
        (bucket, stored), heads, uploads = await self._bucket(name), records.head_key(name), records.upload_key(name)
        if bucket.remote is not None or not bucket.site.is_writable:
            command = f"plasma s3 bucket replicate {name} --stop"
            raise S3Error("InvalidBucketState", f"{name} is replicated; an operator must first run `{command}`")
        not_empty = S3Error("BucketNotEmpty", f"{name} still has objects or object versions")
        if (await self.client.get(heads, prefix=True, limit=1)).kvs:
            raise not_empty
        async for kv in self.client.scan(uploads, prefix=True, keys_only=True):
            await self.abort_upload(bucket, *kv.key[len(uploads) :].decode().split("\0"))
        key = BUCKETS + name.encode()
        empty = [mod_revision(prefix, prefix=True) == 0 for prefix in (heads, uploads)]
        rest = [delete(of(name), prefix=True) for of in (records.usage_key, records.outbox_key, records.fencing_key)]
        unchanged = [mod_revision(key) == stored.mod_revision, *empty]
        ops = [delete(key), delete(records.receipt_key(name)), *rest, *forget_destination(name)]
        ops.append(delete(records.early_deletion_key(name)))
        if not await write_settings(self.client, unchanged, ops, self._safeguards):
            raise not_empty
        self._committers.pop(name, None)

    async def abort_upload(self, bucket: Bucket, key: str, upload_id: str) -> bool:
        """Abort a multipart upload, and return whether it existed."""
        upload, parts = records.upload_key(bucket.name, key, upload_id), records.part_key(upload_id)

        async def decide(change: ObjectChange) -> bool:
            if (record := await change.read(upload)) is None:
                return False
            change.deletes = True
            change.metadata -= weight(key, records.decode_upload(record).draft)
            for part in await change.read_all(parts):
                change.discard(records.decode_part(part).blob)
            change.ops += [delete(upload), delete(parts, prefix=True)]
            return True

        return await self.change(bucket, key, decide)

    async def _bucket(self, name: str) -> tuple[Bucket, KeyValue]:
        found = (await self.client.get(BUCKETS + name.encode())).first
        if found is None:
            raise no_such_bucket(name)
        return decode_bucket(found.value), found

    async def _read_all(self, wanted: list[tuple[bytes, ...]]) -> list[Records]:
        revision, keys, values, mod_revisions, _ = await self.client.get_each({key for keys in wanted for key in keys})
        found = Records(revision, dict(zip(keys, values, strict=True)), dict(zip(keys, mod_revisions, strict=True)))
        return [found] * len(wanted)
