"""Bucket configuration documents, which are validated on PUT and returned verbatim."""

from collections.abc import Awaitable, Callable
from typing import Final, NamedTuple

from msgspec.structs import replace

from plasmacloud.base.files.text_file import decode_text
from plasmacloud.common.s3_protocol.documents import fields
from plasmacloud.lightningstor.api import sse
from plasmacloud.lightningstor.api.acls import unknown_users
from plasmacloud.lightningstor.api.bodies import read_document
from plasmacloud.lightningstor.api.request import S3Request
from plasmacloud.lightningstor.errors import S3Error
from plasmacloud.lightningstor.http.exchange import Response
from plasmacloud.lightningstor.records import Bucket
from plasmacloud.lightningstor.rules import acl, notifications, object_lock
from plasmacloud.lightningstor.rules.cors import read_cors
from plasmacloud.lightningstor.rules.lifecycle import check_lifecycle
from plasmacloud.lightningstor.rules.policies import is_public
from plasmacloud.lightningstor.rules.policy_checks import check_policy, denied_users
from plasmacloud.lightningstor.rules.values import read_xml, tags_in
from plasmacloud.lightningstor.webhooks import check_webhooks


class BucketSetting(NamedTuple):
    """One kind of bucket configuration.

    ``name`` is its subresource, ``action`` its policy action without Get or Put, and ``missing`` the error code when it
    is not set. ``check`` validates the document alone, and ``admit`` checks it against the bucket and the servers.
    """

    name: str
    action: str
    missing: str
    check: Callable[[str], object] | None
    admit: Callable[[S3Request, str], Awaitable[None]] | None = None

    async def get(self, request: S3Request) -> Response:
        """Return the document as it was stored."""
        if self.name not in request.bucket.settings:
            if self.name == notifications.SETTING:
                return request.xml("NotificationConfiguration")
            raise S3Error(self.missing, f"{request.bucket_name} has no {self.name} configuration")
        headers = {"Content-Type": "application/json" if self.name == "policy" else "application/xml"}
        if self.name == "lifecycle":  # S3's default, which Terraform waits to read back
            headers["x-amz-transition-default-minimum-object-size"] = "all_storage_classes_128K"
        return request.reply(200, headers, request.bucket.settings[self.name].encode())

    async def put(self, request: S3Request) -> Response:
        """Validate the document and replace the previous one."""
        text = decode_text(await read_document(request))
        if self.check is not None:
            self.check(text)
        if self.admit is not None:
            await self.admit(request, text)
        await request.catalog.update_bucket(
            request.bucket_name,
            lambda bucket: _consistent(replace(bucket, settings=bucket.settings | {self.name: text})),
        )
        return request.reply(204 if self.name in ("policy", "tagging") else 200)

    async def delete(self, request: S3Request) -> Response:
        """Delete the document; succeeds even if there is none."""

        def update(bucket: Bucket) -> Bucket:
            return replace(bucket, settings={name: text for name, text in bucket.settings.items() if name != self.name})

        await request.catalog.update_bucket(request.bucket_name, update)
        return request.reply(204)


async def _admit_policy(request: S3Request, text: str) -> None:
    check_policy(text, request.bucket_name)
    named = denied_users(text)
    if named and (unknown := await unknown_users(request, named - request.backend.identities.directory.users.keys())):
        raise S3Error("MalformedPolicy", f"invalid policy: there is no user {min(unknown)}")


async def _admit_encryption(request: S3Request, _: str) -> None:
    sse.require_master_key(request.backend)


async def _admit_notifications(request: S3Request, text: str) -> None:
    await check_webhooks(request.catalog.client, text, request.bucket.project)


def _is_public(bucket: Bucket) -> bool:
    return "policy" in bucket.settings and is_public(bucket.settings["policy"])


def _consistent(bucket: Bucket) -> Bucket:
    if object_lock.SETTING in bucket.settings and bucket.versioning != "Enabled":
        raise S3Error("InvalidBucketState", "object lock needs versioning")
    if bucket.grants and acl.is_disabled(bucket):
        raise S3Error("InvalidBucketAclWithObjectOwnership", "make the bucket's ACL private before disabling ACLs")
    if (acl.blocks(bucket, "BlockPublicPolicy") or acl.blocks(bucket, "RestrictPublicBuckets")) and _is_public(bucket):
        raise S3Error("AccessDenied", f"a public policy conflicts with the public access block of {bucket.name}")
    return bucket


SETTINGS: Final = (
    BucketSetting("policy", "BucketPolicy", "NoSuchBucketPolicy", None, _admit_policy),
    BucketSetting("cors", "BucketCORS", "NoSuchCORSConfiguration", read_cors),
    BucketSetting("lifecycle", "LifecycleConfiguration", "NoSuchLifecycleConfiguration", check_lifecycle),
    BucketSetting("tagging", "BucketTagging", "NoSuchTagSet", lambda text: tags_in(read_xml(text, "Tagging"), 50)),
    BucketSetting(acl.BLOCK, "BucketPublicAccessBlock", "NoSuchPublicAccessBlockConfiguration", acl.read_block),
    BucketSetting(acl.OWNERSHIP, "BucketOwnershipControls", "OwnershipControlsNotFoundError", acl.read_ownership),
    BucketSetting(
        sse.SETTING,
        "EncryptionConfiguration",
        "ServerSideEncryptionConfigurationNotFoundError",
        sse.check_default,
        _admit_encryption,
    ),
    BucketSetting(
        notifications.SETTING, "BucketNotification", "", notifications.read_notifications, _admit_notifications
    ),
    BucketSetting(
        object_lock.SETTING,
        "BucketObjectLockConfiguration",
        "ObjectLockConfigurationNotFoundError",
        object_lock.read_default_retention,
    ),
)
_NEVER_SET: Final = {
    "website": "NoSuchWebsiteConfiguration",
    "replication": "ReplicationConfigurationNotFoundError",
}
_ALWAYS: Final = {
    "accelerate": ("AccelerateConfiguration", fields()),
    "logging": ("BucketLoggingStatus", fields()),
    "requestPayment": ("RequestPaymentConfiguration", fields(Payer="BucketOwner")),
}
FIXED: Final = (*_NEVER_SET, *_ALWAYS)
"""Subresources that cannot be configured, but that tools query on every bucket."""


async def get_fixed(request: S3Request) -> Response:
    """Report that one of the `FIXED` features is off."""
    name = next(name for name in FIXED if name in request.query)
    if name in _NEVER_SET:
        raise S3Error(_NEVER_SET[name], f"{request.bucket_name} has no S3 {name} configuration")
    return request.xml(*_ALWAYS[name])


async def get_policy_status(request: S3Request) -> Response:
    """Handle GetBucketPolicyStatus: report whether the bucket is public."""
    bucket = request.bucket
    by_acl = acl.is_public(bucket.grants) and not acl.blocks(bucket, "IgnorePublicAcls")
    return request.xml("PolicyStatus", fields(IsPublic=by_acl or _is_public(bucket)))
