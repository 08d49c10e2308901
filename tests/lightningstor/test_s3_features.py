"""Encryption, ACLs, notifications, temporary credentials, proxies and the other things that MinIO's users expect."""

import asyncio
import base64
import hashlib
import json
import random
import threading
import time
from http.server import BaseHTTPRequestHandler, HTTPServer

import boto3
import pytest
from botocore.config import Config
from botocore.exceptions import ClientError
from s3_cluster import MIB, ROOT, S3Cluster, keys, open_up, read, refused

from plasmacloud.client import Client
from plasmacloud.identity import secret_tokens
from plasmacloud.identity.records import API_TOKENS, CHANGES
from plasmacloud.lightningstor import sessions
from plasmacloud.lightningstor.api.proxies import TrustedProxies
from plasmacloud.lightningstor.encryption import Keyring
from plasmacloud.lightningstor.errors import S3Error
from plasmacloud.lightningstor.expiry import expire
from plasmacloud.lightningstor.metadata.catalog import Catalog
from plasmacloud.lightningstor.records import now_ms
from plasmacloud.lightningstor.rules.policies import evaluate
from plasmacloud.lightningstor.rules.policy_checks import check_policy
from served_cluster import http
from support.wait import DEADLINE_S, wait_until

SECRET = b"a recognizable secret. " * 250_000
CUSTOMER = {"SSECustomerAlgorithm": "AES256", "SSECustomerKey": "k" * 32}


@pytest.fixture(scope="module")
def objects(tmp_path_factory):
    directory = tmp_path_factory.mktemp("s3")
    (directory / "key").write_bytes(base64.b64encode(bytes(range(32))))
    flags = "--copies", "1", "--encryption-key-file", str(directory / "key"), "--trusted-proxy", "127.0.0.1"
    with S3Cluster(directory, *flags, long_leases=True) as cluster:
        cluster.start("n1")
        yield cluster


def policy(*statements):
    return json.dumps({"Statement": [{"Effect": "Allow", "Resource": "*"} | each for each in statements]})


def connect(objects, service, key, secret, token=None):
    credentials = {"aws_access_key_id": key, "aws_secret_access_key": secret, "aws_session_token": token}
    config = Config(retries={"total_max_attempts": 1})
    return boto3.client(service, "us-east-1", endpoint_url=objects.url(), config=config, **credentials)


def session_of(objects, answer):
    return connect(objects, "s3", *map(answer["Credentials"].get, ("AccessKeyId", "SecretAccessKey", "SessionToken")))


@pytest.mark.parametrize("how", [{"ServerSideEncryption": "AES256"}, CUSTOMER], ids=["SSE-S3", "SSE-C"])
def test_encrypted_objects_read_like_plain_ones_and_are_not_on_disk(objects, s3, bucket, how):
    at, key = {"Bucket": bucket, "Key": "k"}, CUSTOMER if how is CUSTOMER else {}
    at["UploadId"] = s3.create_multipart_upload(**at, **how)["UploadId"]
    bodies = SECRET[: 5 * MIB + 7], SECRET[:1000]
    parts = [
        {"PartNumber": number, "ETag": s3.upload_part(**at, **key, PartNumber=number, Body=body)["ETag"]}
        for number, body in enumerate(bodies, 1)
    ]
    s3.complete_multipart_upload(**at, MultipartUpload={"Parts": parts})
    whole, rng = b"".join(bodies), random.Random(1)
    for start in (0, 2 * MIB - 3, 5 * MIB - 9, 5 * MIB + 7, *rng.sample(range(len(whole)), 3)):
        assert read(s3, bucket, "k", Range=f"bytes={start}-{start + 99}", **key) == whole[start : start + 100]
    source = {f"CopySource{name}": value for name, value in key.items()}
    s3.copy_object(Bucket=bucket, Key="copy", CopySource=f"{bucket}/k", ServerSideEncryption="AES256", **source)
    assert read(s3, bucket, "copy") == whole
    etag = s3.put_object(Bucket=bucket, Key="small", Body=SECRET[:100], **how)["ETag"]
    assert (hashlib.md5(SECRET[:100]).hexdigest() in etag) == (not key)
    assert not any(SECRET[:20] in file.read_bytes() for file in (objects.directory / "n1").rglob("*") if file.is_file())
    with refused("InvalidArgument" if key else "InvalidRequest"):
        read(s3, bucket, "k", **CUSTOMER | {"SSECustomerKey": "x" * 32})


def test_default_encryption_applies_to_the_very_next_upload(s3, bucket):
    assert "ServerSideEncryption" not in s3.put_object(Bucket=bucket, Key="plain", Body=b"1")
    rule = {"ApplyServerSideEncryptionByDefault": {"SSEAlgorithm": "AES256"}}
    s3.put_bucket_encryption(Bucket=bucket, ServerSideEncryptionConfiguration={"Rules": [rule]})
    assert s3.put_object(Bucket=bucket, Key="k", Body=b"2")["ServerSideEncryption"] == "AES256"
    assert read(s3, bucket, "k") == b"2"


def test_an_old_master_key_still_reads():
    old, new = bytes(32), bytes(range(32))
    sealed = Keyring([old]).new_sealed_key()
    assert Keyring([new, old]).unseal(sealed) == Keyring([old]).unseal(sealed)
    with pytest.raises(S3Error, match="master key"):
        Keyring([new]).unseal(sealed)


def test_an_acl_opens_exactly_what_it_names(objects, s3, bucket):
    def anonymous(*paths):
        return [http(f"{objects.url()}/{bucket}{path}")[0] for path in paths]

    open_up(s3, bucket)
    s3.put_bucket_versioning(Bucket=bucket, VersioningConfiguration={"Status": "Enabled"})
    private = s3.put_object(Bucket=bucket, Key="open", Body=b"1")["VersionId"]
    s3.put_object(Bucket=bucket, Key="open", Body=b"2", ACL="public-read")
    s3.copy_object(Bucket=bucket, Key="copy", CopySource=f"{bucket}/open")
    assert anonymous("/open", f"/open?versionId={private}", "/copy", "", "/open?acl") == [200, 403, 403, 403, 403]
    writer = objects.user("writer", "--policy", "writeonly")
    with refused("AccessDenied"):
        writer.put_object(Bucket=bucket, Key="sneaked", ACL="public-read")
    s3.put_object_acl(Bucket=bucket, Key="copy", GrantRead='id="writer"')
    assert read(writer, bucket, "copy") == b"2"

    block = {"BlockPublicAcls": True, "IgnorePublicAcls": True}
    s3.put_public_access_block(Bucket=bucket, PublicAccessBlockConfiguration=block)
    assert anonymous("/open") == [403]
    with refused("AccessDenied"):
        s3.put_bucket_acl(Bucket=bucket, ACL="public-read")
    s3.delete_public_access_block(Bucket=bucket)
    s3.put_bucket_policy(Bucket=bucket, Policy=policy({"Effect": "Deny", "Principal": "*", "Action": "s3:GetObject"}))
    assert anonymous("/open") == [403]
    s3.put_bucket_policy(Bucket=bucket, Policy=policy({"Principal": "*", "Action": "s3:GetObject"}))
    writer.put_object(Bucket=bucket, Key="public anyway", ACL="public-read")
    s3.delete_bucket_policy(Bucket=bucket)
    assert anonymous("/public%20anyway") == [403]


def test_a_policy_sees_the_client_behind_a_trusted_proxy(objects, s3, bucket):
    s3.put_object(Bucket=bucket, Key="k")
    inside = {"IpAddress": {"aws:SourceIp": ["127.0.0.0/8", "10.0.0.0/8"]}, "Bool": {"aws:SecureTransport": True}}
    s3.put_bucket_policy(Bucket=bucket, Policy=policy({"Principal": "*", "Action": "s3:*", "Condition": inside}))
    for hops, scheme, status in (
        ("10.1.1.1", "https", 200),
        ("10.1.1.1", "http", 403),
        ("10.1.1.1, 192.0.2.7", "https", 403),
    ):
        assert (
            http(f"{objects.url()}/{bucket}/k", headers={"X-Forwarded-For": hops, "X-Forwarded-Proto": scheme})[0]
            == status
        )
    forged = {"x-forwarded-for": "10.1.1.1", "x-forwarded-proto": "https"}
    assert TrustedProxies(["127.0.0.1"]).client("192.0.2.7", forged, secure=False) == ("192.0.2.7", False)


@pytest.mark.parametrize(
    ("condition", "expected"),
    [
        ({"ForAllValues:StringEquals": {"s3:RequestObjectTagKeys": ["a", "b", "c"]}}, True),
        ({"ForAllValues:StringEquals": {"s3:RequestObjectTagKeys": "a"}}, False),
        ({"ForAnyValue:StringEquals": {"s3:RequestObjectTagKeys": "a"}}, True),
        ({"ForAnyValue:StringNotEquals": {"s3:RequestObjectTagKeys": ["a", "b"]}}, False),
        ({"ForAllValues:StringEquals": {"s3:prefix": "a"}}, True),
        ({"ForAnyValue:StringNotEquals": {"s3:prefix": "a"}}, False),
        ({"StringEquals": {"S3:ExistingObjectTag/Team": "${aws:userid}"}}, True),
        ({"StringEquals": {"s3:ExistingObjectTag/team": "ann"}}, False),
    ],
)
def test_policy_conditions_are_evaluated_against_request_and_object_tags(condition, expected):
    check_policy(text := policy({"Action": "s3:*", "Condition": condition}))
    facts = {"s3:requestobjecttagkeys": ["a", "b"], "s3:existingobjecttag/Team": "ann"}
    assert (evaluate([text], "ann", "GetObject", "arn:aws:s3:::b/k", lambda: facts) == "Allow") == expected


def test_the_parts_of_an_upload_are_judged_by_the_headers_that_began_it(objects, s3, bucket):
    condition = {"StringEquals": {"s3:x-amz-server-side-encryption": "AES256"}}
    open_up(s3, bucket)
    s3.put_bucket_policy(
        Bucket=bucket, Policy=policy({"Principal": "*", "Action": "s3:PutObject", "Condition": condition})
    )
    user, at = objects.user("uploader"), {"Bucket": bucket, "Key": "k"}
    with refused("AccessDenied"):
        user.upload_part(**at, UploadId=s3.create_multipart_upload(**at)["UploadId"], PartNumber=1)
    at["UploadId"] = user.create_multipart_upload(**at, ServerSideEncryption="AES256")["UploadId"]
    part = {"PartNumber": 1, "ETag": user.upload_part(**at, PartNumber=1, Body=b"1")["ETag"]}
    for _ in range(2):
        user.complete_multipart_upload(**at, MultipartUpload={"Parts": [part]})


def test_events_wait_for_a_failing_webhook_and_arrive_in_order(objects, s3, bucket, tmp_path):
    received, failures = [], [503, 500]

    class Receiver(BaseHTTPRequestHandler):
        def do_POST(self):
            message = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
            if not failures:
                received.append(
                    (self.headers["Authorization"], message["EventName"], message["Records"][0]["s3"]["object"]["key"])
                )
            self.send_response(failures.pop() if failures else 204)
            self.end_headers()

    only_pictures = {"Key": {"FilterRules": [{"Name": "suffix", "Value": ".png"}]}}
    queue = {"QueueArn": "arn:minio:sqs::hook:webhook", "Events": ["s3:ObjectCreated:*", "s3:ObjectRemoved:*"]}
    configuration = {"QueueConfigurations": [queue | {"Filter": only_pictures}]}
    with refused("InvalidArgument"):
        s3.put_bucket_notification_configuration(Bucket=bucket, NotificationConfiguration=configuration)
    with HTTPServer(("127.0.0.1", 0), Receiver) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            url = f"http://127.0.0.1:{server.server_port}/"
            objects.run("s3", "webhook", "set", "hook", url, "--token-file", "-", input="token\n")
            s3.put_bucket_notification_configuration(Bucket=bucket, NotificationConfiguration=configuration)
            for key in ("a b.png", "ignored"):
                s3.put_object(Bucket=bucket, Key=key)
                with refused("PreconditionFailed"):
                    s3.put_object(Bucket=bucket, Key=key, IfNoneMatch="*")
                s3.delete_object(Bucket=bucket, Key=key)
            wait_until(lambda: objects.ask("webhook", "list")[0]["waiting"] == 0, "all are delivered")
        finally:
            server.shutdown()
    assert received == [("Bearer token", f"s3:Object{name}", "a+b.png") for name in ("Created:Put", "Removed:Delete")]
    assert bucket in objects.run("s3", "webhook", "delete", "hook", code=6).output
    s3.put_bucket_notification_configuration(Bucket=bucket, NotificationConfiguration={})
    objects.run("s3", "webhook", "delete", "hook")


def test_temporary_credentials_have_no_more_permissions_than_their_parent(objects, s3, bucket):
    s3.put_object(Bucket=bucket, Key="k", Body=b"1")
    role = {"RoleArn": "arn:aws:iam:::role/unused", "RoleSessionName": "test"}
    only_reads = connect(objects, "sts", *ROOT).assume_role(**role, Policy=policy({"Action": "s3:GetObject"}))
    made = objects.ask("user", "create", "reader", "--policy", "readonly")
    sts = connect(objects, "sts", made["access_key_id"], made["secret_access_key"])
    for answer in (only_reads, sts.get_session_token(), sts.assume_role(**role, Policy=policy({"Action": "s3:*"}))):
        session = session_of(objects, answer)
        assert read(session, bucket, "k") == b"1"
        assert http(session.generate_presigned_url("get_object", {"Bucket": bucket, "Key": "k"}))[1] == b"1"
        with refused("AccessDenied"):
            session.put_object(Bucket=bucket, Key="k")
    key, secret, token = map(answer["Credentials"].get, ("AccessKeyId", "SecretAccessKey", "SessionToken"))
    with refused("AccessDenied"):
        connect(objects, "sts", key, secret, token).get_session_token()
    for expires_s, code in ((2**40, "SignatureDoesNotMatch"), (1, "ExpiredToken")):
        other = sessions.token_of(sessions.Session(b"", expires_s, "", parent=ROOT[0]))
        with refused(code):
            read(connect(objects, "s3", sessions.access_key_of(other), secret, other), bucket, "k")
    objects.run("s3", "user", "delete", "reader")
    with refused("InvalidAccessKeyId"):
        read(session, bucket, "k")


def test_an_iam_token_is_exchanged_for_temporary_credentials(objects, bucket):
    def exchange(token):
        role = {"RoleArn": "arn:aws:iam:::role/unused", "RoleSessionName": "test"}
        return connect(objects, "sts", "", "").assume_role_with_web_identity(**role, WebIdentityToken=token)

    def succeeds(call):
        try:
            return call()
        except ClientError:
            return None

    objects.run("iam", "init", "eve", "--new-password-file", "-", input="correct horse battery")
    with refused("InvalidIdentityToken"):
        exchange("not a token")
    token = secret_tokens.make_token(secret_tokens.API)
    objects.run("kv", "put", API_TOKENS + token.id, json.dumps({"id": token.id, "user": "eve", "digest": token.digest}))
    objects.run("kv", "put", CHANGES, "{}")
    session = session_of(objects, wait_until(lambda: succeeds(lambda: exchange(str(token))), "the token is known"))
    session.put_object(Bucket=bucket, Key="k")
    assert keys(session, bucket) == ["k"]

    short, ends_s = secret_tokens.make_token(secret_tokens.API), int(time.time()) + 600
    record = {"id": short.id, "user": "eve", "digest": short.digest, "expires_s": ends_s}
    objects.run("kv", "put", API_TOKENS + short.id, json.dumps(record))
    objects.run("kv", "put", CHANGES, "{}")
    answer = wait_until(lambda: succeeds(lambda: exchange(str(short))), "the token is known")
    assert answer["Credentials"]["Expiration"].timestamp() == ends_s, "the session must not outlive the token"
    derived = session_of(objects, answer)
    assert keys(derived, bucket) == ["k"]
    objects.run("kv", "del", API_TOKENS + short.id)
    objects.run("kv", "put", CHANGES, "{}")
    wait_until(lambda: succeeds(lambda: keys(derived, bucket)) is None, "the session ends with the token")


def test_storage_classes_are_reported_back(s3, bucket):
    s3.put_object(Bucket=bucket, Key="a", StorageClass="REDUCED_REDUNDANCY")
    s3.copy_object(Bucket=bucket, Key="b", CopySource=f"{bucket}/a")
    assert s3.head_object(Bucket=bucket, Key="a")["StorageClass"] == "REDUCED_REDUNDANCY"
    for listed in (s3.list_objects_v2(Bucket=bucket)["Contents"], s3.list_object_versions(Bucket=bucket)["Versions"]):
        assert [each["StorageClass"] for each in listed] == ["REDUCED_REDUNDANCY", "STANDARD"]


def test_a_lifecycle_rule_is_carried_out_or_refused(objects, s3, bucket):
    def put_rule(**action):
        rule = {"Status": "Enabled", "Filter": {"Prefix": ""}, **action}
        s3.put_bucket_lifecycle_configuration(Bucket=bucket, LifecycleConfiguration={"Rules": [rule]})

    async def run():
        async with Client([objects.endpoint], timeout=DEADLINE_S) as client:
            await expire(Catalog(client, "test"), now_ms())

    for action in ({}, {"NoncurrentVersionExpiration": {"NewerNoncurrentVersions": 0}}):
        with refused("InvalidRequest"):
            put_rule(**action)
    s3.put_bucket_versioning(Bucket=bucket, VersioningConfiguration={"Status": "Enabled"})
    written = [s3.put_object(Bucket=bucket, Key="k")["VersionId"] for _ in range(6)]
    put_rule(NoncurrentVersionExpiration={"NewerNoncurrentVersions": 2})
    asyncio.run(run())
    assert [each["VersionId"] for each in s3.list_object_versions(Bucket=bucket)["Versions"]] == written[:-4:-1]


def test_minio_health_routes_are_served(objects):
    paths = "live", "ready", "cluster", "cluster/read", "cluster?maintenance=false", "cluster?maintenance=true"
    assert [http(f"{objects.url()}/minio/health/{path}")[0] for path in paths] == [200] * 5 + [412]
