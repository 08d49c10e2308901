"""The S3 API of three real servers, with boto3 as the client."""

import asyncio
import hashlib
import json
import random
import shutil
import subprocess
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime, timedelta

import pytest
from botocore.exceptions import ClientError
from s3_cluster import MIB, ROOT, keys, open_up, read, refused

from plasmacloud.client import Client
from plasmacloud.lightningstor.expiry import expire
from plasmacloud.lightningstor.metadata.catalog import Catalog
from plasmacloud.lightningstor.records import now_ms
from served_cluster import http
from support.wait import DEADLINE_S, wait_until

DATA = random.Random(1).randbytes(6 * MIB)


def versioning(s3, bucket, status="Enabled"):
    s3.put_bucket_versioning(Bucket=bucket, VersioningConfiguration={"Status": status})


def usage(objects, bucket):
    return next((row["versions"], row["size_bytes"]) for row in objects.ask("bucket", "list") if row["name"] == bucket)


def pages(s3, call, size, **more):
    return list(s3.get_paginator(call).paginate(PaginationConfig={"PageSize": size}, **more))


def outcome(call, **more):
    try:
        call(**more)
    except ClientError as error:
        return error.response["Error"]["Code"]
    return "ok"


@pytest.mark.parametrize("size", [0, 1, 128 << 10, (128 << 10) + 1, 2 * MIB, 4 * MIB + 1])
def test_an_object_written_through_one_server_is_read_through_another(objects, s3, bucket, size):
    s3.put_object(Bucket=bucket, Key="k", Body=DATA[:size], Metadata={"a": "b  c"}, ContentEncoding="gzip")
    got = objects.client("n2").get_object(Bucket=bucket, Key="k")
    assert got["Body"].read() == DATA[:size]
    assert got["ETag"] == f'"{hashlib.md5(DATA[:size]).hexdigest()}"'
    assert (got["Metadata"], got["ContentEncoding"]) == ({"a": "b  c"}, "gzip")
    assert s3.head_object(Bucket=bucket, Key="k")["ContentLength"] == size


def test_keys_are_not_paths(s3, bucket):
    names = ["a", "a/b", "a//b", "../x", "/", "a b+c%20", "<&>\"'", "é😀", "\x01\r\n", "?#;=~*", "x" * 1024]
    for name in names:
        s3.put_object(Bucket=bucket, Key=name, Body=name)
    assert [read(s3, bucket, name).decode() for name in names] == names
    assert keys(s3, bucket) == sorted(names)
    assert outcome(s3.put_object, Bucket=bucket, Key="é" * 513) == "KeyTooLongError"
    assert outcome(s3.put_object, Bucket=bucket, Key="a\0") == "InvalidArgument"


@pytest.mark.parametrize(
    ("algorithm", "kind"), [("CRC32C", "FULL_OBJECT"), ("CRC64NVME", "FULL_OBJECT"), ("SHA256", "COMPOSITE")]
)
def test_a_multipart_upload_is_listed_validated_and_completed(objects, s3, bucket, algorithm, kind):
    at, field = {"Bucket": bucket, "Key": "k"}, f"Checksum{algorithm}"
    upload = at | {
        "UploadId": s3.create_multipart_upload(**at, ChecksumAlgorithm=algorithm, ChecksumType=kind)["UploadId"]
    }
    parts = {}
    for number, body in ((1, b"replaced"), (1, DATA[: 5 * MIB]), (2, b"left out"), (10_000, DATA[5 * MIB :])):
        got = s3.upload_part(**upload, PartNumber=number, Body=body, ChecksumAlgorithm=algorithm)
        parts[number] = {"PartNumber": number, "ETag": got["ETag"], field: got[field]}

    def complete(*listed):
        return outcome(s3.complete_multipart_upload, **upload, MultipartUpload={"Parts": listed})

    assert [page["Parts"][0]["PartNumber"] for page in pages(s3, "list_parts", 1, **upload)] == [1, 2, 10_000]
    assert complete(*parts.values()) == "EntityTooSmall"
    assert complete(parts[2], parts[1]) == "InvalidPartOrder"
    assert complete(parts[1] | {"ETag": "0"}) == "InvalidPart"
    assert keys(s3, bucket) == []
    assert [complete(parts[1], parts[10_000]) for _ in range(2)] == ["ok", "ok"]
    assert read(s3, bucket, "k") == DATA  # boto3 compares the checksum of the whole
    assert s3.head_object(**at, ChecksumMode="ENABLED")["ChecksumType"] == kind
    assert read(s3, bucket, "k", PartNumber=2) == DATA[5 * MIB :]
    for first, last in ((0, 0), (2 * MIB - 1, 2 * MIB), (5 * MIB - 1, 5 * MIB), (5 * MIB + 7, 9 * MIB)):
        assert read(s3, bucket, "k", Range=f"bytes={first}-{last}") == DATA[first : last + 1]
    assert outcome(s3.get_object, **at, Range=f"bytes={6 * MIB}-") == "InvalidRange"
    assert outcome(s3.upload_part, **upload, PartNumber=3) == "NoSuchUpload"
    assert usage(objects, bucket) == (1, len(DATA))
    s3.copy_object(Bucket=bucket, Key="copy", CopySource=at)
    s3.delete_object(**at)
    assert (read(s3, bucket, "copy"), usage(objects, bucket)) == (DATA, (1, len(DATA)))


def test_versions_and_listings_match_a_model(objects, s3, bucket):
    rng, status = random.Random(0), ""
    model = {name: [] for name in ("a", "a/", "a/b", "a/c/d", "a0", "a\x01", "b/a", "c")}  # the newest first
    for step in range(120):
        key = rng.choice(list(model))
        if step % 20 == 19:
            versioning(s3, bucket, status := "Suspended" if status == "Enabled" else "Enabled")
        elif model[key] and rng.random() < 0.25:
            s3.delete_object(Bucket=bucket, Key=key, VersionId=model[key].pop(rng.randrange(len(model[key])))[0])
        else:
            body = b"%d" % step if rng.random() < 0.7 else None
            got = s3.put_object(Bucket=bucket, Key=key, Body=body) if body else s3.delete_object(Bucket=bucket, Key=key)
            new = got.get("VersionId", "null")
            assert (new == "null") == (status != "Enabled")
            model[key] = [(new, body)] * bool(body or status) + [each for each in model[key] if each[0] != new]
    wanted = [(key, version, at == 0) for key in sorted(model) for at, (version, _) in enumerate(model[key])]
    listed = [
        e for p in pages(s3, "list_object_versions", 1, Bucket=bucket) for e in p.get("Versions") or p["DeleteMarkers"]
    ]
    assert [(each["Key"], each["VersionId"], each["IsLatest"]) for each in listed] == wanted
    bodies = [(key, version, body) for key in model for version, body in model[key] if body]
    assert all(read(s3, bucket, key, VersionId=version) == body for key, version, body in bodies)
    assert usage(objects, bucket) == (len(bodies), sum(len(body) for _, _, body in bodies))
    for call, prefix, size in (("list_objects", "", 1), ("list_objects_v2", "", 2), ("list_objects_v2", "a/", 1)):
        there = [key[len(prefix) :] for key in model if key.startswith(prefix) and model[key] and model[key][0][1]]
        found = pages(s3, call, size, Bucket=bucket, Prefix=prefix, Delimiter="/")
        names = [
            e.get("Key") or e["Prefix"] for p in found for e in p.get("Contents", []) + p.get("CommonPrefixes", [])
        ]
        assert sorted(names) == sorted({prefix + "".join(rest.partition("/")[:2]) for rest in there})


def test_conditions_and_quotas_hold_in_a_race_of_all_servers(objects, s3, bucket):
    clients = [objects.client(name) for name in objects.servers]

    def race(key, **condition):
        def put(n):
            return outcome(
                clients[n % 3].put_object, Bucket=bucket, Key=key.format(n), Body=random.randbytes(100), **condition
            )

        with ThreadPoolExecutor(12) as threads:
            return sorted(threads.map(put, range(12)))

    assert race("lock", IfNoneMatch="*") == ["PreconditionFailed"] * 11 + ["ok"]
    assert race("lock", IfMatch=s3.head_object(Bucket=bucket, Key="lock")["ETag"]) == ["PreconditionFailed"] * 11 + [
        "ok"
    ]
    objects.run("s3", "bucket", "set", bucket, "--quota", "550B")
    assert race("k{}") == ["QuotaExceeded"] * 8 + ["ok"] * 4
    assert outcome(s3.delete_bucket, Bucket=bucket) == "BucketNotEmpty"
    s3.delete_objects(Bucket=bucket, Delete={"Objects": [{"Key": key} for key in keys(s3, bucket)]})
    assert usage(objects, bucket) == (0, 0)
    objects.run("s3", "bucket", "delete", bucket)


def test_object_lock_holds_against_root(s3):
    s3.create_bucket(Bucket="locked", ObjectLockEnabledForBucket=True)
    tomorrow = datetime.now(UTC) + timedelta(days=1)
    for lock, bypassed in (
        ({"ObjectLockMode": "COMPLIANCE", "ObjectLockRetainUntilDate": tomorrow}, "AccessDenied"),
        ({"ObjectLockMode": "GOVERNANCE", "ObjectLockRetainUntilDate": tomorrow}, "ok"),
        ({"ObjectLockLegalHoldStatus": "ON"}, "AccessDenied"),
    ):
        at = {"Bucket": "locked", "Key": "k", "VersionId": s3.put_object(Bucket="locked", Key="k", **lock)["VersionId"]}
        outcome(s3.put_object_retention, **at, Retention={})
        assert outcome(s3.delete_object, **at) == "AccessDenied"
        assert outcome(s3.delete_object, **at, BypassGovernanceRetention=True) == bypassed
    with refused("InvalidBucketState"):
        versioning(s3, "locked", "Suspended")


def test_a_lifecycle_rule_deletes_only_expired_objects(objects, s3, bucket):
    async def after(days):
        async with Client([objects.endpoint], timeout=DEADLINE_S) as client:
            await expire(Catalog(client, "test"), now_ms() + days * 86_400_000)
        listed = s3.list_object_versions(Bucket=bucket) | s3.list_multipart_uploads(Bucket=bucket)
        return [len(listed.get(kind, [])) for kind in ("Versions", "DeleteMarkers", "Uploads")]

    versioning(s3, bucket)
    rule = {"ID": "logs", "Status": "Enabled", "Filter": {"Prefix": "log/"}, "Expiration": {"Days": 2}}
    rule |= {
        "NoncurrentVersionExpiration": {"NoncurrentDays": 9},
        "AbortIncompleteMultipartUpload": {"DaysAfterInitiation": 2},
    }
    s3.put_bucket_lifecycle_configuration(Bucket=bucket, LifecycleConfiguration={"Rules": [rule]})
    for key in ("log/a", "log/a", "keep", "keep"):
        assert ("Expiration" in s3.put_object(Bucket=bucket, Key=key)) == (key != "keep")
        s3.create_multipart_upload(Bucket=bucket, Key=key)
    assert [asyncio.run(after(days)) for days in (1, 3, 10)] == [[4, 0, 4], [4, 1, 2], [2, 0, 0]]


def test_permissions_are_enforced(objects, s3, bucket, tmp_path):
    policy = {"Effect": "Allow", "Action": ["s3:*Object"], "Resource": [f"arn:aws:s3:::{bucket}/${{aws:username}}/*"]}
    (tmp_path / "home.json").write_text(json.dumps({"Version": "2012-10-17", "Statement": [policy]}), "utf-16")
    ann, bob = objects.user("ann"), objects.user("bob", "--policy", tmp_path / "home.json")
    ann.create_bucket(Bucket="anns")
    assert [each["Name"] for each in ann.list_buckets()["Buckets"]] == ["anns"]
    assert [outcome(bob.put_object, Bucket=bucket, Key=key) for key in ("bob/x", "ann/x")] == ["ok", "AccessDenied"]
    assert outcome(ann.copy_object, Bucket="anns", Key="x", CopySource=f"{bucket}/bob/x") == "AccessDenied"
    assert (
        ann.delete_objects(Bucket=bucket, Delete={"Objects": [{"Key": "bob/x"}]})["Errors"][0]["Code"] == "AccessDenied"
    )
    url = f"{objects.url()}/{bucket}/bob/x"
    assert http(url)[0] == http(f"{objects.url()}/new", method="PUT")[0] == 403
    public = {"Effect": "Allow", "Principal": "*", "Action": "s3:GetObject", "Resource": f"arn:aws:s3:::{bucket}/*"}
    only_tls = public | {"Effect": "Deny", "Action": "s3:Put*", "Condition": {"Bool": {"aws:SecureTransport": False}}}
    open_up(s3, bucket)
    s3.put_bucket_policy(Bucket=bucket, Policy=json.dumps({"Statement": [public, only_tls]}))
    s3.put_bucket_cors(
        Bucket=bucket, CORSConfiguration={"CORSRules": [{"AllowedOrigins": ["*.a"], "AllowedMethods": ["GET"]}]}
    )
    assert [http(url, headers={"Origin": each})[2]["Access-Control-Allow-Origin"] for each in ("x.a", "x.b")] == [
        "x.a",
        None,
    ]
    assert http(f"{objects.url()}/bob/x", headers={"Host": f"{bucket}.s3.test"})[0] == 200
    assert outcome(bob.put_object, Bucket=bucket, Key="bob/x") == "AccessDenied"
    objects.run("s3", "user", "delete", "ann")
    assert outcome(ann.list_buckets) == "InvalidAccessKeyId"


def test_a_key_of_iam_has_the_roles_of_its_user(objects, bucket):
    objects.run("iam", "init", "eve", "--new-password-file", "-", input="correct horse battery")
    eve = objects.user("eve", "--iam")
    wait_until(lambda: outcome(eve.put_object, Bucket=bucket, Key="k") == "ok", "she may")
    viewer = json.dumps({"project": "*", "subject": "eve", "role": "viewer"})
    objects.run("kv", "put", "/plasmacloud/iam/v1/public/bindings/*/eve", viewer)
    objects.run("kv", "put", "/plasmacloud/iam/v1/public/changes", "{}")
    wait_until(lambda: outcome(eve.put_object, Bucket=bucket, Key="k") == "AccessDenied", "she may not")
    assert keys(eve, bucket) == ["k"]


def test_the_admin_of_a_project_creates_its_buckets_and_sees_no_others(objects, bucket):
    def write(key, **record):
        objects.run("kv", "put", f"/plasmacloud/iam/v1/public/{key}", json.dumps(record))

    def administers(project):
        write(f"projects/{project}", name=project)
        write(f"bindings/{project}/ann", project=project, subject="ann", role="admin")
        write("changes")

    write("users/ann", name="ann", epoch="1")
    administers("shop")
    ann = objects.user("ann", "--iam")
    wait_until(lambda: outcome(ann.create_bucket, Bucket="invoices") == "ok", "the role is known")
    assert outcome(ann.put_object, Bucket="invoices", Key="k") == "ok"
    assert outcome(ann.put_object, Bucket=bucket, Key="k") == "AccessDenied"
    assert [each["Name"] for each in ann.list_buckets()["Buckets"]] == ["invoices"]
    administers("blog")
    wait_until(lambda: outcome(ann.create_bucket, Bucket="x") == "AccessDenied", "the name must tell the project")
    ann.create_bucket(Bucket="blog-media")
    write("bindings/shop/ann", project="shop", subject="ann", role="viewer")
    write("changes")
    wait_until(lambda: outcome(ann.put_object, Bucket="invoices", Key="k") == "AccessDenied", "the role is gone")
    assert outcome(ann.put_object, Bucket="blog-media", Key="k") == "ok"


def test_unsupported_features_are_refused_and_not_ignored(s3, bucket):
    for more in ({"ServerSideEncryption": "AES256"}, {"ServerSideEncryption": "aws:kms"}, {"StorageClass": "GLACIER"}):
        assert outcome(s3.put_object, Bucket=bucket, Key="k", **more) == "NotImplemented"
    assert outcome(s3.delete_bucket_metrics_configuration, Bucket=bucket, Id="x") == "NotImplemented"
    assert keys(s3, bucket) == []


@pytest.mark.parametrize("version", ["s3v4", None])
def test_presigned_urls_and_forms_allow_only_the_signed_request(objects, bucket, version):
    s3 = objects.client(signature_version=version)
    kind = {"Content-Type": "a/b"}
    url = s3.generate_presigned_url("put_object", {"Bucket": bucket, "Key": "a b", "ContentType": "a/b"})
    assert http(url, b"data", kind, "PUT")[0] == 200
    assert http(url, b"", kind | {"x-amz-copy-source": f"{bucket}/secret"}, "PUT")[0] == 403
    assert http(f"{url}&x-amz-copy-source={bucket}/secret", b"", kind, "PUT")[0] == 403
    assert http(f"{url}&legal-hold", b"", kind, "PUT")[0] == http(url, None, kind, "DELETE")[0] == 403
    form = s3.generate_presigned_post(bucket, "up/${filename}", Conditions=[["content-length-range", 2, 4]])

    def post(data, end="\r\n--X--\r\n", **changed):
        head = '--X\r\nContent-Disposition: form-data; name="{}"{}\r\n\r\n{}'
        parts = [head.format(name, "", value) for name, value in (form["fields"] | changed).items()]
        body = "\r\n".join([*parts, head.format("file", '; filename="f"', data)]) + end
        return http(form["url"], body.encode(), {"Content-Type": "multipart/form-data; boundary=X"})[0]

    assert [post("abc"), post("a"), post("abcde"), post("xy", end="")] == [204, 400, 400, 400]
    assert post("xyz", key="other") == post("xyz", expires="0") == post("xyz", policy="e30=") == 403
    assert {key: read(s3, bucket, key) for key in keys(s3, bucket)} == {"a b": b"data", "up/f": b"abc"}


@pytest.mark.skipif(shutil.which("curl") is None, reason="curl is not installed")
def test_curl_requests_without_a_payload_hash_header_are_accepted(objects, s3, bucket):
    def curl(*words):
        signed = "--aws-sigv4", "aws:amz:us-east-1:s3", "--user", ":".join(ROOT)
        return subprocess.check_output(
            ["curl", "-sSf", *signed, *words, f"{objects.url()}/{bucket}/k"], timeout=DEADLINE_S
        )

    for body in ("", "hello"):
        curl("-X", "PUT", "-d", body)
        assert curl() == body.encode()
    curl("-X", "DELETE")
    assert keys(s3, bucket) == []


def test_the_lifecycle_query_parameter_of_mc_is_accepted(objects, bucket):
    def as_mc(request, **_):
        request.url += "&withUpdatedAt=true"

    s3 = objects.client()
    s3.meta.events.register("before-sign.s3", as_mc)
    assert outcome(s3.get_bucket_lifecycle_configuration, Bucket=bucket) == "NoSuchLifecycleConfiguration"
