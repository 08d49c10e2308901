"""Buckets come back from their backups whole, whatever their settings are, and despite damage."""

import asyncio
import json
import os
import random
import time
from base64 import b64encode
from datetime import UTC, datetime, timedelta
from unittest.mock import AsyncMock

import msgspec
import pytest
import zstandard
from botocore.exceptions import ClientError
from msgspec.structs import replace
from s3_cluster import MIB, ROOT, S3Cluster, keys, open_up, read

from plasmacloud.backup.catalog.addition import NewDestination, add_destination
from plasmacloud.backup.catalog.index import note_listing
from plasmacloud.backup.catalog.registry import Destinations
from plasmacloud.backup.chunks.blobs import FolderBlobs
from plasmacloud.backup.chunks.manifest import Manifest, StoredFile
from plasmacloud.backup.creation import take_backup
from plasmacloud.backup.destinations import BucketDestination, FolderDestination, open_destination
from plasmacloud.backup.management.deletion import BackupInUse, Selected, delete_backups
from plasmacloud.backup.services.bucket_restore import _upload
from plasmacloud.backup.services.buckets import BucketSource
from plasmacloud.backup.services.own_s3 import SMALL_BYTES, list_versions
from plasmacloud.base.errors import ExitCode, StorageError
from plasmacloud.client import Client
from plasmacloud.common.s3_protocol.access_keys import AccessKey
from plasmacloud.common.s3_protocol.accounts import S3Account, S3Path
from plasmacloud.common.s3_protocol.client import S3Client, S3Failed
from plasmacloud.lightningstor import records
from plasmacloud.lightningstor.metadata.catalog import Catalog
from plasmacloud.operations.api.backup_coverage_routes import _read_coverage
from support.wait import wait_until


@pytest.fixture(scope="module")
def objects(tmp_path_factory):
    directory = tmp_path_factory.mktemp("s3")
    (directory / "key").write_bytes(b64encode(bytes(32)))
    flags = "--copies", "1", "--encryption-key-file", str(directory / "key")
    with S3Cluster(directory, *flags, long_leases=True) as cluster:
        cluster.start("n1")
        yield cluster


@pytest.fixture
def call(objects):
    async def connected(work):
        async with Client([objects.endpoint], timeout=60) as client:
            return await work(client)

    return lambda work: asyncio.run(connected(work))


@pytest.fixture
def back_up(call, tmp_path):
    def back_up(bucket, kind=BucketSource, keep=9):
        place, source = FolderDestination(tmp_path / "buckets" / bucket), kind(bucket, None)
        return call(lambda client: take_backup(client, place, source, machine="n1", key=None, trial=True, keep=keep))

    return back_up


@pytest.fixture
def restore(objects, tmp_path):
    def restore(*arguments, code=0):
        return json.loads(objects.run("backup", "restore-bucket", tmp_path, *arguments, "-o", "json", code=code).stdout)

    return restore


def describe(s3, bucket):
    listing = s3.list_object_versions(Bucket=bucket)
    for version in listing.setdefault("Versions", []):
        names = {"Bucket": bucket, "Key": version["Key"], "VersionId": version["VersionId"]}
        answer = s3.get_object(**names, ChecksumMode="ENABLED")
        version |= answer | {"Body": answer["Body"].read(), "ResponseMetadata": None}
        version |= {"tags": s3.get_object_tagging(**names)["TagSet"], "acl": s3.get_object_acl(**names)["Grants"]}
    return listing["Versions"], listing.get("DeleteMarkers")


def edit_head(call, bucket, key, **changes):
    async def edit(client):
        stored = (await client.get(records.head_key(bucket, key))).first
        await client.put(stored.key, records.pack(replace(records.decode_version(stored.value), **changes)))

    call(edit)


def test_all_versions_and_later_changes_come_back_despite_the_settings(s3, bucket, call, back_up, restore):
    contract, parts = {"Bucket": bucket, "Key": "a contract"}, {"Bucket": bucket, "Key": "parts"}
    s3.put_object(**contract, Body=b"unversioned")
    s3.put_bucket_versioning(Bucket=bucket, VersioningConfiguration={"Status": "Enabled"})
    s3.put_object(
        **contract, Body=b"signed", Tagging="state=draft", Metadata={"by": "ann"}, ServerSideEncryption="AES256"
    )
    s3.put_object(Bucket=bucket, Key="deleted", Body=b"", ChecksumAlgorithm="SHA256")
    parts["UploadId"] = s3.create_multipart_upload(**parts, ServerSideEncryption="AES256")["UploadId"]
    uploaded = [
        {"PartNumber": number, "ETag": s3.upload_part(**parts, PartNumber=number, Body=body)["ETag"]}
        for number, body in ((2, b"x" * 5 * MIB), (7, b"end"))
    ]
    s3.complete_multipart_upload(**parts, MultipartUpload={"Parts": uploaded})
    back_up(bucket)
    lock = {"ObjectLockEnabled": "Enabled", "Rule": {"DefaultRetention": {"Mode": "COMPLIANCE", "Days": 1}}}
    s3.put_object_lock_configuration(Bucket=bucket, ObjectLockConfiguration=lock)
    s3.delete_object(Bucket=bucket, Key="deleted")
    s3.put_object_legal_hold(**contract, LegalHold={"Status": "ON"})
    s3.put_object_retention(
        **contract, Retention={"Mode": "COMPLIANCE", "RetainUntilDate": datetime.now(UTC) + timedelta(3650)}
    )
    s3.put_object_tagging(**contract, Tagging={"TagSet": [{"Key": "state", "Value": "final"}]})
    open_up(s3, bucket)
    s3.put_object_acl(**contract, ACL="public-read")
    deny = {"Effect": "Deny", "Principal": "*", "Action": "s3:*", "Resource": f"arn:aws:s3:::{bucket}/*"}
    s3.put_bucket_policy(Bucket=bucket, Policy=json.dumps({"Version": "2012-10-17", "Statement": [deny]}))
    call(lambda client: Catalog(client, records.OPERATOR).update_bucket(bucket, lambda it: replace(it, quota_bytes=1)))
    assert back_up(bucket).read_bytes == 0

    assert [restore(bucket, "--as", "whole")["restored"] for _ in range(2)] == [5, 0]
    assert describe(s3, "whole") == describe(s3, bucket)
    assert ":::whole/*" in s3.get_bucket_policy(Bucket="whole")["Policy"]
    usage = [call(lambda client, name=name: Catalog(client, "").usage(name)) for name in (bucket, "whole")]
    assert usage[0] == usage[1]


def change_randomly(s3, bucket, chance):
    """Write or delete an object, or change or delete one of the bucket's versions."""
    listing, key, text = s3.list_object_versions(Bucket=bucket), chance.choice("ab"), chance.randbytes(4).hex()
    step = chance.choice(["put", "put", "put", "delete", "purge", "tag", "acl", "protect"])
    versions = listing.get("Versions", []) + (listing.get("DeleteMarkers", []) if step == "purge" else [])
    if step == "put" or not versions:
        options = chance.choice([{}, {"ServerSideEncryption": "AES256"}, {"ChecksumAlgorithm": "SHA256"}])
        s3.put_object(Bucket=bucket, Key=key, Body=chance.choice(["", "same", text]), Metadata={"m": text}, **options)
        return
    chosen, has_locks = chance.choice(versions), bucket.endswith("locked")
    version = {"Bucket": bucket, "Key": chosen["Key"], "VersionId": chosen["VersionId"]}
    if step == "delete":
        s3.delete_object(Bucket=bucket, Key=key)
    elif step == "purge":
        if has_locks and "ETag" in chosen:
            s3.put_object_legal_hold(**version, LegalHold={"Status": "OFF"})
        s3.delete_object(**version, **({"BypassGovernanceRetention": True} if has_locks else {}))
    elif step == "tag":
        s3.put_object_tagging(**version, Tagging={"TagSet": [{"Key": "t", "Value": text}]})
    elif step == "acl":
        open_up(s3, bucket)
        s3.put_object_acl(**version, ACL=chance.choice(["private", "public-read"]))
    elif has_locks:
        s3.put_object_legal_hold(**version, LegalHold={"Status": chance.choice(["ON", "OFF"])})
        retention = {"Mode": "GOVERNANCE", "RetainUntilDate": datetime.now(UTC) + timedelta(chance.randint(1, 99))}
        s3.put_object_retention(**version, Retention=retention, BypassGovernanceRetention=True)
    else:
        status = "Suspended" if s3.get_bucket_versioning(Bucket=bucket).get("Status") == "Enabled" else "Enabled"
        s3.put_bucket_versioning(Bucket=bucket, VersioningConfiguration={"Status": status})


@pytest.mark.parametrize("seed", range(int(os.environ.get("BUCKET_HISTORIES", "2"))))
def test_every_good_backup_of_a_random_history_restores_exactly(objects, s3, back_up, restore, tmp_path, seed):
    chance, bucket, expected = random.Random(seed), f"history-{seed}{'-locked' * (seed % 2)}", {}
    place = FolderDestination(tmp_path / "buckets" / bucket)
    s3.create_bucket(Bucket=bucket, ObjectLockEnabledForBucket=bool(seed % 2))
    for turn in range(4):
        for _ in range(chance.randint(3, 10)):
            change_randomly(s3, bucket, chance)
        backup = back_up(bucket, keep=chance.randint(1, 3))
        assert backup.proven, "a new backup heals all known damage"
        expected[backup.name] = describe(s3, bucket)
        if chance.random() < 0.4:
            file = chance.choice(sorted([*tmp_path.glob("**/chunks/*/*"), *tmp_path.glob("**/*.backup")]))
            file.write_bytes(b"rot") if chance.random() < 0.5 else file.unlink()
            objects.run("backup", "verify", tmp_path, code=7)
        for number, good in enumerate(each for each in asyncio.run(place.backups()) if each.proven):
            restore(bucket, good.name, "--as", copy := f"{bucket}-{turn}-{number}")
            assert describe(s3, copy) == expected[good.name]
            assert restore(bucket, good.name, "--as", copy)["restored"] == 0


def test_newer_writes_stay_current_and_deleted_objects_return(s3, bucket, call, back_up, restore):
    s3.create_bucket(Bucket="in-use")
    for name in (bucket, "in-use"):
        s3.put_bucket_versioning(Bucket=name, VersioningConfiguration={"Status": "Enabled"})
    for key in ("before", "after", "deleted"):
        s3.put_object(Bucket=bucket, Key=key, Body=b"old")
        edit_head(call, bucket, key, place="7000000000000000")  # as if from a store with far higher revisions
    back_up(bucket)
    s3.put_object(Bucket="in-use", Key="before", Body=b"newer")
    assert restore(bucket, "--as", "in-use")["restored"] == 3
    s3.put_object(Bucket="in-use", Key="after", Body=b"newer")
    s3.delete_object(Bucket="in-use", Key="deleted")
    assert restore(bucket, "--as", "in-use")["restored"] == 1
    versions, _ = describe(s3, "in-use")
    assert [each["Body"] for each in versions] == [b"newer", b"old", b"newer", b"old", b"old", b"old"]
    assert versions == sorted(versions, key=lambda each: (each["Key"], each["VersionId"]))
    assert read(s3, "in-use", "deleted") == b"old"


def test_small_objects_travel_concurrently_but_large_ones_and_the_versions_of_a_key_do_not(
    s3, bucket, back_up, restore, monkeypatch
):
    s3.put_bucket_versioning(Bucket=bucket, VersioningConfiguration={"Status": "Enabled"})
    for key in (*(f"small{number}" for number in range(8)), "small0", "small0", "large1", "large2"):
        s3.put_object(Bucket=bucket, Key=key, Body=os.urandom(SMALL_BYTES + 1 if "large" in key else 9))
    send, read_file, in_flight, sent, files = S3Client._send, FolderBlobs.read, [], [], []

    async def watched(self, method, target, *rest):
        in_flight.append(key := target.rpartition("/")[2].partition("?")[0])
        sent.append(list(in_flight))
        try:
            return await send(self, method, target, *rest)
        finally:
            in_flight.remove(key)

    monkeypatch.setattr(S3Client, "_send", watched)
    for transfer in (lambda: back_up(bucket), lambda: restore(bucket, "--as", "overlapped")):
        monkeypatch.setattr(FolderBlobs, "read", lambda it, *asked: files.append(asked[0]) or read_file(it, *asked))
        del sent[:], files[:]
        transfer()
        assert (len(sent), max(map(len, sent)) > 1) == (12, True)
        assert not [each for each in sent if each.count("small0") > 1 or {"large1", "large2"} <= set(each)]
        assert len({name for name in files if name.startswith("chunks/")}) == 1
    assert sum(name.startswith("chunks/") for name in files) == 1
    assert describe(s3, "overlapped") == describe(s3, bucket)


def test_small_objects_between_large_ones_do_not_cause_a_second_download(s3, bucket, back_up, restore, monkeypatch):
    for number in range(4):
        s3.put_object(Bucket=bucket, Key=f"{number}.jpg", Body=os.urandom(SMALL_BYTES + 1))
        s3.put_object(Bucket=bucket, Key=f"{number}.json", Body=os.urandom(9))
        back_up(bucket)  # Each pair gets its own chunk.
    read_file, files = FolderBlobs.read, []
    monkeypatch.setattr("plasmacloud.backup.chunks.reader._CACHED", 2)
    monkeypatch.setattr(FolderBlobs, "read", lambda it, *asked: files.append(asked[0]) or read_file(it, *asked))
    assert restore(bucket, "--as", "photos")["restored"] == 8
    assert sum(name.startswith("chunks/") for name in files) == 4


def test_a_restore_that_fails_at_a_current_version_does_not_serve_an_older_one(
    objects, s3, bucket, back_up, tmp_path, monkeypatch
):
    async def upload(client, path, saved, reader, item):
        if item == "key":
            raise StorageError("the share is gone")
        await asyncio.sleep(0.5 if item == "earlier" else 0)  # The failure is noticed only after this upload.
        await _upload(client, path, saved, reader, item)

    s3.put_bucket_versioning(Bucket=bucket, VersioningConfiguration={"Status": "Enabled"})
    for key, body in (("earlier", b"slow"), ("key", b"old"), ("key", b"new")):
        s3.put_object(Bucket=bucket, Key=key, Body=body)
    back_up(bucket)
    monkeypatch.setattr("plasmacloud.backup.services.bucket_restore._upload", upload)
    objects.run("backup", "restore-bucket", tmp_path, bucket, "--as", "interrupted", code=StorageError.exit_code)
    assert keys(s3, "interrupted") == ["earlier"]


def test_objects_that_change_after_the_listing_are_saved_as_they_are_then(s3, bucket, back_up, restore, monkeypatch):
    async def list_then_change(*arguments):
        listing = await list_versions(*arguments)
        s3.put_object(Bucket=bucket, Key="overwritten", Body=b"new")
        s3.delete_object(Bucket=bucket, Key="deleted")
        return listing

    for key in ("deleted", "kept", "overwritten"):
        s3.put_object(Bucket=bucket, Key=key, Body=b"old")
    monkeypatch.setattr("plasmacloud.backup.services.buckets.list_versions", list_then_change)
    assert back_up(bucket).proven
    assert restore(bucket, "--as", "changed-meanwhile")["restored"] == 2
    assert describe(s3, "changed-meanwhile") == describe(s3, bucket)


@pytest.mark.parametrize("size_bytes", [9, SMALL_BYTES + 1])
def test_ciphertext_is_not_saved_with_the_key_of_an_equal_object_that_it_replaced(
    s3, bucket, back_up, restore, monkeypatch, size_bytes
):
    def put():
        s3.put_object(Bucket=bucket, Key="same", Body=b"x" * size_bytes, ServerSideEncryption="AES256")

    async def list_then_overwrite(*arguments):
        listing = await list_versions(*arguments)
        put()
        return listing

    put()
    monkeypatch.setattr("plasmacloud.backup.services.buckets.list_versions", list_then_overwrite)
    assert back_up(bucket, lambda *source: BucketSource(*source).without_secrets()).proven
    assert restore(bucket, "--as", f"{bucket}-2")["restored"] == 1
    assert read(s3, f"{bucket}-2", "same") == b"x" * size_bytes


@pytest.mark.parametrize("streamed", [False, True])
def test_a_missing_chunk_costs_only_its_own_objects(
    objects, s3, bucket, back_up, restore, tmp_path, monkeypatch, streamed
):
    if streamed:
        monkeypatch.setattr("plasmacloud.common.s3_protocol.client._PART_BYTES", 1)
    for key in "ab":
        s3.put_object(Bucket=bucket, Key=key, Body=os.urandom(100))
        back_up(bucket)
    (chunk := min(tmp_path.glob("buckets/*/chunks/*/*"))).rename(tmp_path / "aside")
    assert "is missing" in restore(bucket, "--as", f"{bucket}-2", code=7)["missing"]["a"]
    assert keys(s3, f"{bucket}-2") == ["b"]
    assert "2 of 2 backups did not pass" in objects.run("backup", "verify", tmp_path, code=7).stderr
    (tmp_path / "aside").rename(chunk)
    assert restore(bucket, "--as", f"{bucket}-2")["restored"] == 1
    assert describe(s3, f"{bucket}-2") == describe(s3, bucket)


def test_sse_c_objects_come_back_as_ciphertext_that_only_their_key_reads(s3, bucket, call, back_up, restore, tmp_path):
    key, secret = {"SSECustomerAlgorithm": "AES256", "SSECustomerKey": "k" * 32}, b"secret" * 20_000
    bodies, parts = {"empty": b"", "whole": secret}, {"Bucket": bucket, "Key": "parts", **key}
    for name, body in bodies.items():
        s3.put_object(Bucket=bucket, Key=name, Body=body, **key)
    parts["UploadId"] = s3.create_multipart_upload(**parts)["UploadId"]
    uploaded = [
        {"PartNumber": number, "ETag": s3.upload_part(**parts, PartNumber=number, Body=body)["ETag"]}
        for number, body in ((2, bytes(5 * MIB)), (7, secret))
    ]
    s3.complete_multipart_upload(**parts, MultipartUpload={"Parts": uploaded})
    bodies["parts"] = bytes(5 * MIB) + secret
    first = back_up(bucket)
    assert (first.proven, first.skipped, first.size_bytes > 5 * MIB) == (True, 0, True)  # Zeros would be compressed.
    assert back_up(bucket).read_bytes == 0

    assert [restore(bucket, "--as", "sse-c-1")["restored"] for _ in range(2)] == [3, 0]
    back_up("sse-c-1")
    restore("sse-c-1", "--as", "sse-c-2")
    for name, body in bodies.items():
        s3.delete_object(Bucket="sse-c-1", Key=name)
        assert read(s3, "sse-c-2", name, **key) == body
    assert read(s3, "sse-c-2", "parts", Range=f"bytes={5 * MIB - 1}-{5 * MIB + 5}", **key) == b"\0secret"
    with pytest.raises(ClientError, match="different customer key"):
        read(s3, "sse-c-2", "whole", **key | {"SSECustomerKey": "x" * 32})
    usage = [call(lambda client, name=name: Catalog(client, "").usage(name)) for name in (bucket, "sse-c-2")]
    assert usage[0].size == usage[1].size
    etags = [[it["ETag"] for it in s3.list_objects_v2(Bucket=name)["Contents"]] for name in (bucket, "sse-c-2")]
    assert etags[0] == etags[1]


def test_objects_whose_keys_are_unavailable_are_reported(s3, bucket, call, back_up, restore, monkeypatch):
    monkeypatch.setattr(
        "plasmacloud.backup.services.buckets.allows", AsyncMock(return_value=False)
    )  # during an upgrade
    for key, sealed_key in (("client", b"C" + bytes(40)), ("master", b"S" + bytes(40)), ("plain", b"")):
        s3.put_object(Bucket=bucket, Key=key, Body=b"data")
        edit_head(call, bucket, key, sealed_key=sealed_key)
    backup = back_up(bucket)
    assert (backup.proven, backup.skipped, "master key" in backup.problem) == (False, 1, True)
    assert list(restore(bucket, "--as", "readable", code=7)["missing"]) == ["master"]
    assert keys(s3, "readable") == ["plain"]


def test_an_unencrypted_destination_gets_sse_s3_objects_only_as_ciphertext(
    objects, s3, bucket, back_up, restore, tmp_path
):
    def in_clear():
        return [b"salary" in zstandard.decompress(it.read_bytes()) for it in tmp_path.glob("buckets/*/chunks/*/*")]

    names = {"Bucket": bucket, "Key": "parts"}
    for key, body in (("whole", b"salary"), ("empty", b"")):
        s3.put_object(Bucket=bucket, Key=key, Body=body, ServerSideEncryption="AES256")
    upload = {"UploadId": s3.create_multipart_upload(**names, ServerSideEncryption="AES256")["UploadId"]}
    etag = s3.upload_part(**names, **upload, PartNumber=1, Body=b"salary" * 20000)["ETag"]
    s3.complete_multipart_upload(**names, **upload, MultipartUpload={"Parts": [{"PartNumber": 1, "ETag": etag}]})
    s3.put_object(Bucket=bucket, Key="plain", Body=b"data")
    back_up(bucket)  # as an earlier release did
    assert any(in_clear())
    for reads in (True, False):
        backup = back_up(bucket, kind=lambda *arguments: BucketSource(*arguments).without_secrets(), keep=1)
        assert (backup.proven, bool(backup.read_bytes), set(in_clear())) == (True, reads, {False})
    item = ("--of", f"buckets/{bucket}", "--item", "whole", "--to", tmp_path / "fetched")
    assert "only the ciphertext" in objects.run("backup", "fetch", tmp_path, *item, code=ExitCode.CONFIG).stderr
    assert restore(bucket, "--as", "from-ciphertext")["restored"] == 4
    assert describe(s3, "from-ciphertext") == describe(s3, bucket)


def state_of(call, bucket):
    rows = call(lambda client: _read_coverage(client, None)).sources
    return next(each.state for each in rows if each.source == f"buckets/{bucket}")


def run_backup(call, place, source, key=None):
    async def run(client):
        backup = await take_backup(client, folder, source, machine="n1", key=key, trial=True, keep=1)
        await note_listing(client, str(place), source.below, await folder.backups())
        return backup

    folder = place.below(source.below)
    return call(run)


def test_a_backup_of_ciphertext_protects_only_once_the_master_key_is_confirmed(objects, s3, bucket, call, tmp_path):
    s3.put_object(Bucket=bucket, Key="a", Body=b"salary", ServerSideEncryption="AES256")
    run_backup(call, FolderDestination(tmp_path / "nas"), BucketSource(bucket, None).without_secrets())
    for key, code in ((b"x" * 32, ExitCode.CONFIG), (bytes(32), 0)):
        assert state_of(call, bucket) == "master key unconfirmed"
        (copy := tmp_path / "copy").write_bytes(b64encode(key))
        objects.run("backup", "confirm-master-key", "--key-file", copy, code=code)
    assert state_of(call, bucket) == "ok"


def test_a_backup_in_the_clusters_own_object_storage_is_no_protection(objects, s3, bucket, call, tmp_path):
    s3.create_bucket(Bucket="inside")
    account, source = (
        S3Account(endpoint=objects.url(), access_key=ROOT[0], secret_key=ROOT[1]),
        BucketSource(bucket, None),
    )
    run_backup(call, BucketDestination(account, S3Path("inside", "plasma")), source, bytes(32))
    assert state_of(call, bucket) == "only in this cluster"
    run_backup(call, FolderDestination(tmp_path), source, bytes(32))
    assert state_of(call, bucket) == "ok"


def test_a_restore_uses_the_clusters_key_and_so_refuses_a_forged_backup(objects, s3, bucket, call, restore, tmp_path):
    place, source = FolderDestination(tmp_path), BucketSource(bucket, None)
    call(lambda client: add_destination(client, Destinations(), "nas", NewDestination(place=str(place), key="5a" * 32)))
    s3.put_object(Bucket=bucket, Key="a", Body=b"data")
    run_backup(call, place, source)
    (link := tmp_path / "link").symlink_to(tmp_path)
    assert "is not encrypted" in objects.run("backup", "restore-bucket", link, bucket, code=ExitCode.STORAGE).stderr
    assert restore(bucket, "--as", "trusted", "--unencrypted")["restored"] == 1
    run_backup(call, place, source, b"\x5a" * 32)
    assert restore(bucket, "--as", "genuine")["restored"] == 1


def test_a_restore_does_not_overwrite_the_replica(objects, s3, bucket, call, back_up, restore):
    s3.create_bucket(Bucket="offsite")
    s3.put_object(Bucket="offsite", Key="ledger", Body=b"Tuesday")
    for key in ("ledger", "other"):
        s3.put_object(Bucket=bucket, Key=key, Body=b"Monday")
    back_up(bucket)
    account = S3Account(endpoint=objects.url(), access_key=ROOT[0], secret_key=ROOT[1])
    remote = records.RemoteBucket(account, "offsite", "", deletes=True, seeded=True)
    empty = records.Bucket(name="replicated", owner="ann", created_ms=1, remote=remote)
    call(lambda client: Catalog(client, records.OPERATOR).create_bucket(empty))
    restore(bucket, "--as", "replicated")
    wait_until(lambda: not call(lambda client: client.get(records.outbox_key("replicated"), prefix=True)).kvs)
    assert [read(s3, "offsite", key) for key in ("ledger", "other")] == [b"Tuesday", b"Monday"]


def test_a_backup_in_the_format_of_0_3_0_is_restored_and_continued(s3, bucket, back_up, restore):
    s3.put_object(Bucket=bucket, Key="a", Body=b"data")
    (listed,) = s3.list_objects_v2(Bucket=bucket)["Contents"]

    class OldSource(BucketSource):
        async def save_chunks(self, client, writer):
            version = f"{listed['ETag']} {listed['LastModified']:%FT%T.%f}"[:-3] + "Z"
            file = StoredFile(4, await writer.add(0, b"data"), version, {"content-type": "a/b", "x-amz-tagging": "k=v"})
            settings = msgspec.json.encode(records.Bucket(name=bucket, owner="ann", created_ms=1))
            return await writer.finish(Manifest(source=self.below, settings=settings), {"a": file})

    back_up(bucket, OldSource)
    restore(bucket, "--as", "from-old")
    (version,), _ = describe(s3, "from-old")
    assert (version["Body"], version["ContentType"], version["tags"]) == (b"data", "a/b", [{"Key": "k", "Value": "v"}])
    assert back_up(bucket).read_bytes == 0


@pytest.mark.parametrize("method", ["GET", "PUT", "POST"])
def test_an_ordinary_key_cannot_use_the_restore_requests(objects, bucket, method):
    async def request():
        async with S3Client(S3Account(endpoint=objects.url(), access_key=ROOT[0], secret_key=ROOT[1])) as s3:
            await s3.ask(method, S3Path(bucket, "a"), **{"plasma-restore": ""})

    with pytest.raises(S3Failed, match="AccessDenied"):
        asyncio.run(request())


def test_a_locked_destination_works_with_a_key_that_cannot_delete(objects, s3, bucket, call, tmp_path):
    def credentials(key, secret):
        (file := tmp_path / key).write_text(
            f"endpoint_url = {objects.url()}\naws_access_key_id = {key}\naws_secret_access_key = {secret}\n"
        )
        return file

    s3.create_bucket(Bucket="vault", ObjectLockEnabledForBucket=True)
    lock = {"ObjectLockEnabled": "Enabled", "Rule": {"DefaultRetention": {"Mode": "COMPLIANCE", "Days": 4}}}
    s3.put_object_lock_configuration(Bucket="vault", ObjectLockConfiguration=lock)
    actions = ["s3:ListBucket", "s3:GetObject", "s3:PutObject", "s3:GetObjectRetention", "s3:PutObjectRetention"]
    policy = {"Version": "2012-10-17", "Statement": [{"Effect": "Allow", "Action": actions, "Resource": "*"}]}
    key = AccessKey(id="append", secret="secret", user="append", policies={"append": json.dumps(policy)})
    call(lambda client: client.put(records.ACCESS_KEYS + b"append", msgspec.json.encode(key)))
    s3.put_object(Bucket="vault", Key="retention.json", Body=b'{"last": 1}')
    s3.put_object(Bucket=bucket, Key="a", Body=b"data")
    place, source = (
        open_destination(f"s3://vault/buckets/{bucket}", credentials("append", "secret")),
        BucketSource(bucket, None),
    )
    for _ in range(2):
        backup = call(lambda client: take_backup(client, place, source, machine="n1", key=None, trial=True, keep=1))
        assert (backup.proven, backup.failure) == (True, "")
    until = {each: s3.head_object(Bucket="vault", Key=each)["ObjectLockRetainUntilDate"] for each in keys(s3, "vault")}
    assert "/chunks/" in max(until, key=until.get)

    root = ("--s3-credentials", credentials(*ROOT))
    (listed,) = json.loads(objects.run("backup", "catalog", "s3://vault", *root, "-o", "json").stdout)["sources"]
    assert (listed["backups"], listed["lock_mode"]) == (2, "compliance")
    assert listed["locked_until_ns"] > time.time_ns() + 3 * 86400 * 10**9
    assert listed["used_bytes"] > backup.size_bytes
    with pytest.raises(BackupInUse, match="is locked until"):
        call(lambda client: delete_backups(client, [Selected("", place, "", [backup])]))
    s3.create_bucket(Bucket="mirror")
    from_s3, to_s3 = (("--from-s3-credentials", root[1]), ("--to-s3-credentials", root[1]))
    assert "copied 2 " in objects.run("backup", "copy", "s3://vault", "s3://mirror/a", *from_s3, *to_s3).stdout
    assert "copied 0 " in objects.run("backup", "copy", "s3://vault", "s3://mirror/a", *from_s3, *to_s3).stdout
    objects.run("backup", "restore-bucket", "s3://mirror/a", bucket, "--as", "mirrored", *root)
    assert read(s3, "mirrored", "a") == b"data"
    assert "deleted 1 backups" in objects.run("backup", "prune", "s3://vault", *root).stdout
    before = datetime.now(UTC)
    wait_until(lambda: int(time.time()) > before.timestamp(), "the next second, since listings show whole seconds")
    for each in keys(s3, "vault"):
        s3.put_object(Bucket="vault", Key=each, Body=b"overwritten")
        s3.delete_object(Bucket="vault", Key=each)
    objects.run("backup", "restore-bucket", f"s3://vault?at={before.isoformat()}", bucket, "--as", "rescued", *root)
    assert read(s3, "rescued", "a") == b"data"


def test_an_empty_upload_has_the_checksum_that_amazon_requires_under_object_lock(objects, bucket):
    async def sent_headers():
        account = S3Account(endpoint=objects.url(), access_key=ROOT[0], secret_key=ROOT[1])
        async with S3Client(account) as s3, s3.open("PUT", S3Path(bucket, "empty")) as answer:
            return answer.request_info.headers

    assert asyncio.run(sent_headers())["content-md5"] == "1B2M2Y8AsgTpgAmY7PhCfg=="
