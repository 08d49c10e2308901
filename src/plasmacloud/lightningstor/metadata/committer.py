"""Group commit of one bucket's changes, with optimistic concurrency: read, decide, and write if nothing changed.

Each server counts what it adds to the bucket in its own usage record, in the same transaction. So servers conflict only
over a key or a quota, and the record reveals the outcome of a transaction whose response was lost.

The read is skipped if the requests have just read their keys; the bucket state cached from the last round is then
verified in the transaction like everything else.
"""

import asyncio
import random
import time
from collections.abc import Awaitable, Callable
from typing import Any, Final, NamedTuple, cast

from plasmacloud.client import Client, ClientError, OutcomeUnknown, Txn, get, mod_revision, put
from plasmacloud.client.ops import Compare, Op, Put
from plasmacloud.client.types import RangeResult
from plasmacloud.lightningstor import records
from plasmacloud.lightningstor.data.stripes import epoch_of
from plasmacloud.lightningstor.errors import S3Error, no_such_bucket
from plasmacloud.lightningstor.metadata.object_change import (
    HeadState,
    ModRevisions,
    ObjectChange,
    as_compares,
    move_to_trash,
)
from plasmacloud.lightningstor.records import Bucket, BucketUsage, Trash, decode_usage, pack, usage_key

MOST_CHANGES: Final = 48
_MOST_OPS: Final = 110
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

    ``unchanged`` holds the revisions of the bucket and the epoch. ``usage`` is this server's record as of
    ``usage_revision``. ``used`` is the bucket's bytes across all servers.
    """

    bucket: Bucket
    oldest_epoch: int
    unchanged: ModRevisions
    usage: BucketUsage
    usage_revision: int
    used: int


class _Transaction:
    """The changes that are committed together."""

    def __init__(self) -> None:
        self.compares: list[Compare] = []
        self.presumed: set[tuple[bytes, int]] = set()
        self.ops: list[Op] = []
        self.trash = Trash([], [])
        self.size = self.versions = self._bytes = 0

    @property
    def full(self) -> bool:
        return max(len(self.ops), len(self.compares) + len(self.presumed)) > _MOST_OPS or self._bytes > _MOST_BYTES

    def take(self, change: ObjectChange) -> None:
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

    def __init__(self, client: Client, bucket: str, server: str) -> None:
        self._client = client
        self._bucket = bucket
        self._bucket_key = records.BUCKETS + bucket.encode()
        self._usage_key = usage_key(bucket, server)
        self._known: _Basis | None = None
        self._calm_rounds = _CALM_ROUNDS
        self._keys: set[str] = set()  # of the last round, which may have changed them since they were seen

    async def commit(self, intents: list[Intent]) -> list[Any]:
        """Commit the intents, and return for each the result of its ``decide`` or an `S3Error`."""
        results: dict[int, Any] = {}
        deadline_s = time.monotonic() + _DEADLINE_S
        refusal = S3Error("SlowDown", "too many concurrent changes to the same object or bucket")
        while len(results) < len(intents) and time.monotonic() < deadline_s:
            first_of_key = {intents[at].key: at for at in reversed(range(len(intents))) if at not in results}
            try:
                decided = await self._round({at: intents[at] for at in sorted(first_of_key.values())})
            except ClientError as error:
                refusal = S3Error("ServiceUnavailable", f"metadata store error: {error}")
                break
            results |= decided
            if not decided:
                await asyncio.sleep(random.uniform(0, 0.01))
        return [results.get(at, refusal) for at in range(len(intents))]

    async def _round(self, intents: dict[int, Intent]) -> dict[int, Any]:
        """Try one transaction, and return the results that are final. After a `ClientError`, nothing was written."""
        basis, self._known = self._known, None
        keys_before, self._keys = self._keys, {intent.key for intent in intents.values()}
        heads = [each.seen for each in intents.values() if each.seen and basis and _may_rely(each, basis.bucket)]
        if basis is None or len(heads) < len(intents) or basis.bucket.quota_bytes or keys_before & self._keys:
            basis, heads = await self._read([intent.key for intent in intents.values()])
        if basis is None:
            return dict.fromkeys(intents, no_such_bucket(self._bucket))
        together, results = _Transaction(), {}
        for (at, intent), head in zip(intents.items(), heads, strict=True):
            change = ObjectChange(self._client, basis.bucket, intent.key, head)
            try:
                if intent.bucket.created_ms != basis.bucket.created_ms:
                    raise no_such_bucket(self._bucket)
                results[at] = await intent.decide(change)
                _check(change, basis.used + together.size, basis.oldest_epoch)
                together.take(change)
            except S3Error as error:
                results[at] = error
            if together.full:
                break
        if not together.ops:
            return results
        together.compares += as_compares(together.presumed.union(basis.unchanged))
        if basis.bucket.quota_bytes and together.size > 0:
            together.compares.append(mod_revision(usage_key(self._bucket), prefix=True) < heads[0].revision + 1)
        written = await self._write(together, basis)
        if written is None:
            return dict.fromkeys(results, S3Error("InternalError", "the write's outcome is unknown; retry it"))
        return results if written else {}

    async def _read(self, keys: list[str]) -> tuple[_Basis | None, list[HeadState]]:
        """Read the bucket's state and the keys' heads. The basis is None if the bucket is gone."""
        reads = [get(self._bucket_key), get(records.EPOCH), get(usage_key(self._bucket), prefix=True)]
        answer = await self._client.txn(Txn().then(*reads, *(get(records.head_key(self._bucket, key)) for key in keys)))
        stored, epoch, usages, *heads = cast(tuple[RangeResult, ...], answer.responses)
        if stored.first is None:
            return None, []
        own, revision = next((kv for kv in usages.kvs if kv.key == self._usage_key), None), answer.header.revision
        basis = _Basis(
            bucket=records.decode_bucket(stored.first.value),
            oldest_epoch=records.decode_epoch(epoch.kvs[0].value).number - 1,
            unchanged=tuple((kv.key, kv.mod_revision) for kv in (stored.first, epoch.kvs[0])),
            usage=BucketUsage() if own is None else decode_usage(own.value),
            usage_revision=0 if own is None else own.mod_revision,
            used=sum(decode_usage(kv.value).size for kv in usages.kvs),
        )
        return basis, [
            HeadState(revision, records.decode_version(kv.value), kv.mod_revision)
            if kv
            else HeadState(revision, None, 0)
            for kv in (head.first for head in heads)
        ]

    async def _write(self, together: _Transaction, basis: _Basis) -> bool | None:
        """Write the transaction. Return whether it was executed, or None if that cannot be determined."""
        before = basis.usage
        usage = BucketUsage(before.size + together.size, before.versions + together.versions, _random.randbytes(8))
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
            return done.succeeded
        fence = Txn().when(unchanged).then(put(self._usage_key, pack(before))).otherwise(get(self._usage_key))
        try:
            done = await self._client.txn(fence)
        except ClientError:
            return None
        if done.succeeded:  # it has not been executed, and now never will be
            return False
        return True if [kv.value for kv in cast(RangeResult, done.responses[0]).kvs] == [after] else None


def _may_rely(intent: Intent, bucket: Bucket) -> bool:
    """Return whether a change may rely on the head that its request saw.

    A missing key in a versioned bucket may have had a version meanwhile, whose ID the new version would repeat.
    """
    is_missing = intent.seen is None or intent.seen.version is None
    return intent.bucket == bucket and not (is_missing and bucket.versioning)


def _check(change: ObjectChange, used: int, oldest_epoch: int) -> None:
    quota = change.bucket.quota_bytes
    if quota and change.size > 0 and used + change.size > quota:
        raise S3Error("QuotaExceeded", f"{change.bucket.name} has a quota of {quota} bytes and already holds {used}")
    if any(epoch_of(blob.id) < oldest_epoch for blob in change.adopted):
        raise S3Error("RequestTimeout", "the upload took more than twelve hours")
