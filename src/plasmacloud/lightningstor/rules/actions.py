"""The S3 actions that requests are authorized by: the resource of each, and the IAM permission that it needs."""

from collections.abc import Mapping
from enum import Enum, StrEnum
from typing import Final, NamedTuple


class Permission(StrEnum):
    """The IAM permissions of viewers, operators and admins."""

    READ = "s3.read"
    WRITE = "s3.write"
    ADMIN = "s3.admin"


class Target(Enum):
    """What an action is about. ``ACCOUNT`` has a bucket's ARN, but no bucket policy governs it."""

    ACCOUNT = "account"
    BUCKET = "bucket"
    OBJECT = "object"


class S3Action(NamedTuple):
    target: Target
    permission: Permission


def _each(target: Target, permission: Permission, *names: str) -> dict[str, S3Action]:
    return dict.fromkeys(names, S3Action(target, permission))


LISTINGS: Final = ("ListBucket", "ListBucketVersions", "ListBucketMultipartUploads")
ACTIONS: Final[Mapping[str, S3Action]] = {
    **_each(Target.ACCOUNT, Permission.READ, "ListAllMyBuckets"),
    **_each(Target.ACCOUNT, Permission.ADMIN, "CreateBucket"),
    **_each(
        Target.BUCKET,
        Permission.READ,
        *LISTINGS,
        *("GetBucketLocation", "GetBucketVersioning", "GetBucketAcl", "GetBucketPolicy", "GetBucketPolicyStatus"),
        *("GetBucketCORS", "GetLifecycleConfiguration", "GetBucketTagging", "GetBucketPublicAccessBlock"),
        *("GetBucketOwnershipControls", "GetEncryptionConfiguration", "GetBucketNotification"),
        "GetBucketObjectLockConfiguration",
    ),
    **_each(
        Target.BUCKET,
        Permission.ADMIN,
        *("DeleteBucket", "PutBucketVersioning", "PutBucketAcl", "PutBucketPolicy", "DeleteBucketPolicy"),
        *("PutBucketCORS", "PutLifecycleConfiguration", "PutBucketTagging", "PutBucketPublicAccessBlock"),
        *("PutBucketOwnershipControls", "PutEncryptionConfiguration", "PutBucketNotification"),
        "PutBucketObjectLockConfiguration",
    ),
    **_each(
        Target.OBJECT,
        Permission.READ,
        *("GetObject", "GetObjectVersion", "GetObjectAcl", "GetObjectVersionAcl", "ListMultipartUploadParts"),
        *("GetObjectTagging", "GetObjectVersionTagging", "GetObjectRetention", "GetObjectLegalHold"),
    ),
    **_each(
        Target.OBJECT,
        Permission.WRITE,
        *("PutObject", "DeleteObject", "DeleteObjectVersion", "AbortMultipartUpload"),
        *("PutObjectTagging", "PutObjectVersionTagging", "DeleteObjectTagging", "DeleteObjectVersionTagging"),
    ),
    **_each(
        Target.OBJECT,
        Permission.ADMIN,
        *("PutObjectAcl", "PutObjectVersionAcl", "PutObjectRetention", "PutObjectLegalHold"),
        "BypassGovernanceRetention",
    ),
}
UNUSED: Final = (
    *(
        f"{verb}{setting}"
        for verb in ("Get", "Put")
        for setting in (
            *("AccelerateConfiguration", "AnalyticsConfiguration", "IntelligentTieringConfiguration"),
            *("InventoryConfiguration", "MetricsConfiguration", "ReplicationConfiguration"),
            *("BucketLogging", "BucketRequestPayment", "BucketWebsite", "AccountPublicAccessBlock"),
        )
    ),
    *("DeleteBucketWebsite", "GetObjectAttributes", "GetObjectVersionAttributes", "GetObjectTorrent", "RestoreObject"),
    *("GetObjectVersionTorrent", "GetObjectVersionForReplication", "ObjectOwnerOverrideToBucketOwner"),
    *("ReplicateObject", "ReplicateDelete", "ReplicateTags"),
    *("ForceDeleteBucket", "HeadBucket", "ListenBucketNotification", "ListenNotification"),
)
"""Actions of Amazon S3 and MinIO that authorize no request here. Policies may list them beside those that do."""


def permission_of(action: str) -> Permission:
    """Return the IAM permission that an action needs. An action that is not in the table needs the strictest."""
    return ACTIONS[action].permission if action in ACTIONS else Permission.ADMIN
