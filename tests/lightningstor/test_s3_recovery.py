"""Operator mistakes: the metadata store is wiped, restored, damaged or full, and disks are not mounted."""

import asyncio
import contextlib
import json
import random
import shutil
import sqlite3
from datetime import UTC, datetime, timedelta
from unittest.mock import AsyncMock

import msgspec
import pytest
from botocore.exceptions import ClientError
from s3_cluster import MIB, S3Cluster, keys, read, refused

from plasmacloud.base.errors import StorageError
from plasmacloud.base.files.identity import accept_replacement
from plasmacloud.client import Client
from plasmacloud.client import ClientError as StoreError
from plasmacloud.common.s3_protocol.access_keys import AccessKey
from plasmacloud.lightningstor import records
from plasmacloud.lightningstor.metadata.catalog import Catalog
from plasmacloud.lightningstor.recovery.catalog_sync import CatalogSync
from served_cluster import http
from support.wait import DEADLINE_S, wait_until

pytestmark = [pytest.mark.slow]
NAMES = "n1", "n2", "n3"
LONG_LEASES = {"PLASMA_MIN_FAILURE_TIMEOUT": "15s"}
"""Unlike ``long_leases``, this does not delay the start of a new store. Registrations outlast its restart."""


def contents(s3):
    """Return all that a client can see of every version of every object."""
    found = {}
    for bucket in (each["Name"] for each in s3.list_buckets()["Buckets"]):
        listed = s3.list_object_versions(Bucket=bucket)
        found[bucket] = [listed.get("DeleteMarkers"), s3.get_bucket_versioning(Bucket=bucket).get("Status")]
        for version in listed.get("Versions", []):
            at = {"Bucket": bucket, "Key": version["Key"], "VersionId": version["VersionId"]}
            got = s3.get_object(**at)
            del got["ResponseMetadata"]
            found[bucket].append((version, hash(got.pop("Body").read()), got, s3.get_object_tagging(**at)["TagSet"]))
    return found


def usage(cluster):
    return [
        (each["name"], each["versions"], each["size_bytes"], each["metadata_bytes"])
        for each in cluster.ask("bucket", "list")
    ]


def upload(s3, bucket, key, *bodies):
    at = {"Bucket": bucket, "Key": key}
    at["UploadId"] = s3.create_multipart_upload(**at)["UploadId"]
    parts = [
        {"PartNumber": number, "ETag": s3.upload_part(**at, PartNumber=number, Body=body)["ETag"]}
        for number, body in enumerate(bodies, 1)
    ]
    return lambda: s3.complete_multipart_upload(**at, MultipartUpload={"Parts": parts})


def churn(s3, rng, steps):
    """Change a few keys at random, with versioning on and off."""
    for _ in range(steps):
        at = {"Bucket": rng.choice(["plain", "versions"]), "Key": rng.choice(["a", "a/b", "a b", "é"])}
        listed = s3.list_object_versions(Bucket=at["Bucket"])
        versions = [{"Key": each["Key"], "VersionId": each["VersionId"]} for each in listed.get("Versions", [])]
        match rng.randrange(8):
            case 0:
                s3.delete_object(**at)
            case 1 if versions:
                s3.delete_object(**at | rng.choice(versions))
            case 2 if versions:
                s3.put_object_tagging(
                    **at | rng.choice(versions), Tagging={"TagSet": [{"Key": "n", "Value": str(rng.random())}]}
                )
            case 3:
                status = rng.choice(["Enabled", "Enabled", "Suspended"])
                s3.put_bucket_versioning(Bucket="versions", VersioningConfiguration={"Status": status})
            case 4:
                upload(s3, at["Bucket"], at["Key"], rng.randbytes(100))()
            case _:
                s3.put_object(**at, Body=rng.randbytes(rng.choice([0, 100, 50_000])), Metadata={"n": str(rng.random())})


def replace_store(cluster, backup=None):
    """Kill the store, and start it empty or from a copy of its directory."""
    cluster.store.stop()
    shutil.rmtree(cluster.directory / "store")
    if backup:
        shutil.copytree(backup, cluster.directory / "store")
    cluster.store.start()


def says(cluster, words):
    def sentence():
        done = cluster.run("s3", "status", "-o", "json", code=None)
        return json.loads(done.stdout or "{}").get("sentence", "")

    wait_until(lambda: words in sentence(), f"status says: {words}")


def rebuilt(cluster, s3):
    report = cluster.ask("rebuild")
    wait_until(
        lambda: all(cluster.is_ready(name) for name, each in cluster.servers.items() if each.running),
        "all servers are ready",
    )
    return report, contents(s3)


def on_store(cluster, work):
    async def main():
        async with Client([cluster.endpoint], timeout=DEADLINE_S) as client:
            return await work(client)

    return asyncio.run(main())


@pytest.mark.extended
def test_a_restored_and_then_a_wiped_store_are_rebuilt_from_the_disks(tmp_path):
    with S3Cluster(tmp_path, "--trash-for", "100ms") as cluster:
        cluster.env |= LONG_LEASES
        cluster.start(*NAMES)
        s3, rng = cluster.client(), random.Random(1)
        for name in ("plain", "versions", "gone"):
            s3.create_bucket(Bucket=name)
        s3.create_bucket(Bucket="locked", ObjectLockEnabledForBucket=True)
        revoked = cluster.user("bob")
        churn(s3, rng, 40)
        s3.put_object(Bucket="plain", Key="deleted later", Body=b"1")
        complete = upload(s3, "plain", "parts", rng.randbytes(5 * MIB), b"end")
        cluster.wait_safe()
        cluster.store.stop()
        shutil.copytree(tmp_path / "store", tmp_path / "backup")
        cluster.store.start()
        wait_until(lambda: all(map(cluster.is_ready, NAMES)), "it serves again")

        cluster.run("s3", "user", "delete", "bob")
        ann = cluster.user("ann", "--policy", "readonly")
        complete()
        s3.delete_object(Bucket="plain", Key="deleted later")
        s3.delete_bucket(Bucket="gone")
        until = datetime.now(UTC) + timedelta(days=1)
        lock = {"ObjectLockMode": "COMPLIANCE", "ObjectLockRetainUntilDate": until}
        locked = s3.put_object(Bucket="locked", Key="k", Body=b"kept", **lock)["VersionId"]
        churn(s3, rng, 40)
        cluster.wait_safe()
        expected, used = contents(s3), usage(cluster)
        assert cluster.ask("rebuild")["changed"] == 0

        starts = {name: cluster.log(name).count("serving S3") for name in NAMES}
        replace_store(cluster, tmp_path / "backup")  # while the servers keep running
        says(cluster, "older than the disks")
        wait_until(
            lambda: all(cluster.log(name).count("serving S3") > starts[name] for name in NAMES),
            "all servers have reopened their listeners",
        )
        wait_until(lambda: cluster.is_ready("n1"), "it serves reads")
        with refused("ServiceUnavailable"):
            s3.put_object(Bucket="plain", Key="too early")
        assert rebuilt(cluster, s3)[1] == expected
        assert usage(cluster) == used
        with refused("InvalidAccessKeyId"):
            revoked.list_buckets()
        cluster.wait_safe()

        cluster.servers["n3"].kill()  # its disk misses the next changes
        churn(s3, rng, 40)
        expected, used = contents(s3), usage(cluster)
        for name in NAMES:
            cluster.servers[name].kill()
        replace_store(cluster)
        cluster.launch("n3")
        says(cluster, "has lost LightningStor's records")
        assert "disks of n1, n2 are offline" in cluster.run("s3", "rebuild", code=1).output
        with refused("ServiceUnavailable"):
            cluster.client("n3").list_buckets()
        cluster.launch("n1")
        wait_until(lambda: len(cluster.status()["servers"]) == 2, "n1 is registered")
        assert rebuilt(cluster, s3)[1] == expected
        assert usage(cluster) == used
        assert read(ann, "locked", "k") == b"kept"
        with refused("AccessDenied"):
            s3.delete_object(Bucket="locked", Key="k", VersionId=locked, BypassGovernanceRetention=True)
        newer = s3.put_object(Bucket="locked", Key="k", Body=b"newer")["VersionId"]
        assert [each["VersionId"] for each in s3.list_object_versions(Bucket="locked")["Versions"]] == [newer, locked]
        says(cluster, "without disks of n2")
        cluster.start("n2")
        cluster.wait_safe()


@pytest.fixture(scope="module")
def alone(tmp_path_factory):
    with S3Cluster(
        tmp_path_factory.mktemp("s3"), "--copies", "1", "--quarantine-for", "1s", long_leases=True
    ) as cluster:
        cluster.start("n1")
        cluster.client().create_bucket(Bucket="data")
        yield cluster


def heal(cluster, *flags):
    return cluster.ask("heal", *flags, code=1)  # one machine is never safe


def test_records_that_vanish_are_not_taken_for_deletions(alone):
    s3 = alone.client()
    for number in range(12):
        s3.put_object(Bucket="data", Key=f"k{number}", Body=b"1")
    expected, pieces = contents(s3), alone.pieces("n1")
    alone.run("kv", "put", records.EPOCH, json.dumps({"number": 9, "since_ms": records.now_ms()}))
    for prefix, alert in (("b/", "Garbage collection has stopped"), ("o/", "lacks 12 records")):
        alone.run("kv", "del", "--prefix", records.PREFIX.decode() + prefix)
        began_ms = records.now_ms()
        wait_until(
            lambda began_ms=began_ms: heal(alone) and records.now_ms() > began_ms + 1500, "the quarantine is over"
        )
        assert alert in heal(alone)["sentence"]
        assert alone.pieces("n1") == pieces
    assert rebuilt(alone, s3)[1] == expected
    assert heal(alone)["healing"]["last"]["orphans"] == 0


def test_orphans_are_deleted_after_quarantine_and_mass_deletion_needs_approval(alone):
    def plant(count):
        rows = ",".join(f"(x'{random.randbytes(12).hex()}000000010000000000', 0, x'00')" for _ in range(count))
        alone.sql("n1", f"INSERT INTO pieces (name, checksum, data) VALUES {rows}")

    alone.run("kv", "put", records.EPOCH, json.dumps({"number": 9, "since_ms": records.now_ms()}))
    pieces = alone.pieces("n1")
    plant(2)
    wait_until(lambda: heal(alone) and alone.pieces("n1") == pieces, "they are removed")
    plant(30)
    assert "--accept-orphans" in heal(alone)["sentence"]
    wait_until(lambda: heal(alone, "--accept-orphans") and alone.pieces("n1") == pieces, "they are removed")


def test_objects_from_before_the_catalog_are_converted(alone):
    s3 = alone.client()
    s3.put_object(Bucket="data", Key="old", Body=b"old")
    expected = contents(s3)
    alone.servers["n1"].stop(DEADLINE_S)
    for file in (alone.directory / "n1").glob("catalog.db*"):
        file.unlink()
    alone.run("kv", "del", records.CATALOG)
    alone.run("kv", "del", "--prefix", records.MARKS.decode())
    alone.start("n1")
    wait_until(lambda: heal(alone)["healing"]["last"]["cataloged"], "it is converted")
    with contextlib.closing(sqlite3.connect(alone.directory / "n1/catalog.db", timeout=DEADLINE_S)) as disk, disk:
        disk.execute("UPDATE entries SET value = x'00' WHERE key = ?", (b"o/data/old\0null",))
    heal(alone)
    alone.run("kv", "del", "--prefix", "/lightningstor/")
    says(alone, "has lost LightningStor's records")
    assert rebuilt(alone, s3)[1] == expected


def test_a_leased_access_key_never_reaches_the_disks(alone):
    async def lend(client):
        key = AccessKey(id="lent", secret="for a backup", user="backup")
        lease = await client.lease_grant(600)
        await client.put(records.ACCESS_KEYS + b"lent", msgspec.json.encode(key), lease=lease.id)
        return lease.id

    lease = on_store(alone, lend)
    heal(alone)
    on_store(alone, lambda client: client.lease_revoke(lease))
    assert heal(alone)["healing"]["last"]["missing"] == 0


def test_an_empty_mount_point_is_not_formatted(alone):
    path = alone.directory / "n1"
    alone.servers["n1"].stop(DEADLINE_S)
    path.rename(disk := path.with_name("unmounted"))
    path.mkdir()
    assert alone.launch("n1").wait(DEADLINE_S) == 6
    assert f"plasma drive replaced {path}" in alone.log("n1")
    assert not list(path.iterdir())
    disk.rename(path)
    alone.start("n1")
    alone.client().put_object(Bucket="data", Key="after", Body=b"1")

    alone.servers["n1"].stop(DEADLINE_S)
    shutil.rmtree(path)
    accept_replacement(path)
    alone.start("n1")


@pytest.mark.extended
def test_objects_leave_space_in_the_store_and_can_be_deleted_when_it_is_full(tmp_path):
    def fill(bucket):
        with pytest.raises(ClientError) as caught:  # noqa: PT012 - the last upload raises
            for number in range(2000):
                s3.put_object(Bucket=bucket, Key=f"k{number}", Metadata={"note": "m" * 8000})
        return caught.value.response["Error"]["Code"]

    async def flood(client):
        with pytest.raises(StoreError, match="space exceeded"):  # noqa: PT012 - the last put raises
            for number in range(2000):
                await client.put(f"other/{number}", bytes(100_000))

    cluster = S3Cluster(tmp_path, "--copies", "1", "--store-share", "10", store_flags=("--quota-backend-bytes", "8MiB"))
    with cluster:
        cluster.env |= LONG_LEASES
        cluster.start("n1")
        s3 = cluster.client()
        for name, *flags in (("small", "--quota", "100KiB"), ("few", "--max-objects", "3"), ("any",)):
            cluster.run("s3", "bucket", "create", name, *flags)
        assert [fill(name) for name in ("small", "few", "any")] == ["QuotaExceeded"] * 2 + ["InsufficientStorage"]
        assert len(keys(s3, "few")) == 3
        says(cluster, "reached its share")
        cluster.run("kv", "put", "a-failover", "1")

        on_store(cluster, flood)
        for key in keys(s3, "few"):
            s3.delete_object(Bucket="few", Key=key)
        s3.delete_bucket(Bucket="few")
        assert [each.name for each in on_store(cluster, lambda client: Catalog(client, "").buckets())] == [
            "any",
            "small",
        ]


@pytest.mark.extended
def test_the_metadata_moves_to_a_separate_store(tmp_path):
    with S3Cluster(tmp_path / "a", "--copies", "1") as cluster, S3Cluster(tmp_path / "b") as other:
        cluster.env |= LONG_LEASES
        cluster.start("n1")
        s3 = cluster.client()
        s3.create_bucket(Bucket="data")
        s3.put_object(Bucket="data", Key="before", Body=b"1")
        heal(cluster)
        cluster.servers["n1"].stop(DEADLINE_S)
        assert cluster.launch("n1", "--metadata-endpoints", cluster.endpoint).wait(DEADLINE_S) == 6
        cluster.launch("n1", "--metadata-endpoints", other.endpoint)
        says(cluster, "plasma s3 rebuild")
        rebuilt(cluster, s3)
        ann = cluster.user("ann", "--policy", "readwrite")
        ann.put_object(Bucket="data", Key="after", Body=b"2")
        assert keys(ann, "data") == ["after", "before"]
        stored = [
            on_store(each, lambda client: client.get(records.head_key("data", "after"))) for each in (cluster, other)
        ]
        assert [len(each.kvs) for each in stored] == [0, 1]
        says(cluster, "Objects are served")
        assert cluster.status()["metadata_endpoints"] == [other.endpoint]
        other.store.stop()
        says(cluster, "does not answer")
        assert http(f"{cluster.url()}/readyz")[0] == 503


def test_a_pass_copies_nothing_from_a_store_that_is_older_than_its_rebuild(tmp_path):
    copies, rebuilt_state = AsyncMock(), records.CatalogState(enabled=True, base=1 << 32)

    async def push(client):
        await client.put(records.BUCKETS + b"deleted", b"{}")
        await CatalogSync(client, copies, rebuilt_state).push_all(["disk"])

    with S3Cluster(tmp_path) as cluster, pytest.raises(StorageError, match="was restored"):
        on_store(cluster, push)
    assert copies.mock_calls == []
