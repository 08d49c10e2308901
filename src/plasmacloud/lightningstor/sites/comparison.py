"""Compares the current objects of a bucket with its destination, in bounded memory and while clients write."""

import asyncio
from collections.abc import AsyncIterator, Callable
from enum import StrEnum
from typing import Final, NamedTuple

import msgspec

from plasmacloud.client import Client
from plasmacloud.common.s3_protocol.client import S3Client, S3Failed
from plasmacloud.lightningstor import records
from plasmacloud.lightningstor.metadata.catalog import Catalog
from plasmacloud.lightningstor.metadata.listing import scan_slowly
from plasmacloud.lightningstor.records import RemoteBucket, Version
from plasmacloud.lightningstor.sites.destination import Destination, ListedObject
from plasmacloud.lightningstor.sites.outbox import Cause, Pending, enqueue, requeue_outdated
from plasmacloud.lightningstor.sites.precedence import mark_of

_AT_ONCE: Final = 16


class Outcome(StrEnum):
    EQUAL = "equal"
    PENDING = "pending"
    MISSING = "missing"
    DIFFERENT = "different"
    UNVERIFIED = "unverified"  # The sizes are equal, but the ETags cannot be compared.
    EXTRA = "extra"


class Pair(NamedTuple):
    """One key with its current object at each site."""

    key: str
    version: Version | None
    replica: ListedObject | None

    @property
    def is_identical(self) -> bool:
        version, replica = self.version, self.replica
        return bool(version and replica and (version.size, version.etag) == (replica.size, replica.etag))


class Comparison(msgspec.Struct):
    """The number of keys with each outcome, the first keys that differ, and the number ``queued`` for repair."""

    counts: dict[Outcome, int]
    differences: dict[str, Outcome] = {}
    queued: int = 0

    @property
    def equal(self) -> bool:
        return sum(self.counts.values()) == self.counts[Outcome.EQUAL]


async def pairs(
    client: Client, bucket: str, replicas: AsyncIterator[ListedObject], after: str = ""
) -> AsyncIterator[Pair]:
    """Merge the sorted listings of both sites."""
    replica = await anext(replicas, None)
    async for key, value in scan_slowly(client, records.head_key(bucket), start=after + "\0"):
        if (version := records.decode_version(value)).marker:
            continue
        while replica is not None and replica.key < key:
            yield Pair(replica.key, None, replica)
            replica = await anext(replicas, None)
        if replica is not None and replica.key == key:
            yield Pair(key, version, replica)
            replica = await anext(replicas, None)
        else:
            yield Pair(key, version, None)
    while replica is not None:
        yield Pair(replica.key, None, replica)
        replica = await anext(replicas, None)


async def compare(
    catalog: Catalog,
    bucket: str,
    remote: RemoteBucket,
    progress: Callable[[str], None],
    *,
    metadata: bool = False,
    repair: Cause | None = None,
    limit: int = 100,
) -> Comparison:
    """Compare sizes and ETags, and optionally metadata and tags. ``repair`` queues missing and different objects."""
    result, batch = Comparison(dict.fromkeys(Outcome, 0)), list[Pair]()

    async def examine_batch() -> None:
        examinations = (_examine(catalog, bucket, destination, pair.key, metadata=metadata) for pair in batch)
        repairs = []
        for pair, outcome in zip(batch, await asyncio.gather(*examinations), strict=True):
            if outcome is None:
                continue
            result.counts[outcome] += 1
            if outcome is not Outcome.EQUAL and len(result.differences) < limit:
                result.differences[pair.key] = outcome
            if repair and pair.version and outcome in (Outcome.MISSING, Outcome.DIFFERENT, Outcome.UNVERIFIED):
                repairs.append((pair.key, Pending(repair, mark_of(pair.version).written_ms)))
        result.queued += len(await enqueue(catalog.client, bucket, repairs, again=True))
        batch.clear()

    async with S3Client(remote.account, attempts=3) as s3:
        destination = Destination(s3, remote)
        async for pair in pairs(catalog.client, bucket, destination.objects()):
            if pair.is_identical and not metadata:
                result.counts[Outcome.EQUAL] += 1
            else:
                batch.append(pair)
            if len(batch) == _AT_ONCE:
                await examine_batch()
            progress(f"compared {sum(result.counts.values())} objects")
        await examine_batch()
    if repair:
        await requeue_outdated(catalog.client, bucket)
    return result


async def _examine(
    catalog: Catalog, bucket: str, destination: Destination, key: str, *, metadata: bool
) -> Outcome | None:
    """Read one key again at both sites, since the listings may be stale. Return None if neither site has it."""
    head_key, outbox_key = records.head_key(bucket, key), records.outbox_key(bucket, key)
    before = (await catalog.read(head_key, outbox_key)).values
    version = records.decode_version(before[head_key]) if head_key in before else Version(marker=True)
    try:
        replica = await destination.head(key)
    except S3Failed as error:
        if error.code != "400":  # The object is encrypted with a customer's key.
            raise
        outcome = Outcome.EXTRA if version.marker else Outcome.DIFFERENT
    else:
        if replica is None and version.marker:
            return None
        outcome = Outcome.MISSING if replica is None else Outcome.EXTRA if version.marker else Outcome.DIFFERENT
        if (
            replica is not None
            and not version.marker
            and replica.size == version.size
            and (not metadata or await destination.has_metadata_of(key, replica, version))
        ):
            if replica.has_content_of(version):
                return Outcome.EQUAL
            if not replica.mark.source and "-" in replica.etag + version.etag:
                outcome = Outcome.UNVERIFIED
    after = (await catalog.read(head_key)).values
    return Outcome.PENDING if outbox_key in before or before.get(head_key) != after.get(head_key) else outcome
