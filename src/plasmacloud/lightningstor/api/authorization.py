"""Request authorization by the access key's policies or IAM roles, and by the bucket policy."""

from typing import Final

from plasmacloud.common.authorization.records import DEFAULT_PROJECT
from plasmacloud.common.authorization.verifier import Caller
from plasmacloud.lightningstor.api.request import S3Request
from plasmacloud.lightningstor.errors import S3Error
from plasmacloud.lightningstor.records import AccessKey, Bucket, now_ms
from plasmacloud.lightningstor.rules.policies import ARN, HEADER_KEYS, QUERY_KEYS, evaluate
from plasmacloud.lightningstor.rules.values import iso_time

_WRITES: Final = ("PutObject", "DeleteObject", "AbortMultipartUpload")


def authorize(request: S3Request, action: str, bucket: Bucket | None, key: str) -> None:
    """Raise `S3Error` unless the caller may perform the action. ``bucket`` is None if it does not exist."""
    if not may(request, action, bucket, key):
        raise S3Error(
            "AccessDenied", f"{request.user or 'an anonymous user'} is not allowed s3:{action} on this resource"
        )


def may(request: S3Request, action: str, bucket: Bucket | None, key: str) -> bool:
    """Return whether the caller may perform the action. A bucket policy cannot stop the owner from changing it."""
    caller, name = request.caller, request.bucket_name if bucket is None else bucket.name
    if caller is not None and caller is request.backend.root:
        return True
    owner = request.user if bucket is None else bucket.owner
    texts = [] if caller is None else list(caller.policies.values())
    if bucket and "policy" in bucket.settings and not (action.endswith("BucketPolicy") and owner == request.user):
        texts.append(bucket.settings["policy"])
    resource = f"{ARN}{name}/{key}" if key else f"{ARN}{name}"
    effect = evaluate(texts, request.user, action, resource, lambda: _facts(request, owner))
    if caller is None or caller.iam_since_s is None:
        return effect == "Allow"
    project = DEFAULT_PROJECT if bucket is None else bucket.project
    return effect != "Deny" and _iam_allows(request, caller, action, project, name)


def _iam_allows(request: S3Request, caller: AccessKey, action: str, project: str, name: str) -> bool:
    identities = request.backend.identities
    user = identities.directory.users.get(caller.user)
    if user is None or user.created_s != caller.iam_since_s:
        return False
    kind = "s3.read" if action.startswith(("Get", "List")) else "s3.write" if action.startswith(_WRITES) else "s3.admin"
    return identities.decide(Caller(name=caller.user, token_id=caller.id), kind, project, name).allowed


def _facts(request: S3Request, owner: str) -> dict[str, str]:
    facts = {
        "aws:username": request.user or None,
        "aws:sourceip": request.http.stream.address.removeprefix("::ffff:") or None,
        "aws:securetransport": str(request.http.stream.secure).lower(),
        "aws:referer": request.headers.get("referer"),
        "aws:useragent": request.headers.get("user-agent"),
        "aws:currenttime": iso_time(now_ms()),
        "s3:resourceaccount": owner,
        **{f"s3:{name}": request.headers.get(name) for name in HEADER_KEYS},
        **{f"s3:{name.lower()}": request.query.get(name) for name in QUERY_KEYS},
    }
    return {name: value for name, value in facts.items() if value is not None}
