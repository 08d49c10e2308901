"""Decides which quotas apply to a write, and what it will free."""

import contextlib
from collections.abc import AsyncIterator

from plasmacloud.lightningstor import records
from plasmacloud.lightningstor.api.replicas import replicated_write
from plasmacloud.lightningstor.api.request import S3Request
from plasmacloud.lightningstor.metadata.limits import has_quota
from plasmacloud.lightningstor.metadata.quotas import Credit, Reservation


@contextlib.asynccontextmanager
async def reserving(
    request: S3Request, size_bytes: int, part: bytes | None = None
) -> AsyncIterator[Reservation | None]:
    """Reserve space for a version, or for the part with this store key. Yield None if no quota applies.

    The block must settle the reservation in its commit. Raises `S3Error` if a quota has no space.
    """
    bucket, quotas = request.bucket, request.backend.quotas
    limit_bytes = await quotas.limit_of(bucket.project)
    if (limit_bytes is None and not has_quota(bucket)) or (request.caller is not None and request.caller.for_backup):
        yield None
        return
    reservation = Reservation(quotas, bucket, limit_bytes, await _credit(request, part))
    try:
        await reservation.cover(size_bytes)
        yield reservation
    except BaseException:
        await reservation.release()
        raise


async def _credit(request: S3Request, part: bytes | None) -> Credit:
    bucket, head_key = request.bucket, records.head_key(request.bucket_name, request.key)
    found = (await request.catalog.read(head_key, part or head_key)).values
    head = records.decode_version(found[head_key]) if head_key in found else None
    # Under suspended versioning, the replaced null version may be a noncurrent one, which only the commit finds.
    is_replaced = head is not None and bucket.versioning != "Enabled" and head.null
    is_unknown = head is not None and bucket.versioning == "Suspended" and bool(head.null_place)
    head_bytes = head.size if head is not None and is_replaced else 0
    if part is not None:
        freed_bytes = records.decode_part(found[part]).blob.plain_size if part in found else 0
    else:
        freed_bytes = bucket.quota_bytes if is_unknown else head_bytes
    if replicated_write(request.headers) is not None:  # A standby may hold its old state beside the new one.
        return Credit(head_bytes, freed_bytes + head_bytes + bucket.quota_bytes)
    return Credit(0, freed_bytes, versions=part is None and not is_replaced and not is_unknown)
