"""Request authorization by the access key's policies or IAM roles, and by the bucket's policy and ACLs."""

import functools
from typing import Final
from urllib.parse import parse_qsl

from plasmacloud.common.s3_protocol.access_keys import AccessKey
from plasmacloud.identity.records import DEFAULT_PROJECT, EVERYWHERE
from plasmacloud.identity.verifier import Caller
from plasmacloud.lightningstor.api.request import S3Request
from plasmacloud.lightningstor.encryption import BY_CUSTOMER, BY_SERVER
from plasmacloud.lightningstor.errors import S3Error
from plasmacloud.lightningstor.records import Bucket, Version, now_ms
from plasmacloud.lightningstor.rules import acl, object_lock
from plasmacloud.lightningstor.rules.actions import Permission, permission_of
from plasmacloud.lightningstor.rules.bucket_projects import choose_project
from plasmacloud.lightningstor.rules.policies import ARN, HEADER_KEYS, QUERY_KEYS, Facts, evaluate, principal_arn
from plasmacloud.lightningstor.rules.values import DAY_MS, iso_time, read_time

_LOCK: Final = "object-lock-"


def authorize(request: S3Request, action: str, bucket: Bucket | None, key: str, version: Version | None = None) -> None:
    """Raise `S3Error` unless the caller may perform the action; see `may`."""
    if not may(request, action, bucket, key, version):
        raise S3Error(
            "AccessDenied", f"{request.user or 'an anonymous user'} is not allowed s3:{action} on this resource"
        )


def may(request: S3Request, action: str, bucket: Bucket | None, key: str, version: Version | None = None) -> bool:
    """Return whether the caller may perform the action. A bucket policy cannot stop the owner from changing it.

    ``bucket`` is None if it does not exist. ``version`` is the existing version that the action is about.
    """
    caller, session, name = request.caller, request.session, request.bucket_name if bucket is None else bucket.name
    is_root, restricted = (
        caller is not None and (request.by_root or caller.for_backup),
        session is not None and bool(session.policy),
    )
    if is_root and not restricted:
        return True
    owner, resource = request.user if bucket is None else bucket.owner, f"{ARN}{name}/{key}" if key else f"{ARN}{name}"
    facts = functools.partial(_facts, request, owner, version)
    if (
        session is not None
        and restricted
        and evaluate([session.policy], request.user, action, resource, facts) != "Allow"
    ):
        return False
    if is_root:
        return True
    texts = [] if caller is None else list(caller.policies.values())
    if bucket and "policy" in bucket.settings and not (action.endswith("BucketPolicy") and owner == request.user):
        texts.append(bucket.settings["policy"])
    effect = evaluate(texts, request.user, action, resource, facts)
    if caller is not None and caller.iam_since_s is not None:
        project = project_for_new(request, name) if bucket is None else bucket.project
        if project is None and action == "CreateBucket":
            return False
        return effect != "Deny" and _iam_allows(request, caller, action, project or DEFAULT_PROJECT, name)
    if effect or bucket is None:
        return effect == "Allow"
    return acl.allows(bucket, () if version is None else version.grants, request.user, action)


def project_for_new(request: S3Request, name: str) -> str | None:
    """Return the project of a bucket that the caller creates, or None if they have none or the name must tell."""
    caller = request.caller
    if caller is None or caller.iam_since_s is None:
        return DEFAULT_PROJECT
    known = {DEFAULT_PROJECT, *request.backend.identities.directory.projects}
    allowed = [project for project in known if _iam_allows(request, caller, "CreateBucket", project, name)]
    return choose_project(request.backend.identities.directory, caller.user, name, allowed)


def is_tenant(request: S3Request) -> bool:
    """Return whether the caller has neither a key that an operator created, nor an IAM role for all projects."""
    if (caller := request.caller) is None:
        return True
    return caller.iam_since_s is not None and not _iam_allows(request, caller, "PutObject", EVERYWHERE, "")


def is_world_readable(bucket: Bucket, key: str) -> bool:
    """Return whether the bucket policy lets anonymous users read an object."""
    texts = [bucket.settings["policy"]] if "policy" in bucket.settings else []
    return evaluate(texts, "", "GetObject", f"{ARN}{bucket.name}/{key}", dict) == "Allow"


def as_upload_headers(draft: Version) -> dict[str, str]:
    """Return the headers that an upload was created with, as far as policies see them. Its parts are judged by them."""
    kind = {BY_SERVER: "", BY_CUSTOMER: "-customer-algorithm"}.get(draft.sealed_key[:1])
    headers = {} if kind is None else {f"x-amz-server-side-encryption{kind}": "AES256"}
    if draft.grants in (canned := {grants: name for name, grants in acl.CANNED.items() if grants}):
        headers["x-amz-acl"] = canned[draft.grants]
    return headers | {name: value for name, value in draft.headers.items() if name == "x-amz-storage-class"}


def _iam_allows(request: S3Request, caller: AccessKey, action: str, project: str, name: str) -> bool:
    identities = request.backend.identities
    user = identities.directory.users.get(caller.user)
    if user is None or user.created_s != caller.iam_since_s:
        return False
    permission = Permission.WRITE if _is_harmless(request, action) else permission_of(action)
    return identities.decide(Caller(name=caller.user, token_id=caller.id), permission.value, project, name).allowed


def _is_harmless(request: S3Request, action: str) -> bool:
    """Return whether this use of an admin's action shares nothing, lifts nothing, and can be undone by an admin.

    Writers may use it then, because ordinary clients send ``private``, and backup tools extend retentions.
    """
    headers = request.headers | request.implied
    match action:
        case "PutObjectAcl" | "PutObjectVersionAcl":
            has_document = request.http.length != 0 and "acl" in request.query  # A chunked body has no length.
            return acl.CANNED.get(headers.get("x-amz-acl", "")) == () and not has_document
        case "PutObjectLegalHold":
            return "legal-hold" not in request.query and headers.get(f"x-amz-{_LOCK}legal-hold") == "OFF"
        case "PutObjectRetention":  # Shortening a retention also needs BypassGovernanceRetention.
            until = headers.get(f"x-amz-{_LOCK}retain-until-date")
            if not until or headers.get(f"x-amz-{_LOCK}mode") != "COMPLIANCE":
                return True
            return read_time(until, "the retain-until date") <= now_ms() + object_lock.compliance_ms(request.bucket)
    return False


def _facts(request: S3Request, owner: str, version: Version | None) -> Facts:
    headers, client, user, at_ms = request.headers | request.implied, request.client, request.user, now_ms()
    tags = dict(parse_qsl(headers.get("x-amz-tagging", ""), keep_blank_values=True))
    until = headers.get(f"x-amz-{_LOCK}retain-until-date")
    facts: dict[str, str | list[str] | None] = {
        "aws:username": user or None,
        "aws:userid": user or None,
        "aws:principalarn": principal_arn(user) if user else None,
        "aws:principaltype": "Anonymous" if not user else "User" if request.session is None else "AssumedRole",
        "aws:sourceip": client.address or None,
        "aws:securetransport": str(client.secure).lower(),
        "aws:referer": headers.get("referer"),
        "aws:useragent": headers.get("user-agent"),
        "aws:currenttime": iso_time(at_ms),
        "aws:epochtime": str(at_ms // 1000),
        "s3:resourceaccount": owner,
        "s3:requestobjecttagkeys": list(tags) or None,
        f"s3:{_LOCK}remaining-retention-days": until and str(-((at_ms - read_time(until, "a date")) // DAY_MS)),
        **{
            f"s3:{_LOCK}{name}": headers.get(f"x-amz-{_LOCK}{name}")
            for name in ("mode", "retain-until-date", "legal-hold")
        },
        **{f"s3:{name}": headers.get(name) for name in HEADER_KEYS},
        **{f"s3:{name.lower()}": request.query.get(name) for name in QUERY_KEYS},
        **{f"s3:requestobjecttag/{name}": value for name, value in tags.items()},
        **{f"s3:existingobjecttag/{name}": value for name, value in (version.tags if version else {}).items()},
        **(_signature_facts(request) if user else {}),
    }
    return {name: value for name, value in facts.items() if value is not None}


def _signature_facts(request: S3Request) -> dict[str, str]:
    in_query = "X-Amz-Signature" in request.query or "Signature" in request.query
    kind = "REST-HEADER" if "authorization" in request.http.headers else "REST-QUERY-STRING" if in_query else "POST"
    is_current = request.signed is not None or "x-amz-signature" in request.headers
    facts = {"s3:authtype": kind, "s3:signatureversion": "AWS4-HMAC-SHA256" if is_current else "AWS"}
    if request.signed is not None and in_query:
        facts["s3:signatureage"] = str(now_ms() - read_time(request.signed[0].timestamp, "X-Amz-Date"))
    return facts
