"""Group commit of one bucket's changes, with optimistic concurrency: read, decide, and write if nothing changed.

Each server counts what it adds to the bucket in its own usage record, in the same transaction. So servers conflict only
over a key or a quota, and the record reveals the outcome of a transaction whose response was lost.

The read is skipped if the requests have just read their keys; the bucket state cached from the last round is then
verified in the transaction like everything else.

A change is acknowledged only after its catalog entries are on a majority of the disks that keep the catalog.
"""

import asyncio
import contextlib
import random
import time
from collections.abc import Awaitable, Callable
from typing import Any, Final, NamedTuple, cast

from msgspec.structs import replace

from plasmacloud.client import Client, ClientError, OutcomeUnknown, Txn, delete, get, mod_revision, put
from plasmacloud.client.ops import Compare, Op, Put
from plasmacloud.client.types import RangeResult
from plasmacloud.lightningstor import records
from plasmacloud.lightningstor.data.entry_table import Entry
from plasmacloud.lightningstor.data.stripes import epoch_of
from plasmacloud.lightningstor.errors import S3Error, no_such_bucket
from plasmacloud.lightningstor.metadata import entries
from plasmacloud.lightningstor.metadata.limits import Safeguards, check_hold, check_quota, has_quota, is_out_of_space
from plasmacloud.lightningstor.metadata.object_change import (
    HeadState,
    ModRevisions,
    ObjectChange,
    as_compares,
    move_to_trash,
)
from plasmacloud.lightningstor.records import (
    Bucket,
    BucketUsage,
    CatalogState,
    Trash,
    decode_usage,
    pack,
    total_usage,
    usage_key,
)

MOST_CHANGES: Final = 48
_MOST_OPS: Final = 105
"""The limit per transaction; etcd accepts 128 operations and 1.5 MiB."""
_MOST_BYTES: Final = 256 << 10
_DEADLINE_S: Final = 15.0
_CALM_ROUNDS: Final = 32
"""After a conflict, this many rounds read first, because under contention what a request saw is usually stale."""
_random: Final = random.Random()


class Intent(NamedTuple):
    """A requested change to one key. ``decide`` may be called more than once.

    ``bucket`` is its state when the request was authorized. ``seen`` is the head as read a moment ago, after the
    request arrived; or a presumed head, if the change refuses nothing because of it.
    """

    bucket: Bucket
    key: str
    decide: Callable[[ObjectChange], Awaitable[Any]]
    seen: HeadState | None


class _Basis(NamedTuple):
    """The state on which all changes of a round are decided.

    ``unchanged`` holds the revisions of the bucket, the epoch and the catalog state. ``usage`` is this server's
    record as of ``usage_revision``. ``used`` is the bucket's usage across all servers.
    """

    bucket: Bucket
    oldest_epoch: int
    unchanged: ModRevisions
    usage: BucketUsage
    usage_revision: int
    used: BucketUsage
    state: CatalogState
    bucket_entry: Entry


class _Transaction:
    """The changes that are committed together."""

    def __init__(self) -> None:
        self.compares: list[Compare] = []
        self.presumed: set[tuple[bytes, int]] = set()
        self.ops: list[Op] = []
        self.trash = Trash([], [])
        self.gone: list[bytes] = []
        self.size = self.versions = self.metadata = self._bytes = 0

    @property
    def growth(self) -> BucketUsage:
        return BucketUsage(self.size, self.versions, b"", self.metadata)

    @property
    def full(self) -> bool:
        return max(len(self.ops), len(self.compares) + len(self.presumed)) > _MOST_OPS or self._bytes > _MOST_BYTES

    def take(self, change: ObjectChange) -> None:
        self.gone += change.gone
        self.metadata += change.metadata
        self.compares += change.compares
        self.presumed.update(change.presumed)
        self.ops += change.ops
        self.trash.blobs.extend(change.trash.blobs)
        self.trash.manifests.extend(change.trash.manifests)
        self.size += change.size
        self.versions += change.versions
        self._bytes += 20 * len(change.trash.blobs) + sum(len(op.value) for op in change.ops if isinstance(op, Put))


class Committer:
    """Commits one bucket's changes on behalf of ``server``, this server's name."""

    def __init__(self, client: Client, bucket: str, server: str, safeguards: Safeguards | None = None) -> None:
        self._client = client
        self._server = server
        self._safeguards = safeguards
        self._owed = BucketUsage()  # what was deleted while the store was too full to record it
        self._copied_bucket: Entry | None = None
        self._bucket = bucket
        self._bucket_key = records.BUCKETS + bucket.encode()
        self._usage_key = usage_key(bucket, server)
        self._known: _Basis | None = None
        self._calm_rounds = _CALM_ROUNDS
        self._keys: set[str] = set()  # of the last round, which may have changed them since they were seen

    async def commit(self, intents: list[Intent]) -> list[Any]:
        """Commit the intents, and return for each the result of its ``decide`` or an `S3Error`."""
        results: dict[int, Any] = {}
        deadline_s, full = time.monotonic() + _DEADLINE_S, False
        refusal = S3Error("SlowDown", "too many concurrent changes to the same object or bucket")
        while len(results) < len(intents) and time.monotonic() < deadline_s:
            first_of_key = {intents[at].key: at for at in reversed(range(len(intents))) if at not in results}
            try:
                if self._safeguards is not None:
                    await self._safeguards.confirm()
                decided = await self._round({at: intents[at] for at in sorted(first_of_key.values())}, full=full)
            except S3Error as error:
                refusal = error
                break
            except ClientError as error:
                if is_out_of_space(error) and not full:
                    full = True
                    continue
                refusal = S3Error("ServiceUnavailable", f"metadata store error: {error}")
                break
            results |= decided
            if not decided:
                await asyncio.sleep(random.uniform(0, 0.01))
        return [results.get(at, refusal) for at in range(len(intents))]

    async def _round(self, intents: dict[int, Intent], *, full: bool) -> dict[int, Any]:
        """Try one transaction, and return the results that are final. After an error, nothing was written.

        If the store is ``full``, only changes that need no put are made.
        """
        basis, self._known = self._known, None
        keys_before, self._keys = self._keys, {intent.key for intent in intents.values()}
        heads = [each.seen for each in intents.values() if each.seen and basis and _may_rely(each, basis.bucket)]
        if basis is None or len(heads) < len(intents) or has_quota(basis.bucket) or keys_before & self._keys:
            basis, heads = await self._read([intent.key for intent in intents.values()])
        if basis is None:
            return dict.fromkeys(intents, no_such_bucket(self._bucket))
        check_hold(basis.state)
        together, results, writes = _Transaction(), {}, []
        for (at, intent), head in zip(intents.items(), heads, strict=True):
            try:
                change = ObjectChange(self._client, basis.bucket, intent.key, head, basis.state.base)
                if intent.bucket.created_ms != basis.bucket.created_ms:
                    raise no_such_bucket(self._bucket)
                results[at] = await intent.decide(change)
                self._check(change, basis, together, full=full)
                together.take(change)
                if change.ops and not change.deletes:
                    writes.append(at)
            except S3Error as error:
                results[at] = error
            if together.full:
                break
        if not together.ops:
            return results
        together.compares += as_compares(together.presumed.union(basis.unchanged))
        if has_quota(basis.bucket) and writes:
            together.compares.append(mod_revision(usage_key(self._bucket), prefix=True) < heads[0].revision + 1)
        if basis.state.enabled and not full:
            together.ops += entries.bookkeeping(self._server, together.gone)
        revision = await (self._write_deletions if full else self._write)(together, basis)
        if revision is None:
            return dict.fromkeys(results, S3Error("InternalError", "the write's outcome is unknown; retry it"))
        if revision and not await self._copy_to_disks(together, basis, revision):
            results |= dict.fromkeys(writes, S3Error("InternalError", "too few disks recorded the write; retry it"))
        return results if revision else {}

    def _check(self, change: ObjectChange, basis: _Basis, together: _Transaction, *, full: bool) -> None:
        """Raise `S3Error` if the change may not be committed."""
        if full and change.ops:
            if (ops := change.as_pure_deletion()) is None:
                raise S3Error("InsufficientStorage", "the metadata store is full; delete objects or old versions")
            change.ops = ops
        if change.deletes or not change.ops:
            return
        if has_quota(change.bucket) and not change.restores:
            growth = BucketUsage(change.size, change.versions, b"", change.metadata)
            check_quota(change.bucket, total_usage([basis.used, together.growth, self._owed, change.credit]), growth)
        if any(epoch_of(blob.id) < basis.oldest_epoch for blob in change.adopted):
            raise S3Error("RequestTimeout", "the upload took more than twelve hours")
        if self._safeguards is not None:
            if basis.state.enabled and not together.ops and not self._safeguards.copies.has_majority():
                raise S3Error("ServiceUnavailable", "too few servers are online to accept writes")
            if (needed_bytes := change.metadata + change.queued_bytes) > 0:
                self._safeguards.reserve(needed_bytes)

    async def _copy_to_disks(self, together: _Transaction, basis: _Basis, revision: int) -> bool:
        """Write a committed transaction's catalog entries, with the bucket's if it is new to this server."""
        if self._safeguards is None or not basis.state.enabled:
            return True
        found = entries.entries_of(together.ops, together.gone, basis.state.base + revision)
        if self._copied_bucket != basis.bucket_entry:
            found.append(basis.bucket_entry)
        written = await self._safeguards.copies.write(found)
        self._copied_bucket = basis.bucket_entry if written else None
        return written

    async def _write_deletions(self, together: _Transaction, basis: _Basis) -> int | None:
        """Write a transaction without puts. The trash is bypassed, so the data is later collected as orphans."""
        try:
            done = await self._client.txn(Txn().when(*together.compares).then(*together.ops))
        except OutcomeUnknown:
            return None
        if not done.succeeded:
            return 0
        self._owed, blobs = total_usage([self._owed, together.growth]), together.trash.blobs
        with contextlib.suppress(ClientError):
            for name in together.trash.manifests:
                for kv in await self._client.get(records.MANIFESTS + name.encode()):
                    blobs += [part.blob.id for part in records.decode_manifest(kv.value)]
                    await self._client.delete(kv.key)
            for at in range(0, len(blobs), 100):
                await self._client.txn(Txn().then(*(delete(records.BLOBS + blob) for blob in blobs[at : at + 100])))
        return done.header.revision

    async def _read(self, keys: list[str]) -> tuple[_Basis | None, list[HeadState]]:
        """Read the bucket's state and the keys' heads. The basis is None if the bucket is gone."""
        reads = [
            get(self._bucket_key),
            get(records.EPOCH),
            get(records.CATALOG),
            get(usage_key(self._bucket), prefix=True),
        ]
        answer = await self._client.txn(Txn().then(*reads, *(get(records.head_key(self._bucket, key)) for key in keys)))
        stored, epoch, catalog, usages, *heads = cast(tuple[RangeResult, ...], answer.responses)
        state = records.decode_state(catalog.first)
        if stored.first is None or not epoch.kvs:
            check_hold(state)
            return None, []
        own, revision = next((kv for kv in usages.kvs if kv.key == self._usage_key), None), answer.header.revision
        basis = _Basis(
            bucket=records.decode_bucket(stored.first.value),
            oldest_epoch=records.decode_epoch(epoch.kvs[0].value).number - 1,
            unchanged=(
                *((kv.key, kv.mod_revision) for kv in (stored.first, epoch.kvs[0])),
                (records.CATALOG.encode(), catalog.first.mod_revision if catalog.first else 0),
            ),
            usage=BucketUsage() if own is None else decode_usage(own.value),
            usage_revision=0 if own is None else own.mod_revision,
            used=total_usage(decode_usage(kv.value) for kv in usages.kvs),
            state=state,
            bucket_entry=(
                entries.entry_key(self._bucket_key),
                state.base + stored.first.mod_revision,
                stored.first.value,
            ),
        )
        return basis, [
            HeadState(revision, records.decode_version(kv.value), kv.mod_revision, kv.value)
            if kv
            else HeadState(revision, None, 0)
            for kv in (head.first for head in heads)
        ]

    async def _write(self, together: _Transaction, basis: _Basis) -> int | None:
        """Write the transaction. Return its revision, 0 if it was not executed, or None if that is unknown."""
        before = basis.usage
        usage = replace(total_usage([before, together.growth, self._owed]), commit=_random.randbytes(8))
        after, unchanged = pack(usage), mod_revision(self._usage_key) == basis.usage_revision
        trash = [move_to_trash(together.trash)] if together.trash.blobs or together.trash.manifests else []
        txn = Txn().when(unchanged, *together.compares).then(put(self._usage_key, after), *together.ops, *trash)
        try:
            done = await self._client.txn(txn)
        except OutcomeUnknown:
            pass
        else:
            if done.succeeded and self._calm_rounds >= _CALM_ROUNDS:
                self._known = basis._replace(usage=usage, usage_revision=done.header.revision)
            self._calm_rounds = self._calm_rounds + 1 if done.succeeded else 0
            return self._executed(done.header.revision) if done.succeeded else 0
        fence = Txn().when(unchanged).then(put(self._usage_key, pack(before))).otherwise(get(self._usage_key))
        try:
            done = await self._client.txn(fence)
        except ClientError:
            return None
        if done.succeeded:  # it has not been executed, and now never will be
            return 0
        found = cast(RangeResult, done.responses[0]).first
        return self._executed(found.mod_revision) if found is not None and found.value == after else None

    def _executed(self, revision: int) -> int:
        self._owed = BucketUsage()
        return revision


def _may_rely(intent: Intent, bucket: Bucket) -> bool:
    """Return whether a change may rely on the head that its request saw.

    A missing key in a versioned bucket may have had a version meanwhile, whose ID the new version would repeat.
    """
    is_missing = intent.seen is None or intent.seen.version is None
    return intent.bucket == bucket and not (is_missing and bucket.versioning)
