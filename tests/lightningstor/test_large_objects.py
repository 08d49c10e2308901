"""Copies, manifests and checksums of large objects, and the master keys that objects need."""

import asyncio
import base64
import hashlib
import socket
from unittest import mock

import boto3
import httpx
import pytest
from botocore.auth import S3SigV4QueryAuth
from botocore.awsrequest import AWSRequest
from botocore.config import Config
from botocore.credentials import Credentials
from s3_cluster import MIB, ROOT, S3Cluster, read, refused, upload_in_parts

from plasmacloud.client import SyncClient
from plasmacloud.common.s3_protocol.documents import fields
from plasmacloud.lightningstor import records
from plasmacloud.lightningstor.api import object_writes
from plasmacloud.lightningstor.api.gateway import refuse_head
from plasmacloud.lightningstor.api.request import S3Request
from plasmacloud.lightningstor.encryption import Keyring
from plasmacloud.lightningstor.http.server import serve_http
from plasmacloud.lightningstor.metadata.entries import version_key
from plasmacloud.lightningstor.metadata.manifests import ManifestCache
from plasmacloud.lightningstor.records import Blob, Part, Version
from plasmacloud.lightningstor.recovery.rebuild import Rebuilder, arrange
from support.wait import DEADLINE_S, wait_until, wait_until_async


@pytest.fixture(scope="module")
def objects(tmp_path_factory):
    directory = tmp_path_factory.mktemp("s3")
    (directory / "key").write_bytes(base64.b64encode(bytes(32)))
    flags = "--copies", "1", "--encryption-key-file", str(directory / "key"), "--trash-for", "100ms"
    with S3Cluster(directory, *flags, long_leases=True) as cluster:
        cluster.start("n1")
        yield cluster


def pieces_after_collection(objects):
    with SyncClient([objects.endpoint], timeout=DEADLINE_S) as client:
        wait_until(lambda: not client.get(records.TRASH, prefix=True).kvs, "the trash is empty")
    return objects.pieces("n1")


def relabel(s3, bucket, label, **more):
    request = {"CopySource": f"{bucket}/a", "Metadata": {"label": label}, "MetadataDirective": "REPLACE"}
    return s3.copy_object(Bucket=bucket, Key="a", **request, **more).get("VersionId", "null")


@pytest.mark.parametrize(("in_parts", "order"), [(True, 1), (False, -1)])
def test_new_metadata_writes_no_data_and_the_data_lasts_as_long_as_any_version(objects, s3, bucket, in_parts, order):
    before, body = pieces_after_collection(objects), b"x" * MIB
    options = {} if in_parts else {"ServerSideEncryption": "AES256"}
    if in_parts:
        upload_in_parts(s3, bucket, "a", [body])
    else:
        s3.put_object(Bucket=bucket, Key="a", Body=body, **options)
    stored, versions = objects.pieces("n1"), {}
    for number, status in enumerate(("", "Enabled", "Enabled", "Suspended", "Suspended")):
        if status:
            s3.put_bucket_versioning(Bucket=bucket, VersioningConfiguration={"Status": status})
        versions[relabel(s3, bucket, str(number), **options)] = str(number)
    assert len(versions) == 3
    for version, label in list(versions.items())[::order]:
        assert pieces_after_collection(objects) == stored
        response = s3.get_object(Bucket=bucket, Key="a", VersionId=version)
        assert (response["Body"].read(), response["Metadata"]) == (body, {"label": label})
        s3.delete_object(Bucket=bucket, Key="a", VersionId=version)
    assert pieces_after_collection(objects) == before
    assert not objects.sql("n1", "SELECT name FROM blocks EXCEPT SELECT name FROM pieces")
    (usage,) = (row for row in objects.ask("bucket", "list") if row["name"] == bucket)
    assert (usage["size_bytes"], usage["metadata_bytes"]) == (0, 0)


def test_a_copy_onto_itself_applies_a_new_checksum_or_key(s3, bucket):
    def customer(letter, prefix=""):
        return {f"{prefix}SSECustomerAlgorithm": "AES256", f"{prefix}SSECustomerKey": letter * 32}

    s3.put_object(Bucket=bucket, Key="a", Body=b"data")
    relabel(s3, bucket, "", ChecksumAlgorithm="SHA1")
    assert "ChecksumSHA1" in s3.head_object(Bucket=bucket, Key="a", ChecksumMode="ENABLED")
    relabel(s3, bucket, "", **customer("a"))
    relabel(s3, bucket, "", **customer("b"), **customer("a", "CopySource"))
    assert read(s3, bucket, "a", **customer("b")) == b"data"


def test_data_is_not_shared_with_a_concurrent_replacement(monkeypatch):
    monkeypatch.setattr(object_writes, "with_grants", mock.AsyncMock())
    change = mock.Mock(head=Version(etag="e", upload_id="replacement"), keeps_head=True)
    request = mock.AsyncMock(headers={}, change=lambda _, decide: decide(change))
    assert asyncio.run(object_writes._replace_metadata(request, Version(upload_id="source"), Version())) is None


def test_a_rebuild_writes_a_shared_manifest_once_because_the_store_refuses_duplicate_keys():
    client = mock.AsyncMock()
    rebuilder = Rebuilder(client, mock.Mock(), mock.Mock(), records.Rebuild(id="rebuild"))
    rebuilder._buckets, rebuilder._make_equal = {"files"}, mock.AsyncMock(return_value=0)
    rebuilder._manifests = {"id": records.pack([Part(1, Blob(bytes(16), 10, False))])}
    versions = [Version(place=place, upload_id="id", shared=True) for place in "12"]
    entries = [(version_key("files", "a", version.id), 1, records.pack(version)) for version in versions]
    asyncio.run(rebuilder._restore_range(entries, b"", b"\xff"))
    assert [op.key for op in client.txn.call_args_list[0].args[0].success] == [records.MANIFESTS + b"id"]


def test_a_rebuild_marks_an_original_as_shared_if_only_the_entry_of_its_copy_says_so():
    blob, other = (Blob(number.to_bytes(16), 10, False) for number in (1, 2))
    versions = Version(place="1", blob=blob, shared=True), Version(place="2", blob=blob), Version(place="3", blob=other)
    rebuilt = map(records.decode_version, arrange(b"files/a", versions).values())
    assert [version.shared for version in rebuilt] == [True, True, False]


def test_a_long_copy_sends_heartbeats_and_then_its_result_or_error(monkeypatch):
    async def handle(http):
        request = S3Request(http, mock.Mock(domains=()), "id")
        http.stream = mock.Mock(wraps=http.stream)
        async with request.kept_alive():
            await wait_until_async(lambda: http.stream.send.call_count > 2)
        failure = request.xml("Error", fields(Code="QuotaExceeded"), status=403)
        await http.answer(failure if "fails" in http.target else request.xml("CopyObjectResult", fields(ETag="e")))

    def copy(url):
        keys = {"aws_access_key_id": "key", "aws_secret_access_key": "secret"}
        s3 = boto3.client("s3", "us-east-1", endpoint_url=url, config=Config(retries={"total_max_attempts": 1}), **keys)
        assert s3.copy_object(Bucket="files", Key="b", CopySource="files/a")["CopyObjectResult"] == {"ETag": "e"}
        with refused("QuotaExceeded"):
            s3.copy_object(Bucket="files", Key="fails", CopySource="files/a")
        s3.close()

    async def main():
        async with serve_http(listener := socket.create_server(("127.0.0.1", 0)), handle, refuse_head, None):
            await asyncio.to_thread(copy, f"http://127.0.0.1:{listener.getsockname()[1]}")

    monkeypatch.setattr(f"{S3Request.__module__}._HEARTBEAT_S", 0.01)
    asyncio.run(main())


def test_ranges_of_10000_parts_fetch_the_manifest_once_and_touch_only_their_parts():
    blobs, client = [Blob(number.to_bytes(16), 10, False) for number in range(10_000)], mock.AsyncMock()
    client.get.return_value.first.value = records.pack([Part(1, blob) for blob in blobs])
    cache = ManifestCache(client)
    assert asyncio.run(cache.get("id")).locate(99_990, 100_000) == (blobs[-1:], 0, 10)
    assert asyncio.run(cache.get("id")).locate(19, 30) == (blobs[1:3], 9, 20)
    assert client.get.call_count == 1


def test_a_presigned_checksum_binds_the_body_unless_it_is_the_javascript_default(objects, bucket):
    def put(algorithm, digest, body):
        query = {f"x-amz-checksum-{algorithm}": base64.b64encode(digest).decode()}
        request = AWSRequest("PUT", str(httpx.URL(f"{objects.url()}/{bucket}/a", params=query)))
        S3SigV4QueryAuth(Credentials(*ROOT), "s3", "us-east-1").add_auth(request)
        return httpx.put(request.url, content=body, timeout=DEADLINE_S).status_code

    assert [put("sha256", hashlib.sha256(b"a").digest(), body) for body in (b"a", b"b")] == [200, 400]
    assert put("crc32", bytes(4), b"b") == 200


@pytest.mark.parametrize(("hashed", "code"), [(b"other", "BadDigest"), (b"aa", "InvalidPart")])
def test_the_checksum_of_a_whole_replica_must_match_the_listed_parts(objects, bucket, hashed, code):
    def add_checksum(request, **_):
        request.headers["x-plasma-checksum"] = f"SHA256:{base64.b64encode(hashlib.sha256(hashed).digest()).decode()}"

    s3, target = objects.client(), {"Bucket": bucket, "Key": "a"}
    target["UploadId"] = s3.create_multipart_upload(**target)["UploadId"]
    parts = [{"PartNumber": n, "ETag": s3.upload_part(**target, PartNumber=n, Body=b"a")["ETag"]} for n in (1, 2)]
    s3.meta.events.register("before-sign", add_checksum)
    with refused(code):
        s3.complete_multipart_upload(**target, MultipartUpload={"Parts": parts[:1]})


def test_the_status_names_a_master_key_that_objects_need_and_a_server_lacks(objects, s3, bucket):
    s3.put_object(Bucket=bucket, Key="a", Body=b"data", ServerSideEncryption="AES256")
    for key, serving in ((b"k" * 32, False), (bytes(32), True)):
        objects.servers["n1"].stop()
        (objects.directory / "key").write_bytes(base64.b64encode(key))
        objects.start("n1")
        status = objects.ask("heal", code=None)
        assert (status["serving"], Keyring([bytes(32)]).ids[0] in status["sentence"]) == (serving, not serving)
