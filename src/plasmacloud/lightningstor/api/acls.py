"""Handlers for the ACLs of buckets and objects, and the ACL headers of other requests."""

from msgspec.structs import replace

from plasmacloud.common.s3_protocol.documents import Xml, fields
from plasmacloud.lightningstor import records
from plasmacloud.lightningstor.api.authorization import authorize, is_world_readable, may
from plasmacloud.lightningstor.api.bodies import read_document
from plasmacloud.lightningstor.api.listings import person
from plasmacloud.lightningstor.api.object_headers import version_headers
from plasmacloud.lightningstor.api.object_reads import existing, requested_version
from plasmacloud.lightningstor.api.request import S3Request
from plasmacloud.lightningstor.errors import S3Error
from plasmacloud.lightningstor.http.exchange import Response
from plasmacloud.lightningstor.http.message_head import by_names
from plasmacloud.lightningstor.metadata.object_change import ObjectChange
from plasmacloud.lightningstor.records import Bucket, Grants, Version
from plasmacloud.lightningstor.rules import acl

_GRANTEE = '<Grantee xmlns:xsi="http://www.w3.org/2001/XMLSchema-instance" xsi:type="{}">{}</Grantee>'


async def get_acl(request: S3Request) -> Response:
    """Handle GetBucketAcl and GetObjectAcl."""
    bucket = request.bucket
    grants = (await requested_version(request)).grants if request.key else bucket.grants

    def render(name: str, permission: str) -> Xml:
        if name in acl.GROUPS:
            return Xml(_GRANTEE.format("Group", fields(URI=acl.GROUPS[name])) + fields(Permission=permission))
        return Xml(_GRANTEE.format("CanonicalUser", person(name or bucket.owner)) + fields(Permission=permission))

    listed = [render(*grant) for grant in (grants if grants and not acl.is_disabled(bucket) else acl.PRIVATE)]
    result = fields(Owner=person(bucket.owner), AccessControlList=fields(Grant=listed))
    return request.xml("AccessControlPolicy", result)


async def put_acl(request: S3Request) -> Response:
    """Handle PutBucketAcl and PutObjectAcl."""
    body, owner, version_id = await read_document(request), request.bucket.owner, request.query.get("versionId")
    grants = acl.from_document(body, owner) if body else acl.from_headers(request.headers, owner)
    await check_grants(request, request.bucket, grants)

    def update(bucket: Bucket) -> Bucket:
        acl.check_allowed(bucket, grants)
        return replace(bucket, grants=grants)

    async def decide(change: ObjectChange) -> Version:
        version = existing(change.bucket, await change.find(version_id), version_id)
        authorize(request, request.action, change.bucket, request.key, version)  # it may have been replaced meanwhile
        change.update(version, replace(version, grants=grants))
        return version

    if request.key:
        return request.reply(headers=version_headers(request.bucket, await request.change(request.key, decide)))
    await request.catalog.update_bucket(request.bucket_name, update)
    return request.reply()


async def with_grants(request: S3Request, draft: Version) -> Version:
    """Add the grants of an upload's headers to its draft. Opening an object to others needs `s3:PutObjectAcl`."""
    bucket = request.bucket
    if not _has_acl(*request.headers) or not (grants := acl.from_headers(request.headers, bucket.owner)):
        return draft
    permitted = may(request, "PutObjectAcl", bucket, request.key) or acl.allows(bucket, (), request.user, "PutObject")
    usable = permitted and not acl.is_disabled(bucket)
    if not usable and grants == acl.CANNED["public-read"] and is_world_readable(bucket, request.key):
        return draft  # the bucket policy already does what the ACL asks for
    if not permitted:
        authorize(request, "PutObjectAcl", bucket, request.key)
    await check_grants(request, bucket, grants)
    return replace(draft, grants=grants)


async def check_grants(request: S3Request, bucket: Bucket, grants: Grants) -> None:
    """Raise `S3Error` unless the bucket accepts these grants and all their users exist."""
    acl.check_allowed(bucket, grants)
    if unknown := await unknown_users(request, {name for name, _ in grants} - {acl.OWNER, *acl.GROUPS}):
        raise S3Error("InvalidArgument", f"there is no user {min(unknown)}")


async def unknown_users(request: S3Request, names: set[str]) -> set[str]:
    """Return those of the users who have no access key."""
    if not (names := names - {"root"}):
        return names
    keys = request.catalog.client.scan(records.ACCESS_KEYS, prefix=True, page=50)
    return names - {records.decode_access_key(kv.value).user async for kv in keys}


@by_names
def _has_acl(*names: str) -> bool:
    return any(name == "x-amz-acl" or name in acl.HEADERS for name in names)
