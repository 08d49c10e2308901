"""Skipped and cached metadata reads must not change the result of a request."""

import asyncio
import contextlib
import random
from datetime import UTC, datetime

import pytest
from msgspec.structs import replace

from plasmacloud.client import Client, RequestRefused
from plasmacloud.common.s3_protocol.documents import escape, parse
from plasmacloud.lightningstor import records
from plasmacloud.lightningstor.api.listings import _contents
from plasmacloud.lightningstor.errors import S3Error
from plasmacloud.lightningstor.metadata.catalog import Catalog
from plasmacloud.lightningstor.metadata.listing import walk
from plasmacloud.lightningstor.metadata.object_change import HeadState
from plasmacloud.lightningstor.records import Blob, Version
from plasmacloud.rpc.status import StatusCode
from support.wait import DEADLINE_S


class Counting(Client):
    reads = 0

    async def txn(self, txn):
        self.reads += txn.read_only
        return await super().txn(txn)


@contextlib.asynccontextmanager
async def writing(objects, name):
    """Yield a ``put`` that assumes at first that the key is missing, and returns the head that it finds."""
    async with Counting([objects.endpoint], timeout=DEADLINE_S) as client:
        catalog = Catalog(client, "test")
        bucket = next(each for each in await catalog.buckets() if each.name == name)
        seen = HeadState((await catalog.read(b"any")).revision, None, 0)

        async def decide(change):
            change.adopt(blob := Blob(change.key.encode().rjust(12) + (1).to_bytes(4), 100, False))
            await change.add(Version(size=100, blob=blob))
            return change.head

        await catalog.change(bucket, "first", decide, seen)
        client.reads = 0
        yield catalog, lambda key: catalog.change(bucket, key, decide, seen)


def test_a_write_reuses_the_admission_read_unless_it_conflicts(objects, s3, bucket):
    async def main():
        async with writing(objects, bucket) as (catalog, put):
            assert (await put("a"), await put("b"), catalog.client.reads) == (None, None, 0)
            s3.put_object(Bucket=bucket, Key="c", Body=b"abc")
            assert (await put("c")).size == 3
            assert (await catalog.usage(bucket)).size == 400
            assert (await put("d"), catalog.client.reads) == (None, 2), "after a conflict it reads first"

    asyncio.run(main())


def test_a_write_uses_the_bucket_settings_at_commit_time(objects, s3, bucket):
    async def main():
        async with writing(objects, bucket) as (catalog, put):
            s3.put_bucket_versioning(Bucket=bucket, VersioningConfiguration={"Status": "Enabled"})
            await put("a")
            assert s3.head_object(Bucket=bucket, Key="a")["VersionId"] != "null"
        async with writing(objects, bucket) as (catalog, put):
            await catalog.update_bucket(bucket, lambda found: replace(found, quota_bytes=350))
            with pytest.raises(S3Error, match="has a quota of 350 bytes"):
                await put("b")

    asyncio.run(main())


def test_a_new_version_does_not_reuse_the_id_of_a_deleted_one(objects, s3, bucket):
    async def main():
        async with writing(objects, bucket) as (_, put):
            await put("a")
            gone = s3.head_object(Bucket=bucket, Key="a")["VersionId"]
            s3.delete_object(Bucket=bucket, Key="a", VersionId=gone)
            await put("b")
            await put("a")
            assert s3.head_object(Bucket=bucket, Key="a")["VersionId"] != gone

    s3.put_bucket_versioning(Bucket=bucket, VersioningConfiguration={"Status": "Enabled"})
    asyncio.run(main())


def test_a_pending_write_does_not_reach_a_recreated_bucket(objects, s3, bucket):
    async def main():
        async with writing(objects, bucket) as (_, put):
            s3.delete_object(Bucket=bucket, Key="first")
            s3.delete_bucket(Bucket=bucket)
            s3.create_bucket(Bucket=bucket)
            with pytest.raises(S3Error, match="there is no bucket"):
                await put("a")

    asyncio.run(main())


def test_a_listing_is_correct_with_a_lagging_member_and_ambiguous_keys(objects, bucket):
    class Lagging(Client):
        async def get_columns(self, op):
            if op.serializable:
                raise RequestRefused("a future revision", code=StatusCode.OUT_OF_RANGE, reason="")
            return await super().get_columns(op)

    async def main():
        base = records.upload_key(bucket)
        async with Lagging([objects.endpoint], timeout=DEADLINE_S) as client:
            for key in (keys := ["a", f"b\0{base.decode()}c", "é"]):
                revision = (await client.put(base + key.encode(), b"")).header.revision
            await client.delete(base, prefix=True)
            rows = await walk(client, base, prefix="", delimiter="", start="", limit=9, revision=revision)
            assert rows == (keys, [b""] * 3)

    asyncio.run(main())


def test_a_listing_page_has_the_modification_times_of_its_objects():
    rng = random.Random(1)
    times_ms = rng.choices([0, 86_399_999, 86_400_000, *(rng.randrange(2**42) for _ in range(300))], k=1000)
    page = _contents(["k"] * 1000, [records.pack(Version(modified_ms=each)) for each in times_ms], escape, "")
    assert [each.text for each in parse(f"<a>{page}</a>".encode()).iter("LastModified")] == [
        datetime.fromtimestamp(each // 1000, UTC).strftime("%Y-%m-%dT%H:%M:%S.000Z") for each in times_ms
    ]
