"""Access control lists. A grant acts like an Allow statement of the bucket policy, so any Deny overrides it.

Objects always belong to the bucket's owner, whose access comes from the policies of the access key.
"""

import functools
import re
from collections.abc import Mapping
from typing import Final

from plasmacloud.common.s3_protocol.documents import document, fields
from plasmacloud.lightningstor.errors import S3Error, not_implemented
from plasmacloud.lightningstor.records import Bucket, Grants
from plasmacloud.lightningstor.rules.values import malformed, read_xml

OWNER: Final = ""
EVERYONE: Final = "*"
SIGNED_IN: Final = "+"
GROUPS: Final = {
    EVERYONE: "http://acs.amazonaws.com/groups/global/AllUsers",
    SIGNED_IN: "http://acs.amazonaws.com/groups/global/AuthenticatedUsers",
}
BLOCK: Final = "publicAccessBlock"
OWNERSHIP: Final = "ownershipControls"
PRIVATE: Final = ((OWNER, "FULL_CONTROL"),)
CANNED: Final[Mapping[str, Grants]] = {
    "private": (),
    "bucket-owner-read": (),
    "bucket-owner-full-control": (),
    "public-read": ((EVERYONE, "READ"), *PRIVATE),
    "public-read-write": ((EVERYONE, "READ"), (EVERYONE, "WRITE"), *PRIVATE),
    "authenticated-read": ((SIGNED_IN, "READ"), *PRIVATE),
}
HEADERS: Final = {
    f"x-amz-grant-{permission.lower().replace('_', '-')}": permission
    for permission in ("READ", "WRITE", "READ_ACP", "WRITE_ACP", "FULL_CONTROL")
}
_ON_BUCKET: Final = {
    **dict.fromkeys(("ListBucket", "ListBucketVersions", "ListBucketMultipartUploads"), "READ"),
    **dict.fromkeys(("PutObject", "DeleteObject", "AbortMultipartUpload"), "WRITE"),
    "GetBucketAcl": "READ_ACP",
    "PutBucketAcl": "WRITE_ACP",
}
_ON_OBJECT: Final = {"GetObject": "READ", "GetObjectAcl": "READ_ACP", "PutObjectAcl": "WRITE_ACP"}
_GRANTEE: Final = re.compile(r'\s*(id|uri|emailaddress)\s*=\s*"?([^"]*?)"?\s*', re.IGNORECASE)
_MOST_GRANTS: Final = 100
_SWITCHES: Final = ("BlockPublicAcls", "IgnorePublicAcls", "BlockPublicPolicy", "RestrictPublicBuckets")


def settings_of_new_bucket(ownership: str | None = None) -> dict[str, str]:
    """Return the settings that a bucket begins with. As in S3, public access is blocked and ACLs are disabled."""
    rule = fields(Rule=fields(ObjectOwnership=ownership or "BucketOwnerEnforced"))
    controls = document("OwnershipControls", rule).decode()
    read_ownership(controls)
    block = document("PublicAccessBlockConfiguration", fields(**dict.fromkeys(_SWITCHES, True))).decode()
    return {OWNERSHIP: controls, BLOCK: block}


def allows(bucket: Bucket, object_grants: Grants, user: str, action: str) -> bool:
    """Return whether a grant of the bucket or of the object permits the action. An empty ``user`` is anonymous."""
    if action in _ON_BUCKET:
        grants, needed = bucket.grants, _ON_BUCKET[action]
    else:
        grants, needed = object_grants, _ON_OBJECT.get(action.replace("Version", ""), "")
    if not grants or not needed or is_disabled(bucket):
        return False
    names = {user} if user else set()
    if not blocks(bucket, "IgnorePublicAcls"):
        names |= {EVERYONE, SIGNED_IN} if user else {EVERYONE}
    return any(name in names and permission in (needed, "FULL_CONTROL") for name, permission in grants)


def is_public(grants: Grants) -> bool:
    return any(name in GROUPS for name, _ in grants)


def check_allowed(bucket: Bucket, grants: Grants) -> None:
    """Raise `S3Error` if the bucket's settings forbid these grants."""
    if grants and is_disabled(bucket):
        raise S3Error("AccessControlListNotSupported", "ACLs are disabled for this bucket by its ownership controls")
    if is_public(grants) and blocks(bucket, "BlockPublicAcls"):
        raise S3Error("AccessDenied", "the bucket's public access block forbids public ACLs")


def blocks(bucket: Bucket, switch: str) -> bool:
    """Return whether a switch of the bucket's public access block is on."""
    return BLOCK in bucket.settings and switch in read_block(bucket.settings[BLOCK])


def is_disabled(bucket: Bucket) -> bool:
    return OWNERSHIP in bucket.settings and read_ownership(bucket.settings[OWNERSHIP]) == "BucketOwnerEnforced"


@functools.lru_cache(maxsize=256)
def read_block(text: str) -> set[str]:
    """Parse a public access block, and return the switches that are on."""
    return {each.tag for each in read_xml(text, "PublicAccessBlockConfiguration") if each.text == "true"}


@functools.lru_cache(maxsize=256)
def read_ownership(text: str) -> str:
    """Parse and validate ownership controls."""
    ownership = read_xml(text, "OwnershipControls").findtext("Rule/ObjectOwnership", "")
    if ownership == "ObjectWriter":
        raise not_implemented("ObjectWriter; objects belong to the bucket's owner, as with BucketOwnerPreferred")
    if ownership not in ("BucketOwnerEnforced", "BucketOwnerPreferred"):
        raise malformed("ObjectOwnership must be BucketOwnerEnforced or BucketOwnerPreferred")
    return ownership


def from_headers(headers: Mapping[str, str], owner: str) -> Grants:
    """Return the grants that a canned ACL or the grant headers ask for."""
    canned, given = headers.get("x-amz-acl") or "private", [name for name in HEADERS if name in headers]
    if given and headers.get("x-amz-acl"):
        raise S3Error("InvalidRequest", "a canned ACL cannot be combined with grant headers")
    if canned not in CANNED:
        raise S3Error("InvalidArgument", f"the canned ACL must be one of {', '.join(CANNED)}")
    grants = []
    for name in given:
        for text in headers[name].split(","):
            if (found := _GRANTEE.fullmatch(text)) is None:
                raise S3Error("InvalidArgument", f'{name} must list grantees as id="USER" or uri="GROUP"')
            grants.append((_grantee(found[1].lower(), found[2], owner), HEADERS[name]))
    return _normalized(grants) if given else CANNED[canned]


def from_document(body: bytes, owner: str) -> Grants:
    """Return the grants of an AccessControlPolicy."""
    grants = []
    for grant in read_xml(body, "AccessControlPolicy").iter("Grant"):
        kind = next((kind for kind in ("ID", "URI", "EmailAddress") if grant.findtext(f"Grantee/{kind}")), None)
        if kind is None or (permission := grant.findtext("Permission", "")) not in HEADERS.values():
            raise S3Error("MalformedACLError", "each Grant needs a Grantee and a valid Permission")
        grants.append((_grantee(kind.lower(), grant.findtext(f"Grantee/{kind}", ""), owner), permission))
    return _normalized(grants)


def _grantee(kind: str, name: str, owner: str) -> str:
    if kind == "emailaddress":
        raise S3Error("UnresolvableGrantByEmailAddress", "users have no e-mail address; name the user as the ID")
    if kind == "uri":
        if name not in GROUPS.values():
            raise not_implemented(f"the group {name}")
        return next(group for group, uri in GROUPS.items() if uri == name)
    if name in (OWNER, *GROUPS):
        raise S3Error("InvalidArgument", "a grantee's ID must be a user name")
    return OWNER if name == owner else name


def _normalized(grants: list[tuple[str, str]]) -> Grants:
    if len(grants) > _MOST_GRANTS:
        raise S3Error("MalformedACLError", f"an ACL may have at most {_MOST_GRANTS} grants")
    return () if tuple(grants) == PRIVATE else tuple(grants)
