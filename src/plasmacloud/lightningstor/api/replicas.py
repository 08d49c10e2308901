"""The receiving side of replication: the fence of a promoted bucket, read-only roles, and precedence of newer data.

A request with the replication header is authorized like any other write.
"""

import re
from collections.abc import Mapping
from typing import Final

import msgspec

from plasmacloud.client import Client
from plasmacloud.lightningstor.encryption import BY_CUSTOMER
from plasmacloud.lightningstor.errors import S3Error
from plasmacloud.lightningstor.metadata.object_change import ObjectChange
from plasmacloud.lightningstor.records import Bucket, BucketUsage, SiteRole, fencing_key, outbox_key
from plasmacloud.lightningstor.sites.outbox import Cause, decode_pending
from plasmacloud.lightningstor.sites.precedence import (
    FENCED,
    NEWER,
    REQUEST_HEADER,
    STALE_TOKEN,
    ReplicatedWrite,
    is_outdated,
    mark_of,
)
from plasmacloud.lightningstor.sites.roles import Mode, accepts
from plasmacloud.lightningstor.sites.status import read_receipt

_VALID_MARK: Final = re.compile(r"\w{1,32}\.\d{1,14}\.[\w-]{0,64}", re.ASCII)


def replicated_write(headers: Mapping[str, str]) -> ReplicatedWrite | None:
    """Return the origin of a request from another site, or None for an ordinary client."""
    if REQUEST_HEADER not in headers:
        return None
    try:
        write = msgspec.json.decode(headers[REQUEST_HEADER], type=ReplicatedWrite)
    except ValueError:
        write = None
    if write is None or not _VALID_MARK.fullmatch(str(write.mark)):
        raise S3Error("InvalidArgument", f"{REQUEST_HEADER} is invalid")
    return write


def check_writable(change: ObjectChange) -> None:
    """Raise `S3Error` if the bucket's role forbids writes by clients."""
    if not change.bucket.site.is_writable and not change.restores:
        raise S3Error("InvalidBucketState", f"{change.bucket.name} is read-only at this site; write to the other site")


def changes_replica(change: ObjectChange) -> bool:
    """Return whether a client's change concerns a replica in a bucket that neither keeps versions nor has a role."""
    is_replica = change.head is not None and bool(mark_of(change.head).source)
    return is_replica and not change.restores and _is_shared(change.bucket) and not change.bucket.site.promotions


async def check_source_has_left(client: Client, bucket: Bucket) -> None:
    """Raise `S3Error` while a source replicates to the bucket, because it would overwrite a change of its replica."""
    if await read_receipt(client, bucket) is not None:
        problem = f"this object of {bucket.name} is a replica, which its source would overwrite"
        raise S3Error("InvalidBucketState", f"{problem}; write to the other site, or promote this bucket")


def _is_shared(bucket: Bucket) -> bool:
    """Return whether both clients and a source can write to a bucket, and each would destroy the other's objects."""
    return bucket.site.role is SiteRole.PRIMARY and bucket.versioning != "Enabled"


async def admit_replica(change: ObjectChange, write: ReplicatedWrite) -> None:
    """Raise `S3Error` unless a change from another site may be committed."""
    bucket, site = change.bucket, change.bucket.site
    if not accepts(site, write.mode, write.promotion):
        raise S3Error(FENCED, f"{change.bucket.name} is {site.role} and accepts no changes from this source")
    if write.token and await change.read(fencing_key(bucket.name, write.mark.source)) != write.token.encode():
        raise S3Error(STALE_TOKEN, "the source has obtained another fencing token since it sent this request")
    if write.deletions_wait and not site.is_writable:  # A standby may hold its old state beside the new one.
        change.credit = BucketUsage(-bucket.quota_bytes, -bucket.quota_objects, metadata=-bucket.quota_bytes)
    if await _has_newer_data(change, write):
        raise S3Error(NEWER, "the object was changed at the destination")
    if site.role is not SiteRole.PRIMARY:  # An ordinary bucket may pass the change on to a third site.
        change.cause = Cause.BACKFILL if write.mode is Mode.MERGE else None


async def _has_newer_data(change: ObjectChange, write: ReplicatedWrite) -> bool:
    site, head = change.bucket.site, change.head
    if write.mode is Mode.MERGE:  # The outbox lists the changes since the promotion, including deletions.
        entry = await change.read(outbox_key(change.bucket.name, change.key))
        if entry is not None and decode_pending(entry).cause is Cause.CHANGE:
            return True
    if head is None or head.marker:
        return False
    if write.mode is Mode.FAILBACK:  # This bucket has sent everything that it could read to the promoted site.
        return head.sealed_key.startswith(BY_CUSTOMER) and not write.overwrite
    existing = mark_of(head)
    if not existing.source and _is_shared(change.bucket):  # A client wrote it here, and this may be its only copy.
        return not write.overwrite
    if write.mode is Mode.MERGE and not existing.source and existing.written_ms >= site.promoted_ms:
        return True
    if write.mark.source == site.successor != existing.source and not write.backfill:
        return False  # The successor had this object when it took over.
    return is_outdated(write, existing)
