"""Bucket configuration documents, which are validated on PUT and returned verbatim."""

from collections.abc import Callable
from typing import Final, NamedTuple

from msgspec.structs import replace

from plasmacloud.base.files.text_file import decode_text
from plasmacloud.common.s3_protocol.documents import fields
from plasmacloud.lightningstor.api.bodies import read_document
from plasmacloud.lightningstor.api.request import S3Request
from plasmacloud.lightningstor.errors import S3Error
from plasmacloud.lightningstor.http.exchange import Response
from plasmacloud.lightningstor.records import Bucket
from plasmacloud.lightningstor.rules import object_lock
from plasmacloud.lightningstor.rules.cors import read_cors
from plasmacloud.lightningstor.rules.lifecycle import read_lifecycle
from plasmacloud.lightningstor.rules.policies import check_policy, is_public
from plasmacloud.lightningstor.rules.values import read_xml, tags_in

_BLOCK: Final = "publicAccessBlock"


class BucketSetting(NamedTuple):
    """One kind of bucket configuration.

    ``name`` is its subresource, ``action`` its policy action without Get or Put, and ``missing`` the error code when it
    is not set.
    """

    name: str
    action: str
    missing: str
    check: Callable[[str], object]

    async def get(self, request: S3Request) -> Response:
        """Return the document as it was stored."""
        if self.name not in request.bucket.settings:
            raise S3Error(self.missing, f"{request.bucket_name} has no {self.name} configuration")
        headers = {"Content-Type": "application/json" if self.name == "policy" else "application/xml"}
        if self.name == "lifecycle":  # S3's default, which Terraform waits to read back
            headers["x-amz-transition-default-minimum-object-size"] = "all_storage_classes_128K"
        return request.reply(200, headers, request.bucket.settings[self.name].encode())

    async def put(self, request: S3Request) -> Response:
        """Validate the document and replace the previous one."""
        text = decode_text(await read_document(request))
        self.check(text)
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


def _blocks_policies(text: str) -> bool:
    root = read_xml(text, "PublicAccessBlockConfiguration")
    return "true" in (root.findtext("BlockPublicPolicy"), root.findtext("RestrictPublicBuckets"))


def _is_public(bucket: Bucket) -> bool:
    return "policy" in bucket.settings and is_public(bucket.settings["policy"])


def _consistent(bucket: Bucket) -> Bucket:
    if object_lock.SETTING in bucket.settings and bucket.versioning != "Enabled":
        raise S3Error("InvalidBucketState", "object lock needs versioning")
    if _BLOCK in bucket.settings and _blocks_policies(bucket.settings[_BLOCK]) and _is_public(bucket):
        raise S3Error("AccessDenied", "a public bucket policy conflicts with the public access block")
    return bucket


SETTINGS: Final = (
    BucketSetting("policy", "BucketPolicy", "NoSuchBucketPolicy", lambda text: check_policy(text, of_bucket=True)),
    BucketSetting("cors", "BucketCORS", "NoSuchCORSConfiguration", read_cors),
    BucketSetting("lifecycle", "LifecycleConfiguration", "NoSuchLifecycleConfiguration", read_lifecycle),
    BucketSetting("tagging", "BucketTagging", "NoSuchTagSet", lambda text: tags_in(read_xml(text, "Tagging"), 50)),
    BucketSetting(_BLOCK, "BucketPublicAccessBlock", "NoSuchPublicAccessBlockConfiguration", _blocks_policies),
    BucketSetting(
        object_lock.SETTING,
        "BucketObjectLockConfiguration",
        "ObjectLockConfigurationNotFoundError",
        object_lock.read_default_retention,
    ),
)
_NEVER_SET: Final = {
    "website": "NoSuchWebsiteConfiguration",
    "encryption": "ServerSideEncryptionConfigurationNotFoundError",
    "replication": "ReplicationConfigurationNotFoundError",
}
_ALWAYS: Final = {
    "accelerate": ("AccelerateConfiguration", fields()),
    "logging": ("BucketLoggingStatus", fields()),
    "notification": ("NotificationConfiguration", fields()),
    "requestPayment": ("RequestPaymentConfiguration", fields(Payer="BucketOwner")),
    "ownershipControls": ("OwnershipControls", fields(Rule=fields(ObjectOwnership="BucketOwnerEnforced"))),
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
    return request.xml("PolicyStatus", fields(IsPublic=_is_public(request.bucket)))
