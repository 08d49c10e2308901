"""Each S3 request is refused to a user who lacks only one of its permissions. The handlers run without a store."""

import asyncio
import json
import math
import re
import time
from unittest import mock

import msgspec
import pytest
from msgspec.structs import replace
from realm import Installation

from plasmacloud.common.s3_protocol.access_keys import AccessKey
from plasmacloud.identity import records as iam
from plasmacloud.identity import secret_tokens
from plasmacloud.lightningstor import records
from plasmacloud.lightningstor.api import admission, post_form, routes
from plasmacloud.lightningstor.api.authorization import may, project_for_new
from plasmacloud.lightningstor.api.object_writes import bypasses_governance
from plasmacloud.lightningstor.api.request import S3Request
from plasmacloud.lightningstor.errors import S3Error
from plasmacloud.lightningstor.metadata.catalog import Records
from plasmacloud.lightningstor.records import Bucket, Version
from plasmacloud.lightningstor.rules.values import iso_time

BUCKET = Bucket(name="bucket", owner="ann", created_ms=1)
IAM_KEY = AccessKey(id="key", secret="", user="ann", policies={}, iam_since_s=0.0)
PUBLIC = {"x-amz-acl": "public-read"}
BODIES = {
    "PUT /bucket/key?tagging": "<Tagging><TagSet/></Tagging>",
    "PUT /bucket/key?retention": "<Retention/>",
    "PUT /bucket/key?legal-hold": "<LegalHold/>",
    "POST /bucket?delete": "<Delete><Object><Key>a</Key></Object></Delete>",
}
TESTED_SEPARATELY = r"GET /|POST /bucket(\?delete)?|.*\?plasma-restore"


def key_without(*actions, **condition):
    denial = {"Effect": "Deny", "Action": [f"s3:{it}" for it in actions], "Resource": "*", **condition}
    statements = [{"Effect": "Allow", "Action": "s3:*", "Resource": "*"}, denial]
    return AccessKey(id="key", secret="", user="ann", policies={"p": json.dumps({"Statement": statements})})


def request_by(caller, line, headers=(), realm=None):
    """Return a request that has been authenticated, for a bucket and an object that exist."""
    method, target = line.split()
    body = BODIES.get(line, "").encode()
    http = mock.Mock(method=method, target=target, headers=dict(headers), length=len(body))
    http.headers["content-length"] = str(len(body))
    http.stream.ended_s = math.inf
    backend = mock.Mock(domains=(), catalog=mock.AsyncMock(), secret=b"s", identities=realm and realm.verifier)
    backend.catalog.read.return_value = Records(1, {records.BUCKETS + b"source": msgspec.json.encode(BUCKET)}, {})
    request = S3Request(http, backend, "id")
    request.read_target()
    request.caller, request.found_bucket, request.head, request.early_body = caller, BUCKET, Version(etag="e"), body
    return request


def respond(request):
    async def admit_and_answer():
        return await (await admission._judge(request, None, None)).answer(request)

    return asyncio.run(admit_and_answer()).body.decode()


def assert_lacks(action, request):
    with pytest.raises(S3Error, match=f"is not allowed s3:{action} "):
        respond(request)


def test_every_route_needs_its_action():
    for line, route in routes._ROUTES.items():
        if not re.fullmatch(TESTED_SEPARATELY, line):
            alternatives = ["PutObject"] if line.endswith("plasma-site") else []
            target = line + "=1&partNumber=1" if line == "PUT /bucket/key?uploadId" else line
            assert_lacks(route.action, request_by(key_without(route.action, *alternatives), target))


@pytest.mark.parametrize(
    ("line", "headers", "action"),
    [
        ("PUT /bucket", PUBLIC, "PutBucketAcl"),
        ("PUT /bucket/key", PUBLIC, "PutObjectAcl"),
        ("POST /bucket/key?uploads", PUBLIC, "PutObjectAcl"),
        ("PUT /bucket/key", {"x-amz-tagging": "a=b"}, "PutObjectTagging"),
        ("PUT /bucket/key", {"x-amz-object-lock-mode": "GOVERNANCE"}, "PutObjectRetention"),
        ("PUT /bucket/key", {"x-amz-object-lock-legal-hold": "ON"}, "PutObjectLegalHold"),
        ("PUT /bucket/key", {"x-amz-copy-source": "source/a"}, "GetObject"),
        ("PUT /bucket/key", {"x-amz-copy-source": "source/a?versionId=null"}, "GetObjectVersion"),
        ("DELETE /bucket/key?versionId=null", {}, "DeleteObjectVersion"),
    ],
)
def test_an_option_of_a_request_needs_its_own_permission(line, headers, action):
    assert_lacks(action, request_by(key_without(action), line, headers))


def test_only_a_user_who_may_list_learns_that_an_object_is_missing():
    for denied, code in ((["GetObject"], "NoSuchKey"), (["GetObject", "ListBucket"], "AccessDenied")):
        request = request_by(key_without(*denied), "GET /bucket/key")
        request.head = None
        with pytest.raises(S3Error) as raised:
            respond(request)
        assert raised.value.code == code


def test_a_batch_delete_is_refused_per_key_and_as_a_whole_to_an_anonymous_user():
    assert "is not allowed s3:DeleteObject " in respond(request_by(key_without("DeleteObject"), "POST /bucket?delete"))
    assert_lacks("DeleteObject", request_by(None, "POST /bucket?delete"))


def test_an_unsigned_form_upload_to_a_private_bucket_is_refused(monkeypatch):
    monkeypatch.setattr(post_form, "_read_fields", mock.AsyncMock(return_value=({"key": "a"}, None)))
    assert_lacks("PutObject", request_by(None, "POST /bucket", {"content-type": "multipart/form-data"}))


@pytest.mark.parametrize("method", ["GET", "POST", "PUT"])
def test_restoring_a_version_needs_the_backup_key(method):
    with pytest.raises(S3Error, match="only plasma backup"):
        respond(request_by(key_without("GetObject"), f"{method} /bucket/key?plasma-restore"))


@pytest.mark.parametrize(("denied", "bypasses"), [("GetObject", True), ("BypassGovernanceRetention", False)])
def test_bypassing_governance_retention_needs_its_permission(denied, bypasses):
    request = request_by(key_without(denied), "DELETE /bucket/key", {"x-amz-bypass-governance-retention": "true"})
    assert bypasses_governance(request, "key") == bypasses


@pytest.mark.parametrize(
    ("line", "action"),
    [
        ("PUT /bucket/key?acl", "PutObjectAcl"),
        ("PUT /bucket/key?tagging", "PutObjectTagging"),
        ("DELETE /bucket/key?tagging", "DeleteObjectTagging"),
    ],
)
def test_a_change_is_authorized_again_if_the_object_was_replaced_after_admission(line, action):
    change = mock.Mock(bucket=BUCKET, find=mock.AsyncMock(return_value=Version(tags={"class": "secret"})))
    caller = key_without(action, Condition={"StringEquals": {"s3:ExistingObjectTag/class": "secret"}})
    request = request_by(caller, line, {"x-amz-acl": "private"})
    request.change = lambda _key, decide: decide(change)
    assert_lacks(action, request)
    change.update.assert_not_called()


@pytest.fixture
def realm():
    """ann is an operator of shop and an admin of blog."""
    realm = Installation()
    realm.write({iam.PROJECTS + name: iam.Project(name=name) for name in ("shop", "blog", "rival")})
    realm.give("ann", "blog", iam.Role.ADMIN)
    return realm


def test_a_user_of_two_projects_lists_the_buckets_of_both_and_not_of_a_third(realm):
    request = request_by(IAM_KEY, "GET /", realm=realm)
    request.catalog.buckets.return_value = [replace(BUCKET, name=it, project=it) for it in ("blog", "rival", "shop")]
    assert re.findall(r"<Name>(\w+)", respond(request)) == ["blog", "shop"]


def test_a_new_bucket_belongs_to_a_project_in_which_the_user_may_create_it(realm):
    assert project_for_new(request_by(IAM_KEY, "PUT /files", realm=realm), "files") == "blog"


def test_the_admin_of_a_project_cannot_report_on_the_replication_of_its_primary_bucket(realm):
    request = request_by(IAM_KEY, "PUT /bucket?plasma-site", realm=realm)
    request.found_bucket = replace(BUCKET, project="blog")
    request.catalog.client.get.return_value.first = None
    with pytest.raises(S3Error, match="may report only to a standby"):
        respond(request)


def test_temporary_credentials_expire_with_the_api_token_that_requested_them(realm):
    realm.now_s = time.time()
    token, expires_s = secret_tokens.make_token(secret_tokens.API), int(realm.now_s) + 60
    record = iam.ApiToken(id=token.id, user="ann", digest=token.digest, expires_s=expires_s)
    realm.write({iam.API_TOKENS + token.id: record})
    request = request_by(None, f"POST /?Action=AssumeRoleWithWebIdentity&WebIdentityToken={token}", realm=realm)
    assert f"<Expiration>{iso_time(expires_s * 1000)}<" in respond(request)


@pytest.mark.parametrize(
    "user",
    [None, iam.User(name="ann", epoch="e1", disabled=True), iam.User(name="ann", epoch="e2", created_s=5.0)],
    ids=["deleted", "disabled", "created again"],
)
def test_a_key_loses_its_roles_with_its_iam_user(realm, user):
    request, bucket = request_by(IAM_KEY, "GET /bucket/key", realm=realm), replace(BUCKET, project="blog")
    assert may(request, "GetObject", bucket, "key")
    realm.write({iam.USERS + "ann": user})
    assert not may(request, "GetObject", bucket, "key")


@pytest.mark.parametrize("holder", ["key", "bucket", "session"])
def test_a_policy_can_restrict_an_iam_role_but_cannot_extend_it(realm, holder):
    scope = {"Resource": "*"} | ({"Principal": "*"} if holder == "bucket" else {})
    statements = [{"Effect": "Allow", "Action": "s3:*"}, {"Effect": "Deny", "Action": "s3:DeleteObject"}]
    policy = json.dumps({"Statement": [statement | scope for statement in statements]})
    caller = replace(IAM_KEY, policies={"p": policy} if holder == "key" else {})
    bucket = replace(BUCKET, project="blog", settings={"policy": policy} if holder == "bucket" else {})
    request = request_by(caller, "GET /bucket/key", realm=realm)
    request.session = mock.Mock(policy=policy) if holder == "session" else None
    assert may(request, "GetObject", bucket, "key")
    assert not may(request, "DeleteObject", bucket, "key")
    assert not may(request, "GetObject", replace(bucket, project="rival"), "key")
