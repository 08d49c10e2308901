"""The routing table: each S3 operation's request pattern, policy action and handler."""

from collections.abc import Awaitable, Callable
from typing import Final, NamedTuple

from plasmacloud.lightningstor.api import (
    acls,
    bucket_settings,
    buckets,
    listings,
    multipart,
    object_reads,
    object_settings,
    object_writes,
    post_form,
    restores,
    sts,
)
from plasmacloud.lightningstor.api.request import S3Request
from plasmacloud.lightningstor.errors import not_implemented
from plasmacloud.lightningstor.http.exchange import Response
from plasmacloud.lightningstor.metadata import restoring
from plasmacloud.lightningstor.sites import roles


class S3Route(NamedTuple):
    """An operation's policy action and handler. If ``guarded`` is false, the handler does its own authorization."""

    action: str
    answer: Callable[[S3Request], Awaitable[Response]]
    guarded: bool = True


_SETTINGS: Final = bucket_settings.SETTINGS
_ROUTES: Final = {
    "GET /": S3Route("ListAllMyBuckets", buckets.list_buckets, guarded=False),
    "PUT /bucket": S3Route("CreateBucket", buckets.create_bucket, guarded=False),
    "HEAD /bucket": S3Route("ListBucket", buckets.head_bucket),
    "DELETE /bucket": S3Route("DeleteBucket", buckets.delete_bucket),
    "GET /bucket": S3Route("ListBucket", listings.list_objects),
    "GET /bucket?versions": S3Route("ListBucketVersions", listings.list_versions),
    "GET /bucket?uploads": S3Route("ListBucketMultipartUploads", listings.list_uploads),
    "POST /bucket": S3Route("PutObject", post_form.post_object, guarded=False),
    "POST /bucket?delete": S3Route("DeleteObject", object_writes.delete_objects, guarded=False),
    f"GET /bucket?{roles.SUBRESOURCE}": S3Route("ListBucket", buckets.get_site, guarded=False),
    f"PUT /bucket?{roles.SUBRESOURCE}": S3Route("PutObject", buckets.put_source_report, guarded=False),
    f"POST /bucket?{roles.SUBRESOURCE}": S3Route("PutObject", buckets.issue_fencing_token, guarded=False),
    "GET /bucket?location": S3Route("GetBucketLocation", buckets.get_location),
    "GET /bucket?versioning": S3Route("GetBucketVersioning", buckets.get_versioning),
    "PUT /bucket?versioning": S3Route("PutBucketVersioning", buckets.put_versioning),
    "GET /bucket?acl": S3Route("GetBucketAcl", acls.get_acl),
    "PUT /bucket?acl": S3Route("PutBucketAcl", acls.put_acl),
    "GET /bucket?policyStatus": S3Route("GetBucketPolicyStatus", bucket_settings.get_policy_status),
    **{f"GET /bucket?{name}": S3Route("ListBucket", bucket_settings.get_fixed) for name in bucket_settings.FIXED},
    **{f"GET /bucket?{each.name}": S3Route(f"Get{each.action}", each.get) for each in _SETTINGS},
    **{f"PUT /bucket?{each.name}": S3Route(f"Put{each.action}", each.put) for each in _SETTINGS},
    **{
        f"DELETE /bucket?{each.name}": S3Route(
            ("Delete" if each.name == "policy" else "Put") + each.action, each.delete
        )
        for each in _SETTINGS
        if each.name not in ("object-lock", "notification")
    },
    "GET /bucket/key": S3Route("GetObject", object_reads.get_object),
    "HEAD /bucket/key": S3Route("GetObject", object_reads.get_object),
    "PUT /bucket/key": S3Route("PutObject", object_writes.put_object),
    "DELETE /bucket/key": S3Route("DeleteObject", object_writes.delete_object),
    "GET /bucket/key?attributes": S3Route("GetObject", object_reads.get_attributes),
    "GET /bucket/key?acl": S3Route("GetObjectAcl", acls.get_acl),
    "PUT /bucket/key?acl": S3Route("PutObjectAcl", acls.put_acl),
    "GET /bucket/key?tagging": S3Route("GetObjectTagging", object_settings.get_tagging),
    "PUT /bucket/key?tagging": S3Route("PutObjectTagging", object_settings.put_tagging, guarded=False),
    "DELETE /bucket/key?tagging": S3Route("DeleteObjectTagging", object_settings.delete_tagging),
    "GET /bucket/key?retention": S3Route("GetObjectRetention", object_settings.get_retention),
    "PUT /bucket/key?retention": S3Route("PutObjectRetention", object_settings.put_retention, guarded=False),
    "GET /bucket/key?legal-hold": S3Route("GetObjectLegalHold", object_settings.get_legal_hold),
    "PUT /bucket/key?legal-hold": S3Route("PutObjectLegalHold", object_settings.put_legal_hold, guarded=False),
    "POST /bucket/key?uploads": S3Route("PutObject", multipart.create_upload),
    "PUT /bucket/key?uploadId": S3Route("PutObject", multipart.upload_part, guarded=False),
    "POST /bucket/key?uploadId": S3Route("PutObject", multipart.complete_upload, guarded=False),
    "DELETE /bucket/key?uploadId": S3Route("AbortMultipartUpload", multipart.abort_upload),
    "GET /bucket/key?uploadId": S3Route("ListMultipartUploadParts", multipart.list_parts),
    f"GET /bucket/key?{restoring.SUBRESOURCE}": S3Route("GetObject", restores.get_ciphertext, guarded=False),
    f"POST /bucket/key?{restoring.SUBRESOURCE}": S3Route("PutObject", restores.begin_restore, guarded=False),
    f"PUT /bucket/key?{restoring.SUBRESOURCE}": S3Route("PutObject", restores.restore_version, guarded=False),
}
SUBRESOURCES: Final = frozenset({name.partition("?")[2] for name in _ROUTES if "?" in name} | {"torrent"})
_PARAMETERS: Final = frozenset(
    {
        *("x-id", "versionId", "partNumber", "AWSAccessKeyId", "Signature", "Expires", "content-type", "content-md5"),
        *("prefix", "delimiter", "encoding-type", "marker", "max-keys", "list-type", "continuation-token", "metadata"),
        *("start-after", "fetch-owner", "key-marker", "version-id-marker", "upload-id-marker", "max-uploads"),
        *("max-buckets", "bucket-region", "KeyMarker", "UploadIdMarker", "withUpdatedAt"),
    }
)


def find_route(request: S3Request) -> S3Route:
    """Return the route for a request.

    An unknown parameter is rejected because it may name another operation: ``DELETE /bucket?something`` must not delete
    the bucket. Only object reads may carry extra parameters, as browsers add them.
    """
    method = request.http.method
    if method == "POST" and not request.bucket_name:
        return S3Route("AssumeRole", sts.answer, guarded=False)
    if request.key and method in ("GET", "HEAD"):
        names = [name for name in request.query if name in SUBRESOURCES]
    else:
        names = [name for name in request.query if name not in _PARAMETERS and not name.lower().startswith("x-amz-")]
    path = "/bucket/key" if request.key else "/bucket" if request.bucket_name else "/"
    asked = f"{method} {path}?{'&'.join(names)}" if names else f"{method} {path}"
    if asked not in _ROUTES:
        raise not_implemented(asked)
    route = _ROUTES[asked]
    if request.key and "versionId" in request.query and route.action.endswith(("Object", "Tagging", "Acl")):
        return route._replace(action=route.action.replace("Object", "ObjectVersion"))
    return route
