"""Protections of S3 take effect or are refused, and nothing is shared until somebody decides so."""

import contextlib
import json

import pytest
from memory_objects import ROOT, Objects, enable_versioning, signed
from msgspec.structs import replace

from plasmacloud.base.errors import ConfigError
from plasmacloud.identity import records as iam
from plasmacloud.lightningstor.api import routes
from plasmacloud.lightningstor.errors import S3Error
from plasmacloud.lightningstor.records import WEBHOOKS, now_ms
from plasmacloud.lightningstor.rules import acl
from plasmacloud.lightningstor.rules.actions import ACTIONS, Permission, permission_of
from plasmacloud.lightningstor.rules.notifications import arn_of
from plasmacloud.lightningstor.rules.policies import ARN, CANNED, evaluate, is_public
from plasmacloud.lightningstor.rules.policy_checks import check_policy
from plasmacloud.lightningstor.rules.values import DAY_MS, iso_time
from plasmacloud.lightningstor.webhooks import list_webhooks, set_webhook
from support.memory_store import MemoryClient, asynchronous

DENY = {"Effect": "Deny", "Principal": "*", "Action": "s3:DeleteObject", "Resource": f"{ARN}data/*"}
PUBLIC = DENY | {"Effect": "Allow", "Action": "s3:GetObject"}
SLIPS_OF_ANY_POLICY = [
    {"Resource": f"{ARN}data"},
    {"Resource": f"{ARN}data/"},
    {"Resource": f"{ARN}Data/*"},
    {"Resource": None, "NotResource": "*"},
    {"NotResource": f"{ARN}data/a"},
    {"Action": "s3:DeleteObjects"},
    {"Action": "DeleteObject"},
    {"Action": []},
    {"Action": ["s3:PutObject", "s3:DeleteObjects"]},
    {"Action": ["s3:PutObject", "s3:DeleteBucket"]},
    {"Action": None, "NotAction": "s3:*"},
    {"Effect": "Allow", "Action": None, "NotAction": "s3:DeleteObjects"},
    {"Effect": "Allow", "Action": "s3:ListBucket"},
    {"Condition": {"Bool": {"aws:SecureTransport": "no"}}},
    {"Condition": {"StringEquals": {"aws:username": []}}},
    {"Condition": {"StringLike": {"s3:prefix": "a/*"}}},
    {"Condition": {"StringEquals": {"s3:ExistingObjectTag/keep": "yes"}}},
]
SLIPS_OF_A_BUCKET_POLICY = [
    {"Resource": f"{ARN}example/*"},
    {"Resource": [f"{ARN}data/a/*", f"{ARN}dat/b/*"]},
    {"Action": "s3:CreateBucket", "Resource": "*"},
    {"Principal": {"AWS": "arn:aws:iam::123456789012:root"}},
    {"Principal": {"AWS": "arn:aws:iam::123456789012:role/app"}},
    {"Principal": {"AWS": "arn:aws:iam:::user/dev-*"}},
    {"Principal": {"AWS": []}},
    {"Principal": None, "NotPrincipal": "*"},
]


def policy(statement):
    return json.dumps({"Statement": {name: value for name, value in statement.items() if value is not None}})


@pytest.mark.parametrize("slip", SLIPS_OF_ANY_POLICY + SLIPS_OF_A_BUCKET_POLICY, ids=json.dumps)
def test_a_statement_that_can_never_match_is_refused(slip):
    with pytest.raises(S3Error, match="invalid policy"):
        check_policy(policy(DENY | slip), "data")
    if slip in SLIPS_OF_ANY_POLICY:
        with pytest.raises(S3Error, match="invalid policy"):
            check_policy(policy(DENY | slip | {"Principal": None}))


@pytest.mark.parametrize(
    "variant",
    [
        *({"Resource": ARN + path} for path in ("*", "da*", "d?ta/key", "*/k*", "data/${aws:username}*", "*ey")),
        *({"Principal": {"AWS": name}} for name in ("key", "arn:aws:iam:::user/key", "arn:aws:iam::key:root")),
        {"Action": ["S3:deleteobject", "s3:ReplicateDelete"]},
        {"Action": "s3:Delete*", "Resource": [f"{ARN}data", f"{ARN}data/*"]},
        {"Action": None, "NotAction": "s3:Get*"},
        {"Resource": None, "NotResource": f"{ARN}data/tmp/*"},
        {"Condition": {"StringNotLike": {"s3:prefix": "a/*"}}},
    ],
    ids=json.dumps,
)
def test_a_statement_that_matches_a_request_is_accepted(variant):
    assert evaluate([policy(DENY | variant)], "key", "DeleteObject", f"{ARN}data/key", dict) == "Deny"
    check_policy(policy(DENY | variant), "data")
    check_policy(policy(DENY | variant | {"Principal": None}))


def test_the_built_in_policies_and_those_of_minio_are_accepted():
    for text in (*CANNED.values(), policy({"Effect": "Allow", "Action": "admin:*"})):
        check_policy(text)


@pytest.mark.parametrize(
    ("condition", "expected"),
    [
        ({"IpAddress": {"aws:SourceIp": "10.0.0.0/8"}}, False),
        ({"IpAddress": {"aws:SourceIp": ["10.0.0.0/8", "0.0.0.0/1"]}}, True),
        ({"NotIpAddress": {"aws:SourceIp": "10.0.0.0/8"}}, True),
        ({"StringEquals": {"aws:username": "ann"}}, False),
        ({"StringLike": {"aws:username": "*"}}, True),
        ({"StringEquals": {"aws:Referer": "https://shop.example"}}, True),
    ],
)
def test_only_a_fixed_network_or_user_makes_a_policy_for_everybody_private(condition, expected):
    assert is_public(policy(PUBLIC | {"Condition": condition})) == expected


def test_every_route_has_its_action_in_the_table_and_an_unknown_action_needs_an_admin():
    assert {route.action for route in routes._ROUTES.values()} <= ACTIONS.keys()
    assert permission_of("GetSomethingNew") is Permission.ADMIN


@asynchronous
async def test_a_deny_must_name_users_that_exist(tmp_path):
    async with Objects(tmp_path) as objects:
        await objects.add_key("bob")
        for name, code in (("bob", "ok"), ("ann", "ok"), ("bobb", "MalformedPolicy")):
            text = policy(DENY | {"Principal": {"AWS": name}})
            assert (await objects.s3.ask("PUT /data?policy", text.encode())).code == code


@asynchronous
async def test_a_new_bucket_cannot_be_published_until_its_owner_opens_it(tmp_path):
    acl = {"x-amz-acl": "public-read"}
    attempts = [("PUT /data/key", b"", acl), ("PUT /data?acl", b"", acl), ("PUT /data?policy", policy(PUBLIC).encode())]
    async with Objects(tmp_path) as objects:
        s3 = objects.s3
        codes = [(await s3.ask(*each)).code for each in attempts]
        assert codes == ["AccessControlListNotSupported", "AccessControlListNotSupported", "AccessDenied"]
        assert (await s3.ask("PUT /new", b"", acl)).code == "InvalidBucketAclWithObjectOwnership"
        with_acls = acl | {"x-amz-object-ownership": "BucketOwnerPreferred"}
        assert (await s3.ask("PUT /new", b"", with_acls)).code == "InvalidBucketAclWithBlockPublicAccessError"
        await s3.ok("PUT /data/key", b"", {"x-amz-acl": "private"})
        await s3.open_up()
        await s3.ok("PUT /data")  # A repeated creation changes nothing.
        assert [(await s3.ask(*each)).code for each in attempts] == ["ok"] * 3


@asynchronous
async def test_an_operator_can_neither_lift_a_hold_nor_lock_for_longer_than_the_admin_chose(tmp_path):
    async def retain(mode, days):
        until = iso_time(now_ms() + days * DAY_MS)
        headers = {"x-amz-object-lock-mode": mode, "x-amz-object-lock-retain-until-date": until}
        document = f"<Retention><Mode>{mode}</Mode><RetainUntilDate>{until}</RetainUntilDate></Retention>"
        await s3.ok(line := f"PUT /vault/{mode}{days}")
        answers = [await s3.ask(f"{line}?retention", document.encode(), key=key), await s3.ask(line, b"", headers, key)]
        return {answer.code for answer in answers}

    async with Objects(tmp_path) as objects:
        s3, key = objects.s3, await objects.add_key("ann", iam_since_s=0.0)
        objects.realm.give("ann", "default", iam.Role.OPERATOR)
        await s3.ok("PUT /vault", b"", {"x-amz-bucket-object-lock-enabled": "true"})
        await s3.ok("PUT /vault/held", b"", {"x-amz-object-lock-legal-hold": "ON"})
        await s3.ok("PUT /vault/free", b"", off := {"x-amz-object-lock-legal-hold": "OFF"}, key)
        lift = "PUT /vault/held?legal-hold", b"<LegalHold><Status>OFF</Status></LegalHold>", off
        assert (await s3.ask(*lift, key)).code == "AccessDenied"
        assert [await retain("GOVERNANCE", 9999), await retain("COMPLIANCE", 1)] == [{"ok"}, {"AccessDenied"}]
        rule = "<Rule><DefaultRetention><Mode>COMPLIANCE</Mode><Days>30</Days></DefaultRetention></Rule>"
        lock = (
            f"<ObjectLockConfiguration><ObjectLockEnabled>Enabled</ObjectLockEnabled>{rule}</ObjectLockConfiguration>"
        )
        await s3.ok("PUT /vault?object-lock", lock.encode())
        assert [await retain("COMPLIANCE", 31), await retain("COMPLIANCE", 32)] == [{"ok"}, {"AccessDenied"}]
        objects.realm.give("ann", "default", iam.Role.ADMIN)
        await s3.ok(*lift, key)


@asynchronous
async def test_an_operator_cannot_publish_an_object_with_a_chunked_acl_that_claims_to_be_private(tmp_path):
    grant = f"<Grant><Grantee><URI>{acl.GROUPS[acl.EVERYONE]}</URI></Grantee><Permission>READ</Permission></Grant>"
    body = f"<AccessControlPolicy><AccessControlList>{grant}</AccessControlList></AccessControlPolicy>"
    async with Objects(tmp_path) as objects:
        s3, key = objects.s3, await objects.add_key("ann", iam_since_s=0.0)
        objects.realm.give("ann", "default", iam.Role.OPERATOR)
        await s3.open_up()
        await s3.ok("PUT /data/a")
        await s3.ok(line := "PUT /data/a?acl", b"", private := {"x-amz-acl": "private"}, key)
        headers = signed(line, body.encode(), private, key) | {"transfer-encoding": "chunked", "connection": "close"}
        head = "".join(f"{name}: {value}\r\n" for name, value in headers.items())
        reader, writer = await s3.connect()
        with contextlib.closing(writer):
            writer.write(f"{line} HTTP/1.1\r\n{head}\r\n{len(body):x}\r\n{body}\r\n0\r\n\r\n".encode())
            assert b"AccessDenied" in await reader.read()
        assert (await s3.send("GET /data/a", b"", {})).code == "AccessDenied"


@asynchronous
async def test_a_session_ends_with_its_login_and_spares_those_of_other_logins(tmp_path):
    async def use(answer):
        name, secret, token = (answer.all(tag)[0] for tag in ("AccessKeyId", "SecretAccessKey", "SessionToken"))
        key = replace(ROOT, id=name, secret=secret)
        return (await objects.s3.ask("GET /data", b"", {"x-amz-security-token": token}, key)).code

    async with Objects(tmp_path) as objects:
        objects.realm.give("ann", "default", iam.Role.VIEWER)
        exchange = "POST /?Action=AssumeRoleWithWebIdentity&WebIdentityToken="
        sessions = [await objects.s3.send(exchange + objects.realm.token(sid=sid), b"", {}) for sid in ("s1", "s2")]
        objects.realm.write({iam.ENDED_SESSIONS + "s1": ""})
        assert [await use(each) for each in sessions] == ["InvalidToken", "ok"]


@asynchronous
async def test_only_one_of_two_conditional_deletions_succeeds(tmp_path):
    async with Objects(tmp_path) as objects:
        s3, claim = objects.s3, ("DELETE /data/job", b"", {"if-match": "*"})
        await s3.ok("PUT /data/job")
        assert [(await s3.ask(*claim)).code for _ in range(2)] == ["ok", "NoSuchKey"]
        await s3.ok(*enable_versioning())
        assert ((await s3.ask(*claim)).code, await s3.contents()) == ("NoSuchKey", [])
        await s3.ok("PUT /data/job")
        assert [(await s3.ask(*claim)).code for _ in range(2)] == ["ok", "PreconditionFailed"]


@asynchronous
async def test_a_webhook_serves_only_its_projects_and_one_of_an_earlier_release_serves_all(tmp_path):
    async def notify(name):
        queue = f"<Queue>{arn_of(name)}</Queue><Event>s3:ObjectCreated:*</Event>"
        body = (
            f"<NotificationConfiguration><QueueConfiguration>{queue}</QueueConfiguration></NotificationConfiguration>"
        )
        return (await objects.s3.ask("PUT /data?notification", body.encode())).code

    async with Objects(tmp_path) as objects:
        client, main = objects.client, MemoryClient()
        await main.put(iam.PROJECTS + "shop", b"{}")
        await objects.s3.catalog.update_bucket("data", lambda bucket: replace(bucket, project="shop"))
        await client.put(WEBHOOKS + b"old", b'{"name": "old", "url": "http://old.test/"}')
        await set_webhook(client, "new", main, url="http://new.test/", token="secret")
        assert [await notify("old"), await notify("new")] == ["ok", "InvalidArgument"]
        await set_webhook(client, "new", main, projects=("shop",))
        assert await notify("new") == "ok"
        for projects, reason in ((("default",), "bucket data notifies new"), (("shop", "shpo"), "no project shpo")):
            with pytest.raises(ConfigError, match=reason):
                await set_webhook(client, "new", main, projects=projects)
        assert [(it.token, it.projects) for it, _ in await list_webhooks(client)] == [
            ("secret", ("shop",)),
            ("", ("*",)),
        ]
