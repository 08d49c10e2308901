"""Handlers for buckets and their versioning."""

import secrets
from typing import Final

import msgspec
from msgspec.structs import replace

from plasmacloud.common.s3_protocol.documents import Xml, document, escape, fields
from plasmacloud.identity.records import DEFAULT_PROJECT
from plasmacloud.lightningstor.api.acls import check_grants
from plasmacloud.lightningstor.api.authorization import authorize, is_tenant, may, project_for_new
from plasmacloud.lightningstor.api.bodies import read_document
from plasmacloud.lightningstor.api.listings import person
from plasmacloud.lightningstor.api.request import S3Request
from plasmacloud.lightningstor.errors import S3Error, not_implemented
from plasmacloud.lightningstor.http.exchange import Response
from plasmacloud.lightningstor.records import Bucket, SiteRole, fencing_key, now_ms, receipt_key
from plasmacloud.lightningstor.rules import acl, object_lock
from plasmacloud.lightningstor.rules.values import integer, iso_time, malformed, read_xml, tags_in
from plasmacloud.lightningstor.sites.precedence import FENCED
from plasmacloud.lightningstor.sites.roles import SUBRESOURCE, PeerState, SourceReport, accepts
from plasmacloud.lightningstor.sites.status import Receipt, read_receipt

_MOST_SOURCES: Final = 256


async def list_buckets(request: S3Request) -> Response:
    """Handle ListBuckets. Bucket policies and ACLs are ignored, so that nobody can add to another user's list."""
    if request.caller is None:
        raise S3Error("AccessDenied", "this is LightningStor's S3 API; listing buckets needs a signed request")
    prefix, after = request.query.get("prefix", ""), request.query.get("continuation-token", "")
    most = integer(request.query.get("max-buckets", "10000"), "max-buckets", 1, 10_000)
    found = [
        bucket
        for bucket in await request.catalog.buckets()
        if bucket.name.startswith(prefix) and bucket.name > after
        if any(
            may(request, action, replace(bucket, settings={}, grants=()), "")
            for action in ("ListAllMyBuckets", "ListBucket")
        )
    ]
    listed = fields(Bucket=[fields(Name=each.name, CreationDate=iso_time(each.created_ms)) for each in found[:most]])
    token = found[most - 1].name if len(found) > most else None
    result = fields(Owner=person(request.user), Buckets=listed, ContinuationToken=token)
    return request.xml("ListAllMyBucketsResult", result)


async def create_bucket(request: S3Request) -> Response:
    """Handle CreateBucket. There is only one region, so the requested one is ignored."""
    authorize(request, "CreateBucket", None, "")
    settings, versioning = {}, ""
    if (body := await read_document(request)) and (tags := tags_in(read_xml(body, "CreateBucketConfiguration"), 50)):
        listed = fields(Tag=[fields(Key=key, Value=value) for key, value in tags.items()])
        settings["tagging"] = document("Tagging", fields(TagSet=listed)).decode()
    if request.headers.get("x-amz-bucket-object-lock-enabled", "").lower() == "true":
        settings[object_lock.SETTING], versioning = object_lock.WITHOUT_DEFAULT, "Enabled"
    name, found = request.bucket_name, request.found_bucket
    grants = acl.from_headers(request.headers, request.user)
    if found is not None and (found.owner, found.grants) == (request.user, grants) and not settings:
        return request.reply(headers={"Location": f"/{name}"})  # as in us-east-1: succeed without changes
    settings |= acl.settings_of_new_bucket(request.headers.get("x-amz-object-ownership"))
    new = Bucket(
        name=name,
        owner=request.user,
        project=project_for_new(request, name) or DEFAULT_PROJECT,
        created_ms=now_ms(),
        settings=settings,
        versioning=versioning,
        grants=grants,
    )
    if grants:
        authorize(request, "PutBucketAcl", None, "")
        if acl.is_disabled(new):
            raise S3Error("InvalidBucketAclWithObjectOwnership", "ACLs need the object ownership BucketOwnerPreferred")
        if acl.is_public(grants):
            raise S3Error("InvalidBucketAclWithBlockPublicAccessError", "a new bucket blocks public access")
        await check_grants(request, new, grants)
    await request.backend.quotas.admit_bucket(new.project)
    await request.catalog.create_bucket(new)
    return request.reply(headers={"Location": f"/{name}"})


async def head_bucket(request: S3Request) -> Response:
    """Handle HeadBucket. Admission has already checked that the bucket exists."""
    return request.reply(headers={"x-amz-bucket-region": request.backend.region})


async def delete_bucket(request: S3Request) -> Response:
    """Handle DeleteBucket. The bucket must be empty."""
    await request.catalog.delete_bucket(request.bucket_name)
    return request.reply(204)


async def get_site(request: S3Request) -> Response:
    """Tell the site that replicates to this bucket about its role. That site's key may be allowed only to write."""
    bucket, remote = request.bucket, request.bucket.remote
    if not may(request, "PutObject", bucket, request.query.get("prefix", "") + ".plasma-site"):
        authorize(request, "ListBucket", bucket, "")
    deletes = remote is not None and remote.deletes
    state = PeerState(bucket.site, remote is not None, deletes, bucket.quota_bytes, bucket.quota_objects)
    return request.reply(200, {"Content-Type": "application/json"}, msgspec.json.encode(state))


async def issue_fencing_token(request: S3Request) -> Response:
    """Give a source a new fencing token, which revokes its last one. A source whose token is dropped asks again."""
    bucket, client, source = request.bucket, request.catalog.client, request.query[SUBRESOURCE][:32]
    authorize(request, "PutObject", bucket, request.query.get("prefix", "") + ".plasma-site")
    if (await client.get(fencing_key(bucket.name), prefix=True, count_only=True)).count > _MOST_SOURCES:
        await client.delete(fencing_key(bucket.name), prefix=True)
    await client.put(fencing_key(bucket.name, source), token := secrets.token_hex(8).encode())
    return request.reply(body=token)


async def put_source_report(request: S3Request) -> Response:
    """Record how current this bucket is. Operators rely on that, so only one user may report, and no mere tenant."""
    bucket, client = request.bucket, request.catalog.client
    authorize(request, "PutObject", bucket, ".plasma-site")
    last = await read_receipt(client, bucket)
    if request.caller is None or (last is None and bucket.site.role is SiteRole.PRIMARY and is_tenant(request)):
        raise S3Error("AccessDenied", f"a project's user may report only to a standby; demote {bucket.name} first")
    if last is not None and last.user not in ("", request.user):
        command = f"plasma s3 bucket replicate {bucket.name} --stop"
        raise S3Error("AccessDenied", f"another user reports to {bucket.name}; to forget it, run `{command}` there")
    try:
        report = msgspec.json.decode(await read_document(request), type=SourceReport)
    except ValueError:
        raise S3Error("InvalidArgument", "the replication report is invalid") from None
    if not accepts(bucket.site, report.mode, report.promotion):
        raise S3Error(FENCED, f"{bucket.name} is {bucket.site.role} and accepts no reports from this source")
    if not report.stopped:
        receipt = Receipt(bucket.created_ms, min(report.complete_ms, now_ms()), report.refused, request.user)
        receipt = replace(receipt, keeps_deleted=report.keeps_deleted)
        await client.put(receipt_key(bucket.name), msgspec.json.encode(receipt))
    elif bucket.site.role is SiteRole.PRIMARY:  # A standby still has to say how old it is.
        await client.delete(receipt_key(bucket.name))
    return request.reply()


async def get_location(request: S3Request) -> Response:
    """Handle GetBucketLocation. As in S3, us-east-1 is reported as an empty string."""
    return request.xml("LocationConstraint", Xml(escape(request.backend.region.replace("us-east-1", ""))))


async def get_versioning(request: S3Request) -> Response:
    """Handle GetBucketVersioning. Status is omitted if versioning was never configured."""
    return request.xml("VersioningConfiguration", fields(Status=request.bucket.versioning or None))


async def put_versioning(request: S3Request) -> Response:
    """Handle PutBucketVersioning. It applies to the next write on every server."""
    root = read_xml(await read_document(request), "VersioningConfiguration")
    status = root.findtext("Status", "")
    if root.findtext("MfaDelete") == "Enabled":
        raise not_implemented("MfaDelete")
    if status not in ("Enabled", "Suspended"):
        raise malformed("Status must be Enabled or Suspended")

    def update(bucket: Bucket) -> Bucket:
        if status != "Enabled" and object_lock.SETTING in bucket.settings:
            raise S3Error("InvalidBucketState", "versioning cannot be suspended on a bucket with object lock")
        return replace(bucket, versioning=status)

    await request.catalog.update_bucket(request.bucket_name, update)
    return request.reply()
