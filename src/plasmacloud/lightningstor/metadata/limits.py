"""The conditions under which metadata may be written: holds, bucket quotas and the space in the store."""

from typing import Final, Protocol

from plasmacloud.client import ClientError
from plasmacloud.lightningstor.data.catalog_copies import CatalogCopies
from plasmacloud.lightningstor.errors import S3Error
from plasmacloud.lightningstor.records import HOLDS, Bucket, BucketUsage, CatalogState, Version

RECORD_BYTES: Final = 200
"""The space that a record takes in the store beyond its variable parts."""
_LEAST_METADATA_BYTES: Final = 64 << 10


class Safeguards(Protocol):
    """What a server adds to metadata writes. Operator commands have no access to the disks and run without it."""

    copies: CatalogCopies

    async def confirm(self) -> object:
        """Make sure that the store was recently compared with the disks. Raises `ClientError`."""

    def reserve(self, metadata_bytes: int) -> None:
        """Account for new metadata. Raises `S3Error` if LightningStor has used up its share of the store."""


def weight(key: str, version: Version) -> int:
    """Return the metadata bytes that a version or an incomplete upload is charged, without its blobs."""
    size = RECORD_BYTES + len(key.encode()) + len(version.sealed_key)
    for pairs in (version.headers.items(), version.tags.items(), version.grants):
        for name, value in pairs:
            size += len(name) + len(value.encode())
    return size


def check_hold(state: CatalogState) -> None:
    """Raise `S3Error` while writes are suspended."""
    if state.hold:
        raise S3Error("ServiceUnavailable", HOLDS[state.hold])


def has_quota(bucket: Bucket) -> bool:
    return bool(bucket.quota_bytes or bucket.quota_objects)


def check_quota(bucket: Bucket, used: BucketUsage, growth: BucketUsage) -> None:
    """Raise `S3Error` if the growth exceeds a quota. The size quota applies to data and to metadata separately."""
    name, quota = bucket.name, bucket.quota_bytes
    if quota and growth.size > 0 and used.size + growth.size > quota:
        raise S3Error("QuotaExceeded", f"{name} has a quota of {quota} bytes and already holds {used.size}")
    if quota and growth.metadata > 0 and used.metadata + growth.metadata > max(quota, _LEAST_METADATA_BYTES):
        raise S3Error("QuotaExceeded", f"{name} has a quota of {quota} bytes, and its metadata takes {used.metadata}")
    if bucket.quota_objects and growth.versions > 0 and used.versions + growth.versions > bucket.quota_objects:
        raise S3Error("QuotaExceeded", f"{name} has reached its quota of {bucket.quota_objects} object versions")


def is_out_of_space(error: ClientError) -> bool:
    """Return whether the store refused a write because it is full. It then still accepts pure deletions."""
    return "database space exceeded" in str(error)
