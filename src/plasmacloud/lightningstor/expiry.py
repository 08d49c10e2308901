"""Applies bucket lifecycle rules. A scan only finds candidates; each is checked again in its own transaction."""

import asyncio
import contextlib
import functools
from collections.abc import AsyncIterator, Awaitable, Callable

from plasmacloud.lightningstor import records
from plasmacloud.lightningstor.errors import S3Error
from plasmacloud.lightningstor.metadata.catalog import Catalog
from plasmacloud.lightningstor.metadata.committer import MOST_CHANGES
from plasmacloud.lightningstor.metadata.events import Origin, emit
from plasmacloud.lightningstor.metadata.listing import scan_slowly
from plasmacloud.lightningstor.metadata.object_change import ObjectChange
from plasmacloud.lightningstor.records import Bucket, Version, decode_version
from plasmacloud.lightningstor.rules.lifecycle import due_ms, expiry, rules_of

Candidate = tuple[str, Callable[[ObjectChange], Awaitable[None]]]


async def expire(catalog: Catalog, at_ms: int, idle_ms: int = 7 * 86_400_000) -> None:
    """Expire all versions and uploads that are due at ``at_ms``, except locked ones. Raises `ClientError`.

    Uploads that no rule covers are aborted once they have received no part for ``idle_ms``, unless that is 0.
    """
    for bucket in await catalog.buckets():
        await _abort_uploads(catalog, bucket, at_ms, idle_ms)
    for bucket in filter(rules_of, await catalog.buckets()):
        for find in (_older_versions, _heads) if rules_of(bucket) else ():
            changes = []
            async for key, decide in find(catalog, bucket, at_ms):
                changes.append(catalog.change(bucket, key, decide))
                if len(changes) == MOST_CHANGES:
                    await asyncio.gather(*changes, return_exceptions=True)
                    changes.clear()
            await asyncio.gather(*changes, return_exceptions=True)


async def _abort_uploads(catalog: Catalog, bucket: Bucket, at_ms: int, idle_ms: int) -> None:
    async for name, value in scan_slowly(catalog.client, records.upload_key(bucket.name)):
        (key, upload_id), began_ms = name.split("\0"), records.decode_upload(value).draft.modified_ms
        days = [rule.upload_days for rule in rules_of(bucket) if rule.upload_days and key.startswith(rule.prefix)]
        is_due = due_ms(began_ms, min(days)) <= at_ms if days else 0 < idle_ms <= at_ms - began_ms
        if is_due and not days:
            parts = catalog.client.scan(records.part_key(upload_id), prefix=True)
            is_due = all([records.decode_part(kv.value).modified_ms + idle_ms <= at_ms async for kv in parts])
        if is_due:
            with contextlib.suppress(S3Error):
                await catalog.abort_upload(bucket, key, upload_id)


async def _heads(catalog: Catalog, bucket: Bucket, at_ms: int) -> AsyncIterator[Candidate]:
    def is_due(bucket: Bucket, key: str, head: Version) -> bool:
        due = expiry(bucket, key, head)
        lone = head.marker and any(rule.lone_markers and rule.covers(key, head) for rule in rules_of(bucket))
        return lone or (due is not None and due[0] <= at_ms)

    async def decide(change: ObjectChange) -> None:
        if change.head is None or not is_due(change.bucket, change.key, change.head):
            return
        if not change.bucket.site.is_writable:  # The other site decides which objects are current.
            if not change.head.marker:
                return
            change.cause = None
        if not change.head.marker:
            marker = await change.delete_current()
            event = "LifecycleExpiration:DeleteMarkerCreated" if marker else "LifecycleExpiration:Delete"
            emit(change, event, marker or change.head, Origin())
        elif await change.newest_older() is None:
            await change.remove(change.head)
            emit(change, "LifecycleExpiration:Delete", change.head, Origin())

    async for key, value in scan_slowly(catalog.client, records.head_key(bucket.name)):
        if is_due(bucket, key, decode_version(value)):
            yield key, decide


async def _older_versions(catalog: Catalog, bucket: Bucket, at_ms: int) -> AsyncIterator[Candidate]:
    async def decide(seen: Version, change: ObjectChange) -> None:
        if rules_of(change.bucket) == rules_of(bucket) and await change.find(seen.id) == seen:
            change.cause = None  # Noncurrent versions are not replicated.
            await change.remove(seen)
            emit(change, "LifecycleExpiration:Delete", seen, Origin())

    rules, last_key, newer = [rule for rule in rules_of(bucket) if rule.expires_older], "", 0
    if not rules:
        return
    async for name, value in scan_slowly(catalog.client, records.older_key(bucket.name)):
        key, version = name.partition("\0")[0], decode_version(value)
        last_key, newer = key, newer + 1 if key == last_key else 0
        due = (rule for rule in rules if not rule.older_days or due_ms(version.replaced_ms, rule.older_days) <= at_ms)
        if any(newer >= rule.older_kept and rule.covers(key, version) for rule in due):
            yield key, functools.partial(decide, version)
