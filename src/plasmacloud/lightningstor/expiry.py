"""Applies bucket lifecycle rules. A scan only finds candidates; each is checked again in its own transaction."""

import asyncio
import contextlib
import functools
from collections.abc import AsyncIterator, Awaitable, Callable

from plasmacloud.lightningstor import records
from plasmacloud.lightningstor.errors import S3Error
from plasmacloud.lightningstor.metadata.catalog import Catalog
from plasmacloud.lightningstor.metadata.committer import MOST_CHANGES
from plasmacloud.lightningstor.metadata.listing import scan_slowly
from plasmacloud.lightningstor.metadata.object_change import ObjectChange
from plasmacloud.lightningstor.records import Bucket, Version, decode_version
from plasmacloud.lightningstor.rules.lifecycle import due_ms, expiry, rules_of

Candidate = tuple[str, Callable[[ObjectChange], Awaitable[None]]]


async def expire(catalog: Catalog, at_ms: int) -> None:
    """Expire all versions and uploads that are due at ``at_ms``, except locked ones. Raises `ClientError`."""
    for bucket in filter(rules_of, await catalog.buckets()):
        for find in (_older_versions, _heads):
            changes = []
            async for key, decide in find(catalog, bucket, at_ms):
                changes.append(catalog.change(bucket, key, decide))
                if len(changes) == MOST_CHANGES:
                    await asyncio.gather(*changes, return_exceptions=True)
                    changes.clear()
            await asyncio.gather(*changes, return_exceptions=True)
        for rule in (rule for rule in rules_of(bucket) if rule.upload_days):
            async for name, value in scan_slowly(catalog.client, records.upload_key(bucket.name), rule.prefix):
                if due_ms(records.decode_upload(value).draft.modified_ms, rule.upload_days) <= at_ms:
                    with contextlib.suppress(S3Error):
                        await catalog.abort_upload(bucket, *name.split("\0"))


async def _heads(catalog: Catalog, bucket: Bucket, at_ms: int) -> AsyncIterator[Candidate]:
    def is_due(bucket: Bucket, key: str, head: Version) -> bool:
        due = expiry(bucket, key, head)
        lone = head.marker and any(rule.lone_markers and rule.covers(key, head) for rule in rules_of(bucket))
        return lone or (due is not None and due[0] <= at_ms)

    async def decide(change: ObjectChange) -> None:
        if change.head is None or not is_due(change.bucket, change.key, change.head):
            return
        if not change.head.marker:
            await change.delete_current()
        elif await change.newest_older() is None:
            await change.remove(change.head)

    async for key, value in scan_slowly(catalog.client, records.head_key(bucket.name)):
        if is_due(bucket, key, decode_version(value)):
            yield key, decide


async def _older_versions(catalog: Catalog, bucket: Bucket, at_ms: int) -> AsyncIterator[Candidate]:
    async def decide(seen: Version, change: ObjectChange) -> None:
        if rules_of(change.bucket) == rules_of(bucket) and await change.find(seen.id) == seen:
            await change.remove(seen)

    rules, last_key, newer = [rule for rule in rules_of(bucket) if rule.older_days], "", 0
    if not rules:
        return
    async for name, value in scan_slowly(catalog.client, records.older_key(bucket.name)):
        key, version = name.partition("\0")[0], decode_version(value)
        last_key, newer = key, newer + 1 if key == last_key else 0
        due = (rule for rule in rules if due_ms(version.replaced_ms, rule.older_days) <= at_ms)
        if any(newer >= rule.older_kept and rule.covers(key, version) for rule in due):
            yield key, functools.partial(decide, version)
