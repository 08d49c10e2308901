"""A request that is altered, expired, signed with the wrong key or against a bucket's rules changes nothing."""

import hashlib
import itertools
import json
import time
from base64 import b64encode
from urllib.parse import urlencode

import msgspec
import pytest
from memory_objects import ROOT, Objects, begin_upload, enable_versioning, signed, signer_of
from msgspec.structs import replace

from plasmacloud.common.s3_protocol.signing import ALGORITHM, UNSIGNED, canonical_request
from plasmacloud.identity import records as iam
from plasmacloud.lightningstor import records
from plasmacloud.lightningstor.api import gateway
from plasmacloud.lightningstor.api.authentication import sign_version_2
from plasmacloud.lightningstor.errors import S3Error
from plasmacloud.lightningstor.rules.values import iso_time, read_xml
from support.memory_cap import memory_cap
from support.memory_store import asynchronous

PUT = "PUT /data/key"


@asynchronous
async def test_changing_any_signed_part_of_a_request_invalidates_it(tmp_path):
    headers = signed(PUT, b"body", {"x-amz-meta-a": "1"})
    async with Objects(tmp_path) as objects:
        for code, *request in (
            ("SignatureDoesNotMatch", "PUT /data/other", b"body", headers),
            ("SignatureDoesNotMatch", "DELETE /data/key", b"body", headers),
            ("SignatureDoesNotMatch", f"{PUT}?tagging", b"body", headers),
            ("SignatureDoesNotMatch", PUT, b"body", headers | {"host": "other"}),
            ("SignatureDoesNotMatch", PUT, b"body", headers | {"x-amz-meta-a": "2"}),
            ("SignatureDoesNotMatch", PUT, b"body", headers | {"authorization": headers["authorization"][:-1]}),
            ("SignatureDoesNotMatch", PUT, b"else", headers | {"x-amz-content-sha256": UNSIGNED}),
            ("XAmzContentSHA256Mismatch", PUT, b"else", headers),
            ("AccessDenied", PUT, b"body", headers | {"x-amz-acl": "public-read"}),
        ):
            assert (await objects.s3.send(*request)).code == code, request
        assert await objects.s3.contents() == []
        assert (await objects.s3.send(PUT, b"body", headers)).code == "ok"


@asynchronous
async def test_a_body_that_does_not_match_its_checksum_is_not_stored(tmp_path):
    sizes = {"content-md5": 16, "x-amz-checksum-crc32": 4, "x-amz-checksum-sha256": 32}
    async with Objects(tmp_path) as objects:
        upload, _ = await begin_upload(objects.s3, "/data/key")
        for request in ((PUT, b"body"), (f"PUT {upload}&partNumber=1", b"body"), enable_versioning()):
            for header, size in sizes.items():
                assert (await objects.s3.ask(*request, {header: b64encode(bytes(size)).decode()})).code == "BadDigest"
        assert await objects.s3.contents() == []


def in_header(signer):
    return PUT, b"", signed(PUT, signer=signer)


def in_query(signer, lifetime_s=1800):
    query = {"Algorithm": ALGORITHM, "Credential": f"root/{signer.scope}", "Date": signer.timestamp}
    query |= {"Expires": lifetime_s, "SignedHeaders": "host"}
    target = "/data/key?" + urlencode({f"X-Amz-{name}": value for name, value in query.items()})
    signature = signer.request(canonical_request("PUT", target, [("host", "s3")], UNSIGNED))
    return f"PUT {target}&X-Amz-Signature={signature}", b"", {}


def in_query_of_version_2(left_s):
    expires_s = int(time.time()) + left_s
    signature = sign_version_2(ROOT, f"PUT\n\n\n{expires_s}\n/data/key")
    return f"{PUT}?" + urlencode({"AWSAccessKeyId": "root", "Expires": expires_s, "Signature": signature}), b"", {}


def in_form(left_s, key=ROOT, bucket="data"):
    document = {
        "expiration": iso_time(records.now_ms() + left_s * 1000),
        "conditions": [{"key": "key"}, {"bucket": bucket}],
    }
    policy = b64encode(json.dumps(document).encode()).decode()
    form = {
        "key": "key",
        "AWSAccessKeyId": key.id,
        "policy": policy,
        "signature": sign_version_2(key, policy),
        "file": "",
    }
    body = "".join(
        f'--X\r\nContent-Disposition: form-data; name="{name}"\r\n\r\n{text}\r\n' for name, text in form.items()
    )
    return "POST /data", f"{body}--X--\r\n".encode(), {"content-type": "multipart/form-data; boundary=X"}


@asynchronous
async def test_every_kind_of_signature_is_valid_only_for_its_time_its_scope_and_its_key(tmp_path):
    now, wrong = signer_of(), replace(ROOT, secret="wrong")
    signers = [signer_of(age_s=3600), signer_of(age_s=-3600), signer_of(wrong)]
    signers += [
        now._replace(scope=scope) for scope in (signer_of(age_s=86400).scope, now.scope.replace("/s3/", "/sts/"))
    ]
    invalid = [*map(in_header, signers), *map(in_query, signers), in_query(now, 8 * 86400), in_query_of_version_2(-1)]
    invalid += [in_form(-1), in_form(3600, wrong), in_form(3600, bucket="other")]
    async with Objects(tmp_path) as objects:
        for request in invalid:
            assert (await objects.s3.send(*request)).status in (400, 403), request
        assert await objects.s3.contents() == []
        for request in (in_header(now), in_query(now), in_query_of_version_2(3600), in_form(3600)):
            assert (await objects.s3.send(*request)).code == "ok"


def in_signed_chunks(announced_bytes):
    """Return the headers and the framed chunks, with the trailer last, of an upload of "onetwo"."""
    headers = {
        "x-amz-content-sha256": "STREAMING-AWS4-HMAC-SHA256-PAYLOAD-TRAILER",
        "x-amz-trailer": "x-amz-checksum-sha256",
    }
    headers = signed(
        PUT, b"", headers | {"x-amz-decoded-content-length": str(announced_bytes)}, signer=(signer := signer_of())
    )
    signature, chunks = headers["authorization"][-64:], []
    for data in (b"one", b"two", b""):
        signature = signer.chunk(signature, hashlib.sha256(data).hexdigest())
        chunks.append(b"%x;chunk-signature=%b\r\n%b" % (len(data), signature.encode(), data and data + b"\r\n"))
    trailer = b"x-amz-checksum-sha256:%b\n" % b64encode(hashlib.sha256(b"onetwo").digest())
    return headers, [
        *chunks,
        b"%bx-amz-trailer-signature:%b\r\n\r\n" % (trailer, signer.trailer(signature, trailer).encode()),
    ]


@asynchronous
async def test_signed_chunks_cannot_be_changed_reordered_or_left_out(tmp_path):
    headers, (one, two, end, trailer) = in_signed_chunks(6)
    async with Objects(tmp_path) as objects:
        for code, sent, chunks in (
            ("SignatureDoesNotMatch", headers, [one.replace(b"one", b"ONE"), two, end, trailer]),
            ("SignatureDoesNotMatch", headers, [b"3\r\none\r\n", two, end, trailer]),
            ("SignatureDoesNotMatch", headers, [two, one, end, trailer]),
            ("SignatureDoesNotMatch", headers, [one, end, trailer]),
            ("SignatureDoesNotMatch", headers, [one, two, end, trailer.replace(b"signature:", b"signature:0")]),
            ("IncompleteBody", headers, [one]),
            ("IncompleteBody", *in_signed_chunks(7)),
            ("ok", headers, [one, two, end, trailer]),
        ):
            assert (await objects.s3.send(PUT, b"".join(chunks), sent)).code == code, chunks
            assert await objects.s3.contents() == [("key", b"onetwo")] * (code == "ok")


@asynchronous
async def test_a_key_for_ec2_and_a_request_for_another_owners_bucket_are_refused(tmp_path):
    async with Objects(tmp_path) as objects:
        assert (await objects.s3.ask(PUT, key=await objects.add_key("ann", services=("ec2",)))).status == 403
        assert (await objects.s3.ask(PUT, headers={"x-amz-expected-bucket-owner": "ann"})).status == 403
        assert (
            await objects.s3.ask("PUT /data", key=await objects.add_key("bob", "own"))
        ).code == "BucketAlreadyExists"


@asynchronous
async def test_temporary_credentials_end_with_the_secret_or_the_logins_of_their_parent(tmp_path):
    async def use(answer):
        name, secret, token = (answer.all(tag)[0] for tag in ("AccessKeyId", "SecretAccessKey", "SessionToken"))
        return (
            await objects.s3.ask(PUT, b"", {"x-amz-security-token": token}, replace(ROOT, id=name, secret=secret))
        ).code

    async with Objects(tmp_path) as objects:
        objects.realm.give("ann", "default", iam.Role.OPERATOR)
        of_key = await objects.s3.ok("POST /?Action=GetSessionToken", key=(key := await objects.add_key("bob")))
        exchange = "POST /?Action=AssumeRoleWithWebIdentity&WebIdentityToken="
        of_login = await objects.s3.send(exchange + objects.realm.token(), b"", {})
        assert [await use(of_key), await use(of_login)] == ["ok", "ok"]
        bound = objects.realm.token(cnf={"x5t#S256": "thumbprint"})
        assert (await objects.s3.send(exchange + bound, b"", {})).code == "InvalidIdentityToken"
        await objects.client.put(records.ACCESS_KEYS + b"bob", msgspec.json.encode(replace(key, secret="new")))
        objects.realm.write({iam.USERS + "ann": iam.User(name="ann", epoch="new")})
        assert [await use(of_key), await use(of_login)] == ["SignatureDoesNotMatch", "InvalidToken"]


@asynchronous
async def test_a_viewer_reads_an_operator_writes_and_only_an_admin_shares_or_deletes_a_bucket(tmp_path):
    requests = [("GET /data",), (PUT,), ("DELETE /data/key",), ("PUT /data/public", b"", {"x-amz-acl": "public-read"})]
    requests += [enable_versioning(), ("DELETE /data?policy",), ("DELETE /data",)]
    async with Objects(tmp_path) as objects:
        key = await objects.add_key("ann", iam_since_s=0.0)
        await objects.s3.open_up()
        for role, count in zip(iam.Role, (1, 3, 7), strict=True):
            objects.realm.give("ann", "default", role)
            assert [each for each in requests if (await objects.s3.ask(*each, key=key)).status != 403] == requests[
                :count
            ]


def policy_for(principal, action="s3:*"):
    statement = {"Effect": "Allow", "Principal": {"AWS": principal}, "Action": action, "Resource": "*"}
    return "PUT /data?policy", json.dumps({"Statement": statement}).encode()


@asynchronous
async def test_a_policy_or_a_grant_admits_only_the_user_and_the_action_that_it_names(tmp_path):
    async def admitted(*request):
        return [key.user for key in keys if (await s3.ask(*request, key=key)).code == "ok"]

    async with Objects(tmp_path) as objects:
        s3, keys = objects.s3, [await objects.add_key(name, "own") for name in ("ann", "bob")]
        await s3.open_up()
        await s3.ok(PUT, b"", {"x-amz-grant-read": 'id="bob"'})
        await s3.ok("PUT /data?acl", b"", {"x-amz-grant-read": 'id="ann"'})
        assert [await admitted(line) for line in ("GET /data/key", "GET /data", PUT)] == [["bob"], ["ann"], []]
        await s3.ok(PUT, b"", {"x-amz-acl": "authenticated-read"})
        assert (await s3.send("GET /data/key", b"", {})).status == 403
        await s3.ok(*policy_for("ann", "s3:DeleteObject"))
        batch = b"<Delete><Object><Key>key</Key><VersionId>null</VersionId></Object></Delete>"
        assert (await admitted("POST /data?delete", batch), await admitted("DELETE /data/key")) == ([], ["ann"])
        for block in (b"BlockPublicPolicy", b"RestrictPublicBuckets"):
            document = b"<PublicAccessBlockConfiguration><%b>true</%b></PublicAccessBlockConfiguration>" % (
                block,
                block,
            )
            await s3.ok("PUT /data?publicAccessBlock", document)
            assert (await s3.ask(*policy_for("*"))).status == 403


@asynchronous
async def test_an_object_with_a_customer_key_needs_that_key_and_a_private_connection(tmp_path):
    prefix, key = "x-amz-server-side-encryption-customer", b"k" * 32
    headers = {f"{prefix}-algorithm": "AES256", f"{prefix}-key": b64encode(key).decode()}
    headers[f"{prefix}-key-md5"] = b64encode(hashlib.md5(key).digest()).decode()
    async with Objects(tmp_path) as objects:
        await objects.s3.ok(PUT, b"secret", headers)
        for request in (
            ("GET /data/key",),
            ("GET /data/key?attributes", b"", {"x-amz-object-attributes": "ETag"}),
            ("PUT /data/copy", b"", {"x-amz-copy-source": "data/key"}),
            ("GET /data/key", b"", headers | {"x-forwarded-for": "192.0.2.1", "x-forwarded-proto": "http"}),
            (PUT, b"", headers | {f"{prefix}-key": b64encode(bytes(32)).decode()}),
        ):
            assert (await objects.s3.ask(*request)).status == 400, request


@asynchronous
async def test_the_metrics_page_of_a_closed_cluster_needs_the_certificate_of_a_machine(tmp_path, monkeypatch):
    monkeypatch.setattr("plasmacloud.base.files.machine_roster._store_certificates", [tmp_path / "n1.crt"])
    (tmp_path / "n1.machines").touch()
    async with Objects(tmp_path) as objects:
        assert (await objects.s3.send("GET /metrics", b"", {})).status == 403


@asynchronous
async def test_each_grant_permits_one_kind_of_request_until_acls_are_disabled(tmp_path):
    async def admitted():
        return [line for line in lines if (await s3.ask(line, key=ann)).code != "AccessDenied"]

    permitted = {
        "write": ["PUT /data/new"],
        "read-acp": ["GET /data?acl", "GET /data/key?acl"],
        "write-acp": ["PUT /data?acl", "PUT /data/key?acl"],
        "read": ["GET /data", "GET /data/key"],
    }
    lines = [*itertools.chain(*permitted.values()), "DELETE /data/key?versionId=null", "DELETE /data?policy"]
    async with Objects(tmp_path) as objects:
        s3, ann = objects.s3, await objects.add_key("ann", "own")
        await s3.open_up()
        for permission, expected in permitted.items():
            for line in (PUT, "PUT /data?acl"):
                await s3.ok(line, b"", {f"x-amz-grant-{permission}": 'id="ann"'})
            assert await admitted() == expected
        rule = b"<Rule><ObjectOwnership>BucketOwnerEnforced</ObjectOwnership></Rule>"
        await s3.ok("PUT /data?acl", b"", {"x-amz-acl": "private"})
        await s3.ok("PUT /data?ownershipControls", b"<OwnershipControls>%b</OwnershipControls>" % rule)
        assert await admitted() == []


def test_an_xml_document_costs_memory_in_proportion_to_its_size():
    names = "".join(f"<a{number}/>" for number in range(10_000))
    with memory_cap(100 << 20):
        assert len(read_xml(f'<Delete xmlns="{"x" * 1_000_000}">{names}</Delete>', "Delete")) == 10_000
        with pytest.raises(S3Error, match="tags and attributes"):
            read_xml("<a>" * 1_000_000, "Delete")


@asynchronous
async def test_the_stalled_uploads_of_one_user_leave_room_for_the_requests_of_another(tmp_path, monkeypatch):
    monkeypatch.setattr(gateway, "MOST_REQUESTS", 2)
    async with Objects(tmp_path) as objects:
        headers = signed("PUT /data/a", b"x", {"expect": "100-continue"}) | {"content-length": 1}
        head = "PUT /data/a HTTP/1.1\r\n" + "".join(f"{name}: {value}\r\n" for name, value in headers.items())
        reader, writer = await objects.s3.connect()
        writer.write(f"{head}\r\n".encode())
        assert b"100 Continue" in await reader.readline()
        assert (await objects.s3.ask("GET /data")).code == "SlowDown"
        await objects.s3.ok("GET /data", key=await objects.add_key("other"))
        writer.close()
